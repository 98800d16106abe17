//! Tests of restarted sessions, with two engines on loopback and without devices.

use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use super::*;
use crate::tunnel::index_table::IndexEntry;
use crate::tunnel::protocol::{MessageType, data_receiver_index, receiver_index};
use crate::tunnel::saved_tunnel::SavedTunnel;

struct LoopbackTunnel {
    engine: TunnelEngine,
    /// The engine's socket. The test reads it in place of the inbound thread.
    udp: UdpSocket,
}

impl LoopbackTunnel {
    fn new() -> Self {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        udp.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let socket = TunnelSocket::new(udp.try_clone().unwrap(), Arc::default());
        let engine =
            TunnelEngine::new(&PrivateKey::generate().unwrap(), vec![socket], 1420).unwrap();
        Self { engine, udp }
    }

    fn add_peer(&self, other: &Self) -> Arc<TunnelPeer> {
        let (key, endpoint) = (other.engine.key.public_key(), other.udp.local_addr());
        self.engine
            .set_peer(PeerConfig::new(key, Some(endpoint.unwrap()), Vec::new()));
        self.engine.peer(&key).unwrap()
    }

    /// Receives a datagram of this type. Handshakes are processed.
    fn receive(&self, message_type: MessageType, now: BootInstant) -> Vec<u8> {
        let mut buffer = [0; 2048];
        let (length, from) = self.udp.recv_from(&mut buffer).unwrap();
        let message = &buffer[..length];
        assert_eq!(MessageType::of(message), Some(message_type));
        let result = match message_type {
            MessageType::Initiation => self.engine.consume_initiation(message, from, now),
            MessageType::Response => {
                let index = receiver_index(message_type, message);
                self.engine.consume_response(index, message, from, now)
            }
            MessageType::CookieReply | MessageType::Data => Some(()),
        };
        assert_eq!(result, Some(()));
        message.to_vec()
    }
}

/// Returns two tunnels with a session, and the first one's peer.
fn connect() -> (LoopbackTunnel, LoopbackTunnel, Arc<TunnelPeer>) {
    let (a, b) = (LoopbackTunnel::new(), LoopbackTunnel::new());
    let peer = a.add_peer(&b);
    b.add_peer(&a);
    let now = BootInstant::now();
    // Both nodes sent an initiation when their peer was configured. One of them suffices.
    b.receive(MessageType::Initiation, now);
    a.udp.recv(&mut [0; 2048]).unwrap();
    a.receive(MessageType::Response, now);
    (a, b, peer)
}

#[test]
fn sends_a_whole_batch_whose_session_has_just_been_established() {
    let (a, b, peer) = connect();
    let now = BootInstant::now();
    let packets = [[0x45; 20].as_slice(); 100];
    a.engine.stage_packets(&peer, packets.into_iter(), now);
    // The first one is the keepalive of the handshake.
    for _ in 0..=packets.len() {
        b.receive(MessageType::Data, now);
    }
}

#[test]
fn restarts_sessions_when_the_kernel_logs_a_clone() {
    let (a, b, peer) = connect();
    b.receive(MessageType::Data, BootInstant::now());
    let (kernel, log) = UnixDatagram::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    let monitor = InterruptionMonitor::with_log(Some(OwnedFd::from(log).into()));
    let record = b"5,412,1278130,-;random: crng reseeded due to virtual machine fork\n";
    kernel.send(record).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| a.engine.run_timers(monitor));
        let initiation = b.udp.recv(&mut [0; 2048]);
        a.engine.stop();
        initiation.unwrap();
    });
    assert!(peer.send_path().keypair.is_none());
}

#[test]
fn a_restored_tunnel_receives_with_the_old_session_and_sends_with_a_new_one() {
    let (a, b, peer) = connect();
    let now = BootInstant::now();
    let mut received = b.receive(MessageType::Data, now);
    let index = data_receiver_index(&received).unwrap();
    let accepts = |engine: &TunnelEngine, message: &mut [u8]| {
        let keypair = engine.index_table.get(index).unwrap().keypair.unwrap();
        let mut packets = vec![keypair.open(message).unwrap()];
        keypair.remove_replays(&mut packets);
        !packets.is_empty()
    };
    assert!(accepts(&b.engine, &mut received.clone()));
    let file = SavedTunnel::of(&b.engine).write().unwrap();
    a.engine.send_packet(&peer, &[0x45; 20], now);

    let read = || SavedTunnel::read(file.try_clone().unwrap().into());
    let saved = read().unwrap();
    assert!(read().is_err(), "the state can be read only once");
    let socket = TunnelSocket::new(b.udp.try_clone().unwrap(), Arc::default());
    let engine = TunnelEngine::new(&saved.private_key(), vec![socket], 1420).unwrap();
    saved.restore(&engine);
    let b = LoopbackTunnel { engine, udp: b.udp };
    assert!(accepts(&b.engine, &mut b.receive(MessageType::Data, now)));
    assert!(!accepts(&b.engine, &mut received), "a replay");

    let IndexEntry { peer, keypair } = b.engine.index_table.get(index).unwrap();
    let endpoint = a.udp.local_addr().unwrap();
    b.engine
        .update_peer_after_receive(&peer, &keypair.unwrap(), endpoint, now);
    assert!(peer.send_path().keypair.is_none());
    a.receive(MessageType::Initiation, now + Duration::from_secs(1));
    b.receive(MessageType::Response, now);
    assert!(peer.send_path().keypair.unwrap().can_send());
}

#[test]
fn uses_new_keys_after_a_clone_or_suspend() {
    let (a, b, peer) = connect();
    let now = BootInstant::now();
    let old_index = data_receiver_index(&b.receive(MessageType::Data, now)).unwrap();
    let old_keypair = peer.send_path().keypair.unwrap();
    assert!(old_keypair.reserve_counters(1).is_some());

    let later = now + Duration::from_secs(1);
    a.engine.restart_sessions(later);
    // A thread that still has the old session can't encrypt with it. New packets wait for the next session.
    assert_eq!(old_keypair.reserve_counters(1), None);
    a.engine
        .stage_packets(&peer, [&[0x45; 20][..]].into_iter(), later);
    b.receive(MessageType::Initiation, later);
    a.receive(MessageType::Response, later);
    let first = b.receive(MessageType::Data, later);
    assert_ne!(data_receiver_index(&first), Some(old_index));
    assert!(first.len() > DATA_OVERHEAD, "the staged packet");

    // No handshake is started with peers that had no session.
    let (c, d) = (LoopbackTunnel::new(), LoopbackTunnel::new());
    let key = d.engine.key.public_key();
    c.engine.set_peer(PeerConfig::new(key, None, Vec::new()));
    c.engine.restart_sessions(later);
    assert!(!c.engine.peer(&key).unwrap().lock().is_initiating());
}
