//! Makes a container refuse connections. The rules are in its own namespace, so they also cover the ports that its engine binds.

use arpanet_core::blocking::run_blocking;
use arpanet_core::overlay::NetNamespace;
use arpanet_core::{ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{Accept, Equals, InputLink, Refuse};
use arpanet_netlink::nftables::{Field, Hook, Table};

use crate::router::Router;

const TABLE_NAME: &str = "arpanet2-hidden";
const FILTER_PRIORITY: i32 = 0;
/// The direction of packets in connections that the container has opened.
const REPLY: u8 = 1;

impl Router {
    pub(crate) async fn refuse_connections(
        &self,
        namespace: &NetNamespace,
        refuses: bool,
    ) -> Result<()> {
        let NetNamespace::Path(path) = namespace else {
            return Ok(());
        };
        let namespace = match Namespace::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            namespace => namespace?,
        };
        // The path names a process, whose id can have been reused.
        if self.is_own_namespace(&namespace) {
            return Ok(());
        }
        let rules = vec![
            vec![InputLink("lo"), Accept],
            vec![
                Equals(Field::ConnectionDirection.into(), vec![REPLY]),
                Accept,
            ],
            vec![Refuse(Tcp)],
            vec![Refuse(Udp)],
        ];
        let table = Table::new(TABLE_NAME).chain(Hook::FilterInput, FILTER_PRIORITY, rules);
        run_blocking(move || match (refuses, table.is_installed(&namespace)?) {
            (true, false) => table.install(&namespace),
            (false, true) => table.delete(&namespace),
            _ => Ok(()),
        })
        .await
    }
}
