//! Changes tables of nftables, and checks them with packets.

use std::net::UdpSocket;

use arpanet_netlink::Namespace;
use arpanet_netlink::TransportProtocol::Udp;
use arpanet_netlink::nftables::Statement::{DestinationPort, Discard, InSet};
use arpanet_netlink::nftables::{Field, Hook, Set, Table};

/// Drops datagrams to 127.0.0.`host` by a set, and those to a port by a rule.
fn table(host: u8, port: u16) -> Table {
    let hosts = [vec![127, 0, 0, host]].into_iter();
    let by_host = vec![InSet(vec![Field::Destination], "hosts"), Discard];
    let by_port = vec![DestinationPort(Udp, port..=port), Discard];
    Table::new("test")
        .set(Set::new("hosts", &[Field::Destination], hosts))
        .chain(Hook::FilterOutput, 0, vec![by_host])
        .chain(Hook::FilterOutput, 1, vec![by_port])
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn an_update_from_an_earlier_table_has_the_effect_of_the_whole_table() {
    let namespace = Namespace::create().unwrap();
    let netlink = namespace.netlink().unwrap();
    netlink.set_link_up("lo", true).await.unwrap();
    let socket = namespace.run(|| UdpSocket::bind("0.0.0.0:0"));
    let socket = socket.unwrap().unwrap();
    let dropped = || {
        let all = ["127.0.0.2:9", "127.0.0.3:9", "127.0.0.1:2", "127.0.0.1:3"];
        Vec::from_iter(
            all.into_iter()
                .filter(|it| socket.send_to(b"", it).is_err()),
        )
    };
    table(2, 2).install(&namespace).unwrap();
    table(3, 2).update_from(&table(2, 2), &namespace).unwrap();
    assert_eq!(dropped(), ["127.0.0.3:9", "127.0.0.1:2"]);
    table(3, 3).update_from(&table(3, 2), &namespace).unwrap();
    assert_eq!(dropped(), ["127.0.0.3:9", "127.0.0.1:3"]);

    // Another program has deleted the table.
    table(3, 3).delete(&namespace).unwrap();
    table(2, 3).update_from(&table(3, 3), &namespace).unwrap();
    assert_eq!(dropped(), ["127.0.0.2:9", "127.0.0.1:3"]);

    let longer = table(2, 3).chain(Hook::FilterOutput, 2, vec![vec![Discard]]);
    longer.update_from(&table(2, 3), &namespace).unwrap();
    assert_eq!(dropped().len(), 4);
}
