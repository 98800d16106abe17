//! Resolves a name as the C library of a container does: by its `/etc/hosts`, and then by the servers of its `/etc/resolv.conf`.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_netlink::Namespace;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, RecordType};
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use tokio::time::timeout;

use super::probe::connect_udp;
use crate::host::resolv_conf::{DNS_PORT, ResolvConf};

/// The default of glibc and musl.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit of glibc and musl.
const MAX_SERVERS: usize = 3;
const MAX_SEARCH_DOMAINS: usize = 32;
/// The rest of a file is ignored.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The result of a lookup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    HostsFile(Vec<Ipv4Addr>),
    /// Empty if the name has no IPv4 address.
    Dns(Vec<Ipv4Addr>),
    /// No server has answered. The text names the cause.
    Failed(String),
}

/// Looks up the IPv4 addresses of a name. Returns `None` if the files of the container cannot be read.
pub(super) async fn look_up(namespace: &Namespace, root: &Path, name: &str) -> Option<Lookup> {
    let root = root.to_owned();
    let read = move || Ok(["etc/hosts", "etc/resolv.conf"].map(|file| read_in_root(&root, file)));
    let [hosts, config] = run_blocking(read).await.ok()?;
    let listed = find_in_hosts(&String::from_utf8_lossy(&hosts.ok()?), name);
    if !listed.is_empty() {
        return Some(Lookup::HostsFile(listed));
    }
    let mut config = ResolvConf::from_bytes(&config.ok()?);
    if config.servers.is_empty() {
        config.servers.push(Ipv4Addr::LOCALHOST.into());
    }
    let mut failure = None;
    for candidate in search_order(name, &config) {
        let mut has_response = false;
        for server in config.servers.iter().take(MAX_SERVERS) {
            let cause = match timeout(QUERY_TIMEOUT, query(namespace, *server, &candidate)).await {
                Ok(Ok(response)) => {
                    has_response = true;
                    let ips = addresses(&response);
                    match response.metadata.response_code {
                        _ if !ips.is_empty() => return Some(Lookup::Dns(ips)),
                        ResponseCode::NoError | ResponseCode::NXDomain => break,
                        code => format!("responds with \"{code}\""),
                    }
                }
                Ok(Err(error)) => format!("is not available: {error}"),
                Err(_) => format!("does not respond within {} s", QUERY_TIMEOUT.as_secs()),
            };
            failure.get_or_insert(format!("the DNS server {server} {cause}"));
        }
        if !has_response {
            break;
        }
    }
    Some(failure.map_or(Lookup::Dns(Vec::new()), Lookup::Failed))
}

/// Reads a regular file of a container. Its symbolic links cannot lead to the host. A missing file is empty.
fn read_in_root(root: &Path, file: &str) -> io::Result<Vec<u8>> {
    let root = File::open(root)?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    // With O_PATH, opening has no effect on a device or a FIFO.
    let handle = match openat2(
        &root,
        file,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    ) {
        Err(rustix::io::Errno::NOENT) => return Ok(Vec::new()),
        handle => handle?,
    };
    let mut bytes = Vec::new();
    if FileType::from_raw_mode(fstat(&handle)?.st_mode) == FileType::RegularFile {
        let descriptor = handle.as_raw_fd();
        let file = File::open(format!("/proc/self/fd/{descriptor}"))?;
        file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Returns the IPv4 addresses of a name, see hosts(5).
fn find_in_hosts(hosts: &str, name: &str) -> Vec<Ipv4Addr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(ip)
    };
    hosts.lines().filter_map(address).collect()
}

/// Returns the full names to query, see `search` and `ndots` in resolv.conf(5).
fn search_order(name: &str, config: &ResolvConf) -> Vec<Name> {
    let mut names = Vec::new();
    if !name.ends_with('.') {
        let domains = config.search.iter().filter(|domain| *domain != ".");
        let domains = domains.take(MAX_SEARCH_DOMAINS);
        names.extend(domains.map(|domain| format!("{name}.{domain}")));
    }
    match name.matches('.').count() >= usize::from(config.ndots.unwrap_or(1)) {
        true => names.insert(0, name.to_owned()),
        false => names.push(name.to_owned()),
    }
    let parse = |name: &String| Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).ok();
    names.iter().filter_map(parse).collect()
}

async fn query(namespace: &Namespace, server: IpAddr, name: &Name) -> io::Result<Message> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), RecordType::A));
    let socket = connect_udp(namespace, SocketAddr::new(server, DNS_PORT))?;
    socket
        .send(&query.to_vec().map_err(io::Error::other)?)
        .await?;
    let mut buffer = [0; 1_232];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Ok(response) = Message::from_vec(&buffer[..length])
            && response.metadata.id == query.metadata.id
        {
            return Ok(response);
        }
    }
}

fn addresses(response: &Message) -> Vec<Ipv4Addr> {
    let answers = response.answers.iter();
    answers
        .filter_map(|record| match record.data {
            RData::A(A(ip)) => Some(ip),
            _ => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tries_search_domains_in_the_order_of_the_c_library() {
        let order = |name, config: &str| {
            let names = search_order(name, &ResolvConf::from_bytes(config.as_bytes()));
            names.iter().map(Name::to_ascii).collect::<Vec<_>>()
        };
        assert_eq!(order("my_db", "search corp"), ["my_db.corp.", "my_db."]);
        assert_eq!(
            order("db.shop", "search corp"),
            ["db.shop.", "db.shop.corp."]
        );
        assert_eq!(
            order("db", "search corp\noptions ndots:0"),
            ["db.", "db.corp."]
        );
        assert_eq!(order("db.", "search corp"), ["db."]);
        assert_eq!(order("db", "search ."), ["db."]);
    }

    #[test]
    fn finds_names_and_aliases_in_the_hosts_file() {
        let hosts = "::1 db\n10.0.0.1 other # db\n10.0.0.2\tfirst DB\n# 10.0.0.3 db\n";
        assert_eq!(find_in_hosts(hosts, "db"), [Ipv4Addr::new(10, 0, 0, 2)]);
    }

    #[test]
    fn follows_symbolic_links_only_inside_the_container() {
        let root = tempfile::tempdir().unwrap();
        let outside = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&outside, "outside").unwrap();
        std::fs::write(root.path().join("file"), "inside").unwrap();
        std::os::unix::fs::symlink("/file", root.path().join("near")).unwrap();
        std::os::unix::fs::symlink(&outside, root.path().join("far")).unwrap();
        nix::unistd::mkfifo(&root.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let read = |file| String::from_utf8(read_in_root(root.path(), file).unwrap()).unwrap();
        assert_eq!(["near", "far", "fifo"].map(read), ["inside", "", ""]);
    }
}
