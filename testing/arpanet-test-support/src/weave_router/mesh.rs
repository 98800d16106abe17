//! The connections to other routers, and the frames between their bridges.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::capture::Capture;
use super::dialing::{Target, dial};
use super::options::Options;

/// The delay between connection and route, which is about a second in weave.
const ROUTE_DELAY: Duration = Duration::from_millis(150);

pub(super) struct Mesh {
    pub(super) me: Handshake,
    pub(super) port: u16,
    pub(super) state: Mutex<MeshState>,
    /// Notifies dialing threads of added, removed and retried targets.
    pub(super) targets_changed: Condvar,
    password: String,
}

#[derive(Default)]
pub(super) struct MeshState {
    /// Connections by the other router's name.
    pub(super) connections: BTreeMap<String, MeshConnection>,
    /// Targets by their endpoint.
    pub(super) targets: BTreeMap<SocketAddr, Target>,
    pub(super) terminated: u64,
}

pub(super) struct MeshConnection {
    pub(super) peer: Handshake,
    address: SocketAddr,
    pub(super) outbound: bool,
    stream: TcpStream,
    since: Instant,
}

impl MeshConnection {
    pub(super) fn is_at(&self, ip: IpAddr) -> bool {
        self.address.ip() == ip
    }

    fn is_routed(&self) -> bool {
        self.since.elapsed() >= ROUTE_DELAY
    }
}

/// The first message on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Handshake {
    pub(super) name: String,
    pub(super) nickname: String,
    pub(super) uid: u64,
    port: u16,
}

impl Handshake {
    fn write(&self, password: &str) -> String {
        let Self {
            name,
            nickname,
            uid,
            port,
        } = self;
        format!("{name} {nickname} {uid} {port} {password}\n")
    }

    /// Returns the message and the password.
    fn read(line: &str) -> Option<(Self, String)> {
        let mut words = line.trim_end_matches('\n').split(' ');
        let hello = Self {
            name: words.next()?.to_owned(),
            nickname: words.next()?.to_owned(),
            uid: words.next()?.parse().ok()?,
            port: words.next()?.parse().ok()?,
        };
        Some((hello, words.next()?.to_owned()))
    }
}

/// The response to a second connection from the same router.
const MULTIPLE: &str = "multiple";

