//! Finds the user of a local TCP client.

use std::net::{IpAddr, SocketAddr};

/// The kernel's table can lack a connection while other connections are closed, so it is read several times.
const MAX_READS: usize = 3;

/// Returns the user id of the process that connected from `client` to `server`, according to `/proc/net/tcp` of the calling
/// thread's network namespace. Returns `None` if the client is on another host, is in another namespace, or has closed its
/// socket.
///
/// Blocks for up to some milliseconds while it reads all connections of the host.
///
/// ```
/// use arpanet_netlink::client_uid;
/// let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
/// let client = std::net::TcpStream::connect(listener.local_addr()?)?;
/// let user = client_uid(client.local_addr()?, client.peer_addr()?);
/// assert!(user.is_some());
/// # Ok::<(), std::io::Error>(())
/// ```
#[must_use]
pub fn client_uid(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let is_v4 = client.ip().to_canonical().is_ipv4();
    // IPv6 sockets can have IPv4 connections.
    let tables = [("tcp", false), ("tcp6", true)];
    (0..MAX_READS).find_map(|_| {
        tables
            .into_iter()
            .filter(|(_, is_ipv6_table)| *is_ipv6_table || is_v4)
            .find_map(|(name, is_ipv6_table)| {
                let table = std::fs::read_to_string(format!("/proc/thread-self/net/{name}"));
                find_uid(
                    &table.ok()?,
                    &format_address(client, is_ipv6_table),
                    &format_address(server, is_ipv6_table),
                )
            })
    })
}

/// Finds the owner of a connection in the table. Sockets without an inode are closed; the kernel reports root as their owner.
fn find_uid(table: &str, local: &str, remote: &str) -> Option<u32> {
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, from, to, _, _, _, _, user, _, inode, ..] = fields[..] else {
            return None;
        };
        (from == local && to == remote && inode != "0")
            .then(|| user.parse().ok())
            .flatten()
    })
}

/// Formats an address like the table: 32-bit words in the host's byte order.
pub(crate) fn format_address(address: SocketAddr, is_ipv6_table: bool) -> String {
    let bytes = match address.ip().to_canonical() {
        IpAddr::V4(ip) if !is_ipv6_table => ip.octets().to_vec(),
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (words, _) = bytes.as_chunks::<4>();
    let words = words
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    format!("{}:{:04X}", words.collect::<String>(), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn finds_the_user_while_the_client_socket_is_open() {
        let own_uid = Some(nix::unistd::geteuid().as_raw());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let mapped = format!("[::ffff:127.0.0.1]:{}", server.port());
        for address in [server.to_string(), mapped] {
            let Ok(client) = TcpStream::connect(&address) else {
                continue;
            };
            let (accepted, from) = listener.accept().unwrap();
            assert_eq!(client_uid(from, server), own_uid, "{address}");
            // The kernel still lists the closed connection, with the user id 0.
            drop(client);
            assert_eq!(client_uid(from, server), None, "{address}");
            drop(accepted);
        }
        let other_host = "192.0.2.1:7".parse().unwrap();
        assert_eq!(client_uid(other_host, server), None);
    }
}
