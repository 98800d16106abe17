//! Finds the public ports that programs of the host use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;

use arpanet_core::ingress::{IngressPlan, PublicPort};
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::{listening_sockets, process_using_address};

use super::keys;
use crate::config::RouterConfig;

const SSH_DIRECTORY: &str = "/etc/ssh";
const SSH_PORT: u16 = 22;
const FOR_SSH: &str = "it is reserved for SSH";

/// Why a port is not forwarded, and a hint.
pub(super) type Problem = (String, &'static str);

/// The ports of a plan that belong to the host.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct HostPorts {
    /// Ports that are forwarded at no address.
    pub(super) blocked: BTreeSet<PublicPort>,
    /// Ports that a program uses at one address.
    pub(super) excluded: BTreeSet<(Ipv4Addr, PublicPort)>,
    pub(super) problems: BTreeMap<PublicPort, Problem>,
}

impl HostPorts {
    /// Reads the ports of the calling thread's namespace. Programs at the `private` addresses keep them without a conflict.
    ///
    /// The sockets of the `reserved` ports are no conflict either.
    pub(super) fn find(
        config: &RouterConfig,
        plan: &IngressPlan,
        (private, reserved): (&BTreeSet<Ipv4Addr>, &BTreeSet<PublicPort>),
        previous: &Self,
    ) -> Self {
        let mut ports = Self::default();
        if plan.ports.is_empty() {
            return ports;
        }
        for (port, reason) in protected_ports(config, plan) {
            ports.blocked.insert(port);
            let problem = (reason.to_owned(), "choose another public port");
            ports.problems.insert(port, problem);
        }
        for protocol in [Tcp, Udp] {
            if plan.ports.keys().any(|it| keys::protocol(*it) == protocol) {
                for socket in listening_sockets(protocol) {
                    let port = keys::port(protocol, socket.port());
                    if plan.ports.contains_key(&port) && !reserved.contains(&port) {
                        ports.add_socket(socket, port, plan, private, previous);
                    }
                }
            }
        }
        ports
    }

    fn add_socket(
        &mut self,
        socket: SocketAddrV4,
        port: PublicPort,
        plan: &IngressPlan,
        private: &BTreeSet<Ipv4Addr>,
        previous: &Self,
    ) {
        let ip = *socket.ip();
        let is_known = if ip.is_unspecified() {
            self.blocked.insert(port);
            previous.blocked.contains(&port)
        } else {
            self.excluded.insert((ip, port));
            let is_private = ip.is_loopback() || private.contains(&ip);
            if !accepts(plan, ip, port) || (is_private && !is_on_loopback(plan, port)) {
                return;
            }
            previous.excluded.contains(&(ip, port))
        };
        // The search for the process reads the files of all processes.
        let known = previous.problems.get(&port).filter(|_| is_known).cloned();
        self.problems.entry(port).or_insert_with(|| {
            known.unwrap_or_else(|| {
                let process = process_using_address(keys::protocol(port), socket);
                let process = process.unwrap_or_else(|| "a program".to_owned());
                let hint = "stop that program, or choose another public port";
                (format!("{process} listens on {socket}"), hint)
            })
        });
    }
}

/// Whether a port opens only at 127.0.0.1.
pub(super) fn is_on_loopback(plan: &IngressPlan, port: PublicPort) -> bool {
    let ip = plan.published.get(&port).and_then(|it| it.host_ip);
    ip.is_some_and(|ip| ip.is_loopback())
}

/// Whether a port of the plan opens at an address of the host.
pub(super) fn accepts(plan: &IngressPlan, ip: Ipv4Addr, port: PublicPort) -> bool {
    match plan.published.contains_key(&port) {
        true => ip == Ipv4Addr::LOCALHOST || !is_on_loopback(plan, port),
        false => plan.addresses.iter().any(|prefix| prefix.contains(&ip)),
    }
}

/// Returns the ports of a plan that stay free while their programs restart, with the reasons.
pub(super) fn protected_ports(
    config: &RouterConfig,
    plan: &IngressPlan,
) -> BTreeMap<PublicPort, &'static str> {
    // The start of a container has found its published port free, so only a known server can need it.
    let has_server = Path::new(SSH_DIRECTORY).join("sshd_config").exists();
    let mut ports = reserved_ports(config);
    ports.retain(|port, reason| {
        plan.ports.contains_key(port)
            && (has_server || *reason != FOR_SSH || !plan.published.contains_key(port))
    });
    ports
}

/// Returns the ports that this host never forwards for ingress, with the reasons.
pub(crate) fn reserved_ports(config: &RouterConfig) -> BTreeMap<PublicPort, &'static str> {
    let ssh = ssh_ports(Path::new(SSH_DIRECTORY))
        .into_iter()
        .map(|port| (PublicPort::tcp(port), FOR_SSH));
    let own = [PublicPort::tcp(config.port), PublicPort::udp(config.port)];
    let own = own
        .into_iter()
        .chain(config.tunnel_port.map(PublicPort::udp));
    ssh.chain(own.map(|it| (it, "the nodes use it for each other")))
        .collect()
}

/// Returns the ports in the configuration of OpenSSH, or its default.
fn ssh_ports(directory: &Path) -> BTreeSet<u16> {
    let included = fs::read_dir(directory.join("sshd_config.d")).into_iter();
    let included = included.flatten().flatten().map(|entry| entry.path());
    let included = included.filter(|path| path.extension().is_some_and(|it| it == "conf"));
    let (mut ports, mut listen_ports) = (BTreeSet::new(), BTreeSet::new());
    for file in included.chain([directory.join("sshd_config")]) {
        let text = fs::read(file).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).to_ascii_lowercase().lines() {
            let words = line.split(|it: char| it.is_whitespace() || it == '=' || it == '"');
            let mut words = words.filter(|word| !word.is_empty());
            match (words.next(), words.next()) {
                (Some("port"), Some(port)) => ports.extend(port.parse::<u16>()),
                (Some("listenaddress"), Some(address)) => {
                    let after_host = address.rsplit(']').next().unwrap_or(address);
                    let port = after_host
                        .split_once(':')
                        .map(|(_, port)| port.parse::<u16>());
                    listen_ports.extend(port.into_iter().flatten());
                }
                _ => {}
            }
        }
    }
    ports.extend(ports.is_empty().then_some(SSH_PORT));
    &ports | &listen_ports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_ports_of_ssh() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(ssh_ports(path), [22].into());
        let main = "#Port 23\r\nListenAddress [::1]:24\r\nListenAddress fe80::25\nListenAddress 0.0.0.0:26\n";
        fs::write(path.join("sshd_config"), main).unwrap();
        assert_eq!(ssh_ports(path), [22, 24, 26].into());
        fs::create_dir(path.join("sshd_config.d")).unwrap();
        fs::write(path.join("sshd_config.d/a.conf"), " port = 2222 # moved").unwrap();
        fs::write(path.join("sshd_config.d/a.conf.old"), "Port 27").unwrap();
        assert_eq!(ssh_ports(path), [24, 26, 2222].into());
    }
}
