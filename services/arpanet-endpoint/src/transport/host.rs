//! The host of an endpoint: its Docker engine, its files and its ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::cluster::CallStream;
use arpanet_core::runtime::PublishedPort;
use futures_util::future::BoxFuture;
use rustix::fs::StatVfs;
use tokio::net::{UnixStream, lookup_host};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::model::backup::DataHolder;

/// The pause while the engine's queue of new connections is full.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A file server that does not respond must not block requests.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk with less is full. For a small one, the limits are 1 % of its size.
const MIN_FREE_BYTES: u64 = 64 << 20;
const MIN_FREE_INODES: u64 = 1_000;

/// A host with a Docker engine. Tests implement it to simulate one.
pub trait EngineHost: std::fmt::Debug + Send + Sync {
    /// Opens a connection to the engine's API.
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn CallStream>>>;

    /// Whether the engine would find a file or directory at an absolute path. `None` if that is unknown.
    fn has_path<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Option<bool>>;

    /// Returns the directory in which this process finds the files that the engine has at `/`. `None` if that is unknown.
    fn root(&self) -> BoxFuture<'_, Option<PathBuf>>;

    /// Whether the file system with a directory of the engine has no room for a container. The default is false.
    fn is_full<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, bool> {
        let _ = directory;
        Box::pin(async { false })
    }

    /// Returns the free space of the file system with a directory of the engine, in bytes. `None` if it is unknown, which is the default.
    fn free_bytes<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Option<u64>> {
        let _ = directory;
        Box::pin(async { None })
    }

    /// Returns the bytes that a volume takes, if the host knows that without reading its files. The default is `None`.
    fn volume_bytes(&self, name: &str) -> Option<u64> {
        let _ = name;
        None
    }

    /// Returns the time since 1970 by which jobs are due. The default is that of the system's clock.
    fn now(&self) -> Duration {
        super::history::now()
    }

    /// Whether the engine could bind the port of the host.
    fn is_port_free(&self, port: PublishedPort) -> bool;

    /// Whether the engine serves published ports with its userland proxy. The default is true.
    fn has_userland_proxy(&self) -> bool {
        true
    }

    /// Whether the engine limits the size of the logs of containers by default. The default is false.
    fn limits_logs(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Returns the address at which the engine's new bridge networks publish a port without one. The default is `None`, for all addresses.
    fn binding_ip(&self) -> BoxFuture<'_, Option<IpAddr>> {
        Box::pin(async { None })
    }

    /// Returns the TCP sockets in the network namespace of a process, in the format of `/proc/net/tcp`. `None` if they are unknown.
    fn tcp_sockets(&self, process: u32) -> BoxFuture<'_, Option<String>> {
        let _ = process;
        Box::pin(async { None })
    }

    /// Whether the processes of its containers are those in `/proc`. The default is false.
    fn has_real_processes(&self) -> bool {
        false
    }

    /// Returns the addresses that the engine would find for the name of a registry. The default uses the resolver of this process.
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move { Ok(lookup_host((name, 0)).await?.map(|own| own.ip()).collect()) })
    }

    /// Returns the address from which the host would connect to a destination. `None` if that is unknown, which is the default.
    fn source_address(&self, destination: IpAddr) -> Option<IpAddr> {
        let _ = destination;
        None
    }
}

/// The cluster's proxy, which serves the URLs of containers. The crate `arpanet-https` runs it.
pub trait UrlProxy: std::fmt::Debug + Send + Sync {
    /// Returns when the proxy runs, so that a container with a URL can be created. A second call changes nothing.
    ///
    /// `directives` are the id and the text of that container's directives. Its URLs later refer to them by that id.
    ///
    /// # Errors
    /// If the directives are invalid, or the proxy cannot start. The container is not created then.
    fn prepare<'a>(
        &'a self,
        directives: Option<(&'a str, &'a str)>,
    ) -> BoxFuture<'a, arpanet_core::Result<()>>;

    /// Checks that a wildcard such as `*.example.com` has a certificate, or can get one.
    ///
    /// # Errors
    /// If its URL would never serve.
    fn check_wildcard<'a>(&'a self, host: &'a str) -> BoxFuture<'a, arpanet_core::Result<()>>;

    /// Returns when the replicas on this node have the present routes. Waits briefly for the first certificates of the changed `urls`.
    ///
    /// # Errors
    /// If a replica cannot load its configuration.
    fn wait_for_routes<'a>(
        &'a self,
        urls: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, arpanet_core::Result<()>>;
}

/// The cluster's list of backups. The crate `arpanet-backups` keeps it.
pub trait BackupCatalog: std::fmt::Debug + Send + Sync {
    /// Returns where backed-up data was last in use, by the names of the backups. If that node is forgotten, no container starts without the data.
    fn holders(&self) -> BTreeMap<String, DataHolder>;
}

