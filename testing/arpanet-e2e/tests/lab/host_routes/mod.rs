//! A node beside the host's own network: clouds, VPNs, and conflicts of addresses.

mod clouds;
mod conflicts;
mod vpn;

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use arpanet_netlink::{Namespace, VethEnd};

use crate::test_lab::{TestLab, block_on};

const ECHO_PORT: u16 = 7;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A network outside of the lab, such as that of a cloud or a VPN.
pub(crate) struct OuterNetwork {
    namespace: Namespace,
    _servers: Vec<UdpServer>,
}

impl OuterNetwork {
    /// Creates a router that has these addresses, each with an echo server.
    pub(crate) fn new(name: &'static str, ips: &[&str]) -> Self {
        let mut network = Self {
            namespace: Namespace::create().unwrap(),
            _servers: Vec::new(),
        };
        network.shell(
            "ip link set lo up; sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0",
        );
        for ip in ips {
            network.shell(&format!("ip address add {ip}/32 dev lo"));
            network
                ._servers
                .push(UdpServer::echo(&network.namespace, name, ip));
        }
        network
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        let output = self
            .namespace
            .run(|| Command::new("sh").args(["-ec", script]).output());
        let output = output.unwrap().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// Gives a host a link to this network, with these addresses at both ends. The other end has the name of the host.
    pub(crate) fn connect(
        &self,
        lab: &TestLab,
        host: &str,
        link: &str,
        [address, gateway]: [&str; 2],
    ) {
        let near = lab.namespace(host);
        let ends = [
            VethEnd::new(link, &near),
            VethEnd::new(host, &self.namespace),
        ];
        block_on(|| async { near.netlink()?.add_veth(&ends[0], &ends[1]).await }).unwrap();
        self.shell(&format!(
            "ip address add {gateway} dev {host}; ip link set {host} up"
        ));
        lab.shell(
            host,
            &format!("ip address add {address} dev {link} && ip link set {link} up"),
        );
    }
}

/// A thread that responds to datagrams until this value is dropped.
struct UdpServer {
    _is_running: Arc<()>,
}

impl UdpServer {
    fn start(
        namespace: &Namespace,
        address: (&str, u16),
        respond: impl Fn(&[u8], &str) -> Vec<u8> + Send + 'static,
    ) -> Self {
        let socket = namespace.run(|| UdpSocket::bind(address)).unwrap().unwrap();
        socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let _is_running = Arc::new(());
        let owner = Arc::downgrade(&_is_running);
        thread::spawn(move || {
            let mut request = [0; 512];
            while owner.strong_count() > 0 {
                if let Ok((length, client)) = socket.recv_from(&mut request) {
                    let response = respond(&request[..length], &client.ip().to_string());
                    let _ = socket.send_to(&response, client);
                }
            }
        });
        Self { _is_running }
    }

    /// Starts a server that responds with its name and the client's address.
    fn echo(namespace: &Namespace, name: &'static str, ip: &str) -> Self {
        Self::start(namespace, (ip, ECHO_PORT), move |_, client| {
            format!("{name} from {client}").into_bytes()
        })
    }
}

/// Returns the response of an echo server, or "none" after two seconds.
fn echo(from: &Namespace, source: &str, to: &str) -> String {
    let socket = from.run(|| UdpSocket::bind((source, 0))).unwrap().unwrap();
    socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
    let mut response = [0; 64];
    let length = (0..10).find_map(|_| {
        socket.send_to(b"?", (to, ECHO_PORT)).ok()?;
        socket.recv(&mut response).ok()
    });
    length.map_or("none".into(), |length| {
        String::from_utf8_lossy(&response[..length]).into()
    })
}