impl Mesh {
    pub(super) fn start(options: &Options, password: &str) -> Result<Arc<Self>, String> {
        let describe =
            |error: std::io::Error| format!("listen tcp4 {:?}: {error}", options.listen());
        let listener = TcpListener::bind(options.listen()).map_err(describe)?;
        let frames = Arc::new(UdpSocket::bind(options.listen()).map_err(describe)?);
        let capture = Arc::new(Capture::open()?);
        let mesh = Arc::new(Self {
            me: Handshake {
                name: options.name.clone(),
                nickname: options.nickname.clone(),
                uid: uid(),
                port: options.port,
            },
            port: options.port,
            state: Mutex::default(),
            targets_changed: Condvar::new(),
            password: password.to_owned(),
        });
        let accepting = Arc::clone(&mesh);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mesh = Arc::clone(&accepting);
                std::thread::spawn(move || mesh.accept(stream));
            }
        });
        let (mesh_out, capture_out, frames_out) =
            (Arc::clone(&mesh), Arc::clone(&capture), Arc::clone(&frames));
        std::thread::spawn(move || mesh_out.send_frames(&capture_out, &frames_out));
        let mesh_in = Arc::clone(&mesh);
        std::thread::spawn(move || mesh_in.receive_frames(&capture, &frames));
        Ok(mesh)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, MeshState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds targets. Existing ones are retried immediately.
    pub(super) fn connect(self: &Arc<Self>, peers: &[String]) -> Result<(), String> {
        let mut targets = Vec::new();
        for peer in peers {
            let ip = || {
                peer.parse::<IpAddr>()
                    .map(|ip| SocketAddr::new(ip, self.port))
            };
            let target: SocketAddr = peer
                .parse()
                .or_else(|_| ip())
                .map_err(|_| format!("invalid peer name {peer:?}, should be host[:port]\n"))?;
            targets.push((target, peer.clone()));
        }
        for (target, original) in targets {
            let mut state = self.state();
            if let Some(attempt) = state.targets.get_mut(&target) {
                attempt.retry_now = true;
            } else {
                state.targets.insert(target, Target::new(original));
                let mesh = Arc::clone(self);
                std::thread::spawn(move || dial(&mesh, target));
            }
        }
        self.targets_changed.notify_all();
        Ok(())
    }

    pub(super) fn forget(&self, peers: &[String]) {
        let mut state = self.state();
        state.targets.retain(|target, attempt| {
            !peers
                .iter()
                .any(|peer| *peer == attempt.original || *peer == target.to_string())
        });
        self.targets_changed.notify_all();
    }

    /// Performs the handshake with a dialed router. Errors have the same text as those of weave.
    pub(super) fn handshake(self: &Arc<Self>, mut stream: TcpStream) -> Result<String, String> {
        let reset = |error: std::io::Error| format!("read tcp: {error}");
        stream
            .write_all(self.me.write(&self.password).as_bytes())
            .map_err(reset)?;
        let mut answer = String::new();
        let mut reader = BufReader::new(stream.try_clone().map_err(reset)?);
        reader.read_line(&mut answer).map_err(reset)?;
        if answer.trim_end() == MULTIPLE {
            return Ok(String::new());
        }
        let Some((peer, _)) = Handshake::read(&answer) else {
            return Err("Unable to decrypt TCP msg".to_owned());
        };
        if peer.name == self.me.name {
            return Err(match peer.uid == self.me.uid {
                true => "cannot connect to ourself".to_owned(),
                false => format!(
                    "local \"{}({})\" and remote \"{}({})\" peer names collision",
                    self.me.name, self.me.nickname, peer.name, peer.nickname
                ),
            });
        }
        let name = peer.name.clone();
        self.add_connection(peer, stream, true);
        Ok(name)
    }

    fn accept(self: &Arc<Self>, mut stream: TcpStream) {
        let Ok(reading) = stream.try_clone() else {
            return;
        };
        let mut line = String::new();
        let _ = BufReader::new(reading).read_line(&mut line);
        let Some((peer, password)) = Handshake::read(&line) else {
            return;
        };
        if password != self.password {
            // Only the dialing side can detect the wrong password.
            self.state().terminated += 1;
            let _ = stream.write_all(b"?\n");
            return;
        }
        let is_known = |state: &MeshState| {
            let other = state.connections.get(&peer.name);
            other.is_some_and(|other| other.peer.uid == peer.uid)
        };
        if is_known(&self.state()) {
            let _ = stream.write_all(format!("{MULTIPLE}\n").as_bytes());
            return;
        }
        if stream.write_all(self.me.write("-").as_bytes()).is_ok() && peer.name != self.me.name {
            self.add_connection(peer, stream, false);
        }
    }

    /// Adds a connection, and closes an earlier one to a router with the same name.
    fn add_connection(self: &Arc<Self>, peer: Handshake, stream: TcpStream, outbound: bool) {
        let (Ok(address), Ok(mut reading)) = (stream.peer_addr(), stream.try_clone()) else {
            return;
        };
        let name = peer.name.clone();
        let connection = MeshConnection {
            peer,
            address,
            outbound,
            stream,
            since: Instant::now(),
        };
        let evicted = {
            let mut state = self.state();
            // If both sides have dialed, both keep the connection that the lower name has opened.
            let is_of_the_lower = outbound == (self.me.name < name);
            let same = state
                .connections
                .get(&name)
                .filter(|old| old.peer == connection.peer);
            if same.is_some_and(|old| old.outbound != outbound) && !is_of_the_lower {
                let _ = connection.stream.shutdown(std::net::Shutdown::Both);
                return;
            }
            state.connections.insert(name.clone(), connection)
        };
        if let Some(evicted) = evicted {
            let _ = evicted.stream.shutdown(std::net::Shutdown::Both);
        }
        let mesh = Arc::clone(self);
        std::thread::spawn(move || {
            // No further data is sent, so this waits for the end of the connection.
            while reading.read(&mut [0; 64]).is_ok_and(|length| length > 0) {}
            let mut state = mesh.state();
            state.terminated += 1;
            if state
                .connections
                .get(&name)
                .is_some_and(|now| now.address == address)
            {
                state.connections.remove(&name);
            }
            drop(state);
            mesh.targets_changed.notify_all();
        });
    }

    fn send_frames(&self, capture: &Capture, frames: &UdpSocket) {
        let mut frame = [0; 65536];
        while let Ok(length) = capture.recv(&mut frame) {
            let to: Vec<SocketAddr> = {
                let state = self.state();
                let routed = state.connections.values().filter(|other| other.is_routed());
                routed
                    .map(|other| SocketAddr::new(other.address.ip(), other.peer.port))
                    .collect()
            };
            for to in to {
                let _ = frames.send_to(&frame[..length], to);
            }
        }
    }

    fn receive_frames(&self, capture: &Capture, frames: &UdpSocket) {
        let mut frame = [0; 2048];
        loop {
            let Ok((length, from)) = frames.recv_from(&mut frame) else {
                continue;
            };
            let is_peer = {
                let state = self.state();
                state
                    .connections
                    .values()
                    .any(|other| other.address.ip() == from.ip())
            };
            if is_peer {
                capture.send(&frame[..length]);
            }
        }
    }

    pub(super) fn report(&self) -> Value {
        let state = self.state();
        let me = (&self.me.name, &self.me.nickname);
        let edge = |(name, nickname): (&String, &String), address: String, outbound: bool| json!({"Name": name, "NickName": nickname, "Address": address, "Outbound": outbound, "Established": true});
        let others = state.connections.values();
        let own: Vec<Value> = others
            .clone()
            .map(|other| {
                edge(
                    (&other.peer.name, &other.peer.nickname),
                    other.address.to_string(),
                    other.outbound,
                )
            })
            .collect();
        let peer = |hello: &Handshake, connections: Vec<Value>| {
            json!({"Name": hello.name, "NickName": hello.nickname, "UID": hello.uid, "ShortID": hello.uid % 4096,
                "Version": 1, "Connections": null_if_empty(connections)})
        };
        let mut peers = vec![peer(&self.me, own)];
        peers.extend(others.clone().map(|other| {
            let back = edge(
                me,
                format!("{}:{}", other.address.ip(), self.port),
                !other.outbound,
            );
            peer(&other.peer, vec![back])
        }));
        let mut routes = vec![json!({"Dest": self.me.name, "Via": "00:00:00:00:00:00"})];
        let routed = others.clone().filter(|other| other.is_routed());
        routes.extend(
            routed
                .clone()
                .map(|other| json!({"Dest": other.peer.name, "Via": other.peer.name})),
        );
        let broadcast: Vec<&str> = routed.map(|other| other.peer.name.as_str()).collect();
        let mut sources: Vec<Value> = broadcast
            .iter()
            .map(|other| json!({"Source": other, "Via": null}))
            .collect();
        sources.push(json!({"Source": self.me.name, "Via": null_if_empty(broadcast)}));
        let mut connections: Vec<Value> = others
            .clone()
            .map(|other| {
                let info = format!("encrypted   sleeve {}({})", other.peer.name, other.peer.nickname);
                json!({"Address": other.address.to_string(), "Outbound": other.outbound, "State": "established",
                    "Info": info, "Attrs": {"encrypted": true, "mtu": 1414, "name": "sleeve"}})
            })
            .collect();
        let is_connected = |target: &SocketAddr| {
            others
                .clone()
                .any(|other| other.outbound && other.address == *target)
        };
        connections.extend(
            state
                .targets
                .iter()
                .filter(|(target, attempt)| !attempt.is_connected_once() && !is_connected(target))
                .map(|(target, attempt)| attempt.report(*target)),
        );
        let targets: Vec<Value> = state
            .targets
            .values()
            .map(|attempt| json!(attempt.original))
            .collect();
        json!({
            "Ready": true,
            "Version": "2.9.0",
            "VersionCheck": {"Enabled": false, "Success": false, "NewVersion": "", "NextCheckAt": "0001-01-01T00:00:00Z"},
            "Router": {
                "Protocol": "weave", "ProtocolMinVersion": 1, "ProtocolMaxVersion": 2,
                "Encryption": !self.password.is_empty(), "PeerDiscovery": true,
                "Name": self.me.name, "NickName": self.me.nickname, "Port": self.port,
                "Peers": peers,
                "UnicastRoutes": routes,
                "BroadcastRoutes": sources,
                "Connections": null_if_empty(connections),
                "TerminationCount": state.terminated,
                "Targets": null_if_empty(targets),
                "OverlayDiagnostics": {"sleeve": null},
                "TrustedSubnets": [],
                "Interface": "vethwe-pcap (via pcap)",
                "CaptureStats": {"PacketsDropped": 0, "PacketsIfDropped": 0, "PacketsReceived": 0},
                "MACs": null
            }
        })
    }
}

fn null_if_empty<T: Into<Value>>(list: Vec<T>) -> Value {
    match list.is_empty() {
        true => Value::Null,
        false => Value::Array(list.into_iter().map(Into::into).collect()),
    }
}

/// Returns a random number with the highest bit set, so that it uses all 64 bits.
fn uid() -> u64 {
    let mut bytes = [0; 8];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    assert!(read.is_ok(), "no random numbers");
    u64::from_be_bytes(bytes) | 1 << 63
}
