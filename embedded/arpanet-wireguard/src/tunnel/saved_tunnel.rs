//! The state with which a tunnel continues in the next process.
//!
//! It has the keys to decrypt the packets that wait in the sockets, but no key to encrypt packets. The next process starts a handshake for
//! that. So a nonce is never used twice, even if the machine is cloned between the two processes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use ipnet::Ipv4Net;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::clock::BootInstant;
use super::engine::TunnelEngine;
use super::protocol::{Keypair, SavedSession, Timestamp, TimestampSource};
use super::{PeerConfig, PrivateKey, PublicKey};

/// The key and the peers of a stopped tunnel.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedTunnel {
    private_key: [u8; 32],
    /// Peers ignore initiations of this key that are older than its last one.
    timestamps: TimestampSource,
    peers: Vec<SavedPeer>,
}

#[derive(Serialize, Deserialize)]
struct SavedPeer {
    key: [u8; 32],
    endpoint: Option<SocketAddr>,
    allowed_ips: Vec<Ipv4Net>,
    /// Rejects replays of the peer's earlier initiations.
    last_accepted: Option<(Timestamp, BootInstant)>,
    sessions: Vec<SavedSession>,
}

impl Drop for SavedTunnel {
    fn drop(&mut self) {
        self.private_key.zeroize();
    }
}

impl SavedTunnel {
    /// Returns the state of an engine whose threads have ended.
    pub(super) fn of(engine: &TunnelEngine) -> Self {
        let mut allowed_ips = BTreeMap::<PublicKey, Vec<Ipv4Net>>::new();
        for (net, peer) in engine.peer_map().allowed_ips.iter() {
            allowed_ips.entry(peer.key).or_default().push(net);
        }
        let peers = engine.all_peers().into_iter().map(|peer| {
            let state = peer.lock();
            SavedPeer {
                key: *peer.key.as_bytes(),
                endpoint: peer.send_path().endpoint,
                allowed_ips: allowed_ips.remove(&peer.key).unwrap_or_default(),
                last_accepted: state.last_accepted,
                sessions: state
                    .keypairs
                    .iter()
                    .map(|keypair| keypair.save())
                    .collect(),
            }
        });
        let peers = peers.collect();
        let timestamps = engine.timestamps.lock();
        Self {
            private_key: *engine.key.to_bytes(),
            timestamps: timestamps.clone(),
            peers,
        }
    }

    pub(super) fn private_key(&self) -> PrivateKey {
        PrivateKey::from_bytes(&self.private_key)
    }

    /// Adds the peers to a new engine with this key, and starts their handshakes.
    pub(super) fn restore(self, engine: &TunnelEngine) {
        *engine.timestamps.lock() = self.timestamps.clone();
        for saved in &self.peers {
            let key = PublicKey::from_bytes(saved.key);
            engine.set_peer(PeerConfig::new(
                key,
                saved.endpoint,
                saved.allowed_ips.clone(),
            ));
            let Some(peer) = engine.peer(&key) else {
                continue;
            };
            let mut state = peer.lock();
            state.last_accepted = saved.last_accepted;
            for keypair in saved.sessions.iter().filter_map(Keypair::restore) {
                engine.add_keypair(&peer, &mut state, &Arc::new(keypair));
                state.expect_waiting_packets();
            }
        }
    }

    /// Writes the state to a file that exists only in memory.
    pub(super) fn write(&self) -> io::Result<File> {
        let mut file = File::from(memfd_create(c"arpanet-tunnel", MFdFlags::MFD_CLOEXEC)?);
        let mut bytes = WipingBuffer::default();
        serde_json::to_writer(&mut bytes, self)?;
        file.write_all(&bytes.0)?;
        Ok(file)
    }

    /// Reads the result of [`write`](Self::write), and empties the file.
    pub(super) fn read(descriptor: OwnedFd) -> io::Result<Self> {
        let mut file = File::from(descriptor);
        let mut bytes = Zeroizing::new(vec![0; file.metadata()?.len() as usize]);
        file.rewind()?;
        file.read_exact(&mut bytes)?;
        file.set_len(0)?;
        // The parser's message could quote a key.
        serde_json::from_slice(&bytes).map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

/// A buffer that leaves no copy of its content behind when it grows.
#[derive(Default)]
struct WipingBuffer(Zeroizing<Vec<u8>>);

impl Write for WipingBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.0.len() + bytes.len();
        if length > self.0.capacity() {
            let mut larger = Zeroizing::new(Vec::with_capacity(2 * length));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
