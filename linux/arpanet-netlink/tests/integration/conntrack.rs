//! Tests the deletion of tracked connections.

use std::net::UdpSocket;
use std::sync::Once;

use arpanet_netlink::nftables::{Hook, Statement, Table};
use arpanet_netlink::{Namespace, TrackedConnection};

/// Returns `has_reply` of each connection.
fn list(namespace: &Namespace) -> Vec<bool> {
    let found = std::sync::Mutex::new(Vec::new());
    let note = |connection: &TrackedConnection| {
        found.lock().unwrap().push(connection.has_reply);
        false
    };
    namespace.delete_connections(note).unwrap();
    found.into_inner().unwrap()
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn a_reply_after_the_selection_saves_only_a_connection_that_was_selected_for_lack_of_it() {
    let namespace = Namespace::create().unwrap();
    let netlink = namespace.netlink().unwrap();
    netlink.set_link_up("lo", true).await.unwrap();
    let track = vec![vec![Statement::SetConnectionMark(1)]];
    let table = Table::new("test").chain(Hook::FilterOutput, 0, track);
    table.install(&namespace).unwrap();

    let bind = || namespace.run(|| UdpSocket::bind("127.0.0.1:0")).unwrap();
    let (client, server) = (bind().unwrap(), bind().unwrap());
    client.connect(server.local_addr().unwrap()).unwrap();
    server.connect(client.local_addr().unwrap()).unwrap();
    for (is_answered, selects_answered, remaining) in [
        (false, false, vec![]),
        (true, true, vec![]),
        (true, false, vec![true]),
    ] {
        client.send(b"request").unwrap();
        assert_eq!(list(&namespace), [false]);
        let reply = Once::new();
        let is_selected = |connection: &TrackedConnection| {
            if is_answered {
                reply.call_once(|| assert_eq!(server.send(b"reply").unwrap(), 5));
            }
            selects_answered || !connection.has_reply
        };
        namespace.delete_connections(is_selected).unwrap();
        assert_eq!(list(&namespace), remaining);
    }
}