/// Reads a setting of an engine that its API does not report.
pub(crate) type SettingReader<T> = Arc<dyn Fn() -> BoxFuture<'static, T> + Send + Sync>;

async fn read_setting<T: Default>(reader: Option<&SettingReader<T>>) -> T {
    match reader {
        Some(read) => read().await,
        None => T::default(),
    }
}

/// This host, with the socket of its engine.
#[derive(derive_more::Debug)]
pub(crate) struct LocalHost {
    pub(crate) socket: PathBuf,
    #[debug(skip)]
    pub(crate) limits_logs: Option<SettingReader<bool>>,
    #[debug(skip)]
    pub(crate) binding_ip: Option<SettingReader<Option<IpAddr>>>,
}

impl LocalHost {
    async fn file_system(&self, directory: &str) -> Option<StatVfs> {
        let measure = async {
            let path = self.root().await?.join(directory.trim_start_matches('/'));
            spawn_blocking(move || rustix::fs::statvfs(path).ok())
                .await
                .ok()?
        };
        timeout(PATH_TIMEOUT, measure).await.ok()?
    }

    async fn open(&self) -> io::Result<UnixStream> {
        loop {
            match UnixStream::connect(&self.socket).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(CONNECT_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }
}

impl EngineHost for LocalHost {
    fn limits_logs(&self) -> BoxFuture<'_, bool> {
        Box::pin(read_setting(self.limits_logs.as_ref()))
    }

    fn binding_ip(&self) -> BoxFuture<'_, Option<IpAddr>> {
        Box::pin(read_setting(self.binding_ip.as_ref()))
    }

    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn CallStream>>> {
        Box::pin(async { Ok(Box::new(self.open().await?) as Box<dyn CallStream>) })
    }

    fn has_path<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Option<bool>> {
        let look_up = async move {
            let root = self.root().await?;
            match tokio::fs::symlink_metadata(root.join(path.trim_start_matches('/'))).await {
                Ok(_) => Some(true),
                Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(false),
            }
        };
        Box::pin(async { timeout(PATH_TIMEOUT, look_up).await.ok()? })
    }

    fn is_full<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async {
            self.file_system(directory).await.is_some_and(|disk| {
                let (free, size) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
                // Btrfs reports no inodes at all.
                free < MIN_FREE_BYTES.min(size / 100)
                    || disk.f_favail < MIN_FREE_INODES.min(disk.f_files / 100)
            })
        })
    }

    fn free_bytes<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async {
            let disk = self.file_system(directory).await?;
            Some(disk.f_bfree * disk.f_frsize)
        })
    }

    /// This process can have other mounts than the engine, such as a private /tmp.
    fn root(&self) -> BoxFuture<'_, Option<PathBuf>> {
        Box::pin(async {
            let engine = timeout(PATH_TIMEOUT, self.open()).await.ok()?.ok()?;
            let root = PathBuf::from(format!("/proc/{}/root/", engine.peer_cred().ok()?.pid()?));
            tokio::fs::metadata(&root).await.ok().map(|_| root)
        })
    }

    fn has_real_processes(&self) -> bool {
        true
    }

    fn tcp_sockets(&self, process: u32) -> BoxFuture<'_, Option<String>> {
        let read = move |file| tokio::fs::read_to_string(format!("/proc/{process}/net/{file}"));
        Box::pin(async move {
            // Each table costs a walk through the connections of all namespaces.
            let mut table = read("tcp").await.ok()?;
            if read("sockstat6")
                .await
                .is_ok_and(|counts| !counts.contains("TCP6: inuse 0"))
            {
                table += &read("tcp6").await.unwrap_or_default();
            }
            Some(table)
        })
    }

    /// Docker's API does not report that setting. Without the proxy, Docker lets 127.0.0.1 be a client of its bridges.
    fn has_userland_proxy(&self) -> bool {
        let read =
            |bridge| std::fs::read(format!("/proc/sys/net/ipv4/conf/{bridge}/route_localnet"));
        !(["docker0", "docker_gwbridge"].into_iter().flat_map(read))
            .any(|value| value.starts_with(b"1"))
    }

    /// Connecting a UDP socket selects a route, and sends nothing.
    fn source_address(&self, destination: IpAddr) -> Option<IpAddr> {
        let any = match destination {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((destination, 443)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    fn is_port_free(&self, port: PublishedPort) -> bool {
        let everywhere = vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let addresses = port.host_ip().map_or(everywhere, |ip| vec![ip]);
        addresses.into_iter().all(|ip| {
            let error = match port.is_udp() {
                true => UdpSocket::bind((ip, port.host_port())).err(),
                false => TcpListener::bind((ip, port.host_port())).err(),
            };
            error.is_none_or(|error| error.kind() != io::ErrorKind::AddrInUse)
        })
    }
}
