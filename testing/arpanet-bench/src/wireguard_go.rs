//! A tunnel of wireguard-go between the first two hosts.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_wireguard::tunnel::PrivateKey;

use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry};
use crate::system::{System, SystemKind};
use crate::traffic::TrafficPath;

const LINK: &str = "bench-wg";
const PORT: u16 = 51_999;
/// The same as in the tunnel of arpanet2.
const MTU: u32 = 1420;
const START_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct WireguardGo {
    pub(crate) hosts: Arc<LabHosts>,
    pub(crate) program: PathBuf,
}

impl WireguardGo {
    /// Starts wireguard-go, and configures it with the protocol in <https://www.wireguard.com/xplatform/>.
    fn start(&self, host: u8, key: &[u8; 32], peer: u8, peer_key: &[u8; 32]) -> Outcome<()> {
        let program = self.program.display();
        let script =
            format!("LOG_LEVEL=error {program} -f {LINK} >/run/{LINK}.log 2>&1 </dev/null &");
        self.hosts.shell(host, &script)?;
        let mut stream = retry(START_TIMEOUT, || {
            let processes = self.hosts.processes(host, &["wireguard-go "])?;
            let process = processes.first();
            let process = process.ok_or_else(|| Failure::new("wireguard-go is not running"))?;
            // Each host has its own /run.
            let socket = process.join(format!("root/run/wireguard/{LINK}.sock"));
            Ok(UnixStream::connect(socket)?)
        })?;
        let peer_public = PrivateKey::from_bytes(peer_key).public_key();
        let request = format!(
            "set=1\nprivate_key={}\nlisten_port={PORT}\npublic_key={}\nendpoint={}:{PORT}\nallowed_ip={}/32\n\n",
            hex::encode(key),
            hex::encode(peer_public.as_bytes()),
            LabHosts::ip(peer),
            inner_ip(peer),
        );
        stream.set_read_timeout(Some(START_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = [0; 64];
        let length = stream.read(&mut response)?;
        if !response.starts_with(b"errno=0") {
            let response = String::from_utf8_lossy(&response[..length]);
            return Err(Failure::new(format!("wireguard-go: {}", response.trim())));
        }
        let ip = inner_ip(host);
        let script =
            format!("ip address add {ip}/24 dev {LINK} && ip link set {LINK} mtu {MTU} up");
        self.hosts.shell(host, &script).map(drop)
    }
}

/// Returns the address of a host in the tunnel.
const fn inner_ip(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 31, 99, host)
}

impl System for WireguardGo {
    fn kind(&self) -> SystemKind {
        SystemKind::WireguardGo
    }

    fn version(&self) -> Outcome<String> {
        self.hosts.version(&self.program, "wireguard-go v")
    }

    fn prepare(&self) -> Outcome<()> {
        let keys: [[u8; 32]; 2] = [rand::random(), rand::random()];
        self.start(1, &keys[0], 2, &keys[1])?;
        self.start(2, &keys[1], 1, &keys[0])
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        self.hosts.path_between_hosts(inner_ip(2))
    }

    fn agent_memory(&self) -> Outcome<[f64; 2]> {
        self.hosts.memory(&["wireguard-go "])
    }
}
