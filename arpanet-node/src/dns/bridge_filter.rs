//! Restricts sockets on the bridge of Docker to packets from this host and its containers.
//!
//! Linux accepts packets for all addresses of a host on each link. Without a filter, neighbours on the LAN could therefore reach
//! the bridge by adding a route.

use std::io;

use socket2::{SockFilter, SockRef};

/// Opcodes of classic BPF (`linux/filter.h`).
const LOAD_WORD: u16 = 0x20;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// `SKF_AD_OFF + SKF_AD_IFINDEX`: the index of the link that received the packet.
const INCOMING_LINK: u32 = (-0x1000_i32 + 8).cast_unsigned();

/// Drops all packets for a socket from other links. Replaces an earlier filter, but accepted TCP connections keep theirs.
pub(crate) fn accept_only_from(socket: &SockRef<'_>, links: &[u32]) -> io::Result<()> {
    let mut program = vec![SockFilter::new(LOAD_WORD, 0, 0, INCOMING_LINK)];
    for link in links {
        program.push(SockFilter::new(JUMP_IF_EQUAL, 0, 1, *link));
        program.push(SockFilter::new(RETURN, 0, 0, u32::MAX));
    }
    program.push(SockFilter::new(RETURN, 0, 0, 0));
    socket.attach_filter(&program)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use arpanet_netlink::{Namespace, VethEnd};

    use super::*;
    use crate::host::underlay_addresses::local_links;

    #[test]
    fn accepts_packets_only_from_the_given_links() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        let loopback = nix::net::if_::if_nametoindex("lo").unwrap();
        for (links, datagram) in [(vec![77, 78], b"drop"), (vec![77, loopback], b"pass")] {
            accept_only_from(&SockRef::from(&server), &links).unwrap();
            client.send(datagram).unwrap();
        }
        let mut received = [0; 4];
        server.recv(&mut received).unwrap();
        assert_eq!(&received, b"pass");
    }

    #[arpanet_live::needs(root)]
    #[tokio::test]
    async fn treats_a_bridge_as_local_only_if_all_ports_lead_to_containers() {
        let host = Namespace::create().unwrap();
        let container = Namespace::create().unwrap();
        let net = host.netlink().unwrap();
        let local = async || local_links(&net.links().await.unwrap());
        net.add_bridge("br-1").await.unwrap();
        let bridge = net.link("br-1").await.unwrap().unwrap().index;
        let end = |name, namespace| VethEnd::new(name, namespace);
        net.add_veth(&end("veth1", &host), &end("eth0", &container))
            .await
            .unwrap();
        net.set_master("veth1", Some("br-1")).await.unwrap();
        assert_eq!(local().await, [1, bridge]);
        // A veth pair with both ends on the host can lead to another bridge, and to the LAN.
        net.add_veth(&end("veth2", &host), &end("veth3", &host))
            .await
            .unwrap();
        net.set_master("veth2", Some("br-1")).await.unwrap();
        assert_eq!(local().await, [1]);
        net.set_master("veth2", None).await.unwrap();
        assert_eq!(local().await, [1, bridge]);
    }
}
