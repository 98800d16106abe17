//! Tests of two userspace tunnels between simulated hosts. They require root.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::tunnel_pair::{
    LIMIT, PORT, TunnelHost, echo, new_namespace, tcp_connection, tunnel_pair,
    tunnel_pair_with_threads,
};
use arpanet_core::{DatagramTransport, ErrorKind};
use arpanet_testkit::waiting::block_until;
use arpanet_wireguard::tunnel::{
    DemuxChannel, PrivateKey, Tunnel, UserspaceTunnel, UserspaceTunnelConfig,
};
use tokio::time::timeout;

#[arpanet_live::needs(root)]
#[tokio::test]
async fn datagrams_go_both_ways() {
    let (a, b) = tunnel_pair().await;
    echo(&a, &b);
    echo(&b, &a);
    let status = a.peer_status(&b).unwrap();
    assert!(status.last_handshake.unwrap() < LIMIT);
    assert_eq!(status.endpoint, Some(b.endpoint()));
    assert!(status.rx_bytes > 0 && status.tx_bytes > 0);
}

fn transfer_both_ways((mut client, mut server): (TcpStream, TcpStream)) {
    let data: Vec<u8> = (0..1_000_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    for _ in 0..2 {
        let mut received = vec![0; data.len()];
        std::thread::scope(|scope| {
            scope.spawn(|| client.write_all(&data).unwrap());
            server.read_exact(&mut received).unwrap();
        });
        assert!(received == data);
        std::mem::swap(&mut client, &mut server);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn transfers_a_megabyte_both_ways() {
    let (a, b) = tunnel_pair().await;
    transfer_both_ways(tcp_connection(&a, &b));
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn transfers_over_several_threads() {
    let (a, b) = tunnel_pair_with_threads(3).await;
    echo(&a, &b);
    let connections: Vec<_> = (0..12).map(|_| tcp_connection(&a, &b)).collect();
    std::thread::scope(|scope| {
        for connection in connections {
            scope.spawn(|| transfer_both_ways(connection));
        }
    });
    // Datagrams of the other protocol can arrive at any socket of the port.
    let (sender, receiver) = (a.tunnel().demux_channel(), b.tunnel().demux_channel());
    for number in 0..20 {
        sender.send(&[0xA2, number], b.endpoint()).await.unwrap();
        assert_eq!(received(&receiver).await, [0xA2, number]);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn multi_queue_device_has_one_owner_and_survives_restarts() {
    let (mut a, mut b) = tunnel_pair_with_threads(2).await;
    let (client, server) = tcp_connection(&a, &b);
    let second = || {
        let socket = a.net.namespace().run(|| UdpSocket::bind("0.0.0.0:0"));
        let config = UserspaceTunnelConfig::new(
            PrivateKey::generate().unwrap(),
            socket.unwrap().unwrap(),
            a.net.namespace().clone(),
        );
        UserspaceTunnel::launch(config.threads(a.net.namespace().clone(), 2))
    };
    assert_eq!(second().unwrap_err().kind(), ErrorKind::Conflict);
    // Other sockets can't share the port.
    let port = a.net.namespace().run(|| UdpSocket::bind(("0.0.0.0", PORT)));
    assert!(port.unwrap().is_err());
    transfer_both_ways((client.try_clone().unwrap(), server.try_clone().unwrap()));
    // A device for two threads also works with one.
    for (host, threads) in [(&mut a, 1), (&mut b, 1)] {
        host.drop_tunnel();
        host.threads = threads;
        host.start(PORT).await;
    }
    a.add_peer(&b, Some(b.endpoint()), &[b.overlay]);
    b.add_peer(&a, Some(a.endpoint()), &[a.overlay]);
    transfer_both_ways((client, server));
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn single_queue_device_keeps_one_thread() {
    if !is_alone() {
        return;
    }
    let (mut a, b) = tunnel_pair().await;
    let connection = tcp_connection(&a, &b);
    a.drop_tunnel();
    a.threads = 4;
    a.start(PORT).await;
    a.add_peer(&b, Some(b.endpoint()), &[b.overlay]);
    transfer_both_ways(connection);
    assert_eq!(count_sending_threads(), 2, "one for each host");
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn delivers_a_burst_as_separate_datagrams() {
    let (a, b) = tunnel_pair().await;
    echo(&a, &b);
    let (client, server) = (a.bind(a.overlay, 0), b.bind(b.overlay, 0));
    client.connect(server.local_addr().unwrap()).unwrap();
    // Most have the same size, so that they are joined on the way.
    let sizes = (0..100_u8).map(|number| (number, if number % 30 == 29 { 77 } else { 500 }));
    for (number, size) in sizes.clone() {
        client.send(&vec![number; size]).unwrap();
    }
    let mut buffer = [0; 2_000];
    for (number, size) in sizes {
        let length = server.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..length], vec![number; size]);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn works_when_the_underlay_mtu_is_too_small() {
    let (a, b) = tunnel_pair().await;
    let (client, server) = tcp_connection(&a, &b);
    for host in [&a, &b] {
        host.net.set_mtu("eth0", 1_300).await.unwrap();
    }
    transfer_both_ways((client, server));
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn learns_the_endpoint_from_a_handshake() {
    let (a, mut b) = tunnel_pair().await;
    b.drop_tunnel();
    b.start(PORT).await;
    b.add_peer(&a, None, &[a.overlay]);
    assert_eq!(b.peer_status(&a).unwrap().endpoint, None);
    block_until(&"the initiation is received", LIMIT, &mut || {
        a.tunnel().start_handshake(&b.public_key()).unwrap();
        b.peer_status(&a).unwrap().endpoint.is_some()
    });
    // Until `a` has the response, it can still send with a session of the dropped tunnel. `b` reports the handshake after `a` has used it.
    block_until(&"both use the new session", LIMIT, &mut || {
        b.peer_status(&a).unwrap().last_handshake.is_some()
    });
    echo(&a, &b);
    assert_eq!(b.peer_status(&a).unwrap().endpoint, Some(a.endpoint()));
    echo(&b, &a);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn follows_a_peer_to_its_new_endpoint() {
    let (mut a, b) = tunnel_pair().await;
    echo(&a, &b);
    a.drop_tunnel();
    a.start(PORT + 1).await;
    a.add_peer(&b, Some(b.endpoint()), &[b.overlay]);
    echo(&a, &b);
    let moved = (a.underlay, PORT + 1).into();
    assert_eq!(b.peer_status(&a).unwrap().endpoint, Some(moved));
    echo(&b, &a);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn drops_packets_from_disallowed_sources() {
    let (a, b) = tunnel_pair().await;
    let other = Ipv4Addr::new(10, 9, 0, 77);
    a.net.add_address("wg0", other.into()).await.unwrap();
    let server = b.bind(b.overlay, 0);
    let to = server.local_addr().unwrap();
    a.bind(other, 0).send_to(b"forged", to).unwrap();
    // It follows the forged datagram on the same path, so the first datagram that arrives shows the result.
    a.bind(a.overlay, 0).send_to(b"honest", to).unwrap();
    let mut buffer = [0; 16];
    let (length, from) = server.recv_from(&mut buffer).unwrap();
    assert_eq!(
        (&buffer[..length], from.ip()),
        (&b"honest"[..], a.overlay.into())
    );
    // The address is accepted once it is allowed.
    b.add_peer(&a, None, &[a.overlay, other]);
    a.bind(other, 0).send_to(b"moved", to).unwrap();
    let (length, _) = server.recv_from(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"moved");
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn changing_allowed_ips_keeps_the_session() {
    let (a, b) = tunnel_pair().await;
    echo(&a, &b);
    let before = a.peer_status(&b).unwrap();
    let new_address = Ipv4Addr::new(10, 9, 0, 78);
    a.add_peer(&b, None, &[b.overlay, new_address]);
    b.net.add_address("wg0", new_address.into()).await.unwrap();
    let server = b.bind(new_address, 0);
    a.bind(a.overlay, 0)
        .send_to(b"new", server.local_addr().unwrap())
        .unwrap();
    assert_eq!(server.recv(&mut [0; 16]).unwrap(), 3);
    let after = a.peer_status(&b).unwrap();
    assert!(after.last_handshake >= before.last_handshake);
    // The counter is updated after sending, possibly after the receiver has the packet.
    block_until(&"the bytes are counted", LIMIT, &mut || {
        a.peer_status(&b).unwrap().tx_bytes > before.tx_bytes
    });
    a.tunnel().remove_peer(&b.public_key()).unwrap();
    a.tunnel().remove_peer(&b.public_key()).unwrap();
    assert_eq!(a.peer_status(&b), None);
}

/// Returns the longest time without progress of a TCP stream while `work` runs.
fn longest_stall(
    mut client: TcpStream,
    mut server: TcpStream,
    work: impl FnOnce(&dyn Fn()),
) -> Duration {
    let (arrived, done) = (AtomicU64::new(0), AtomicBool::new(false));
    // Waits until the stream makes progress.
    let flows = || {
        let before = arrived.load(Ordering::Acquire);
        block_until(&"the stream continues", LIMIT, &mut || {
            arrived.load(Ordering::Acquire) > before + 1_000_000
        });
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let block: Vec<u8> = (0..251).cycle().take(251 * 256).collect();
            while !done.load(Ordering::Acquire) {
                client.write_all(&block).unwrap();
            }
            client.shutdown(Shutdown::Write).unwrap();
        });
        let reader = scope.spawn(|| {
            let mut buffer = vec![0; 64 << 10];
            let (mut longest, mut last, mut at) = (Duration::ZERO, Instant::now(), 0_u64);
            loop {
                let read = server.read(&mut buffer).unwrap();
                longest = longest.max(last.elapsed());
                last = Instant::now();
                for byte in &buffer[..read] {
                    assert_eq!(u64::from(*byte), at % 251, "byte {at}");
                    at += 1;
                }
                arrived.store(at, Ordering::Release);
                if read == 0 {
                    return longest;
                }
            }
        });
        flows();
        work(&flows);
        done.store(true, Ordering::Release);
        writer.join().unwrap();
        reader.join().unwrap()
    })
}

/// Restarts one of the tunnels, with the same key or a new one, while a stream runs from `a` to `b`.
fn restart(a: &mut TunnelHost, b: &mut TunnelHost, sender: bool, fresh: bool) {
    let (client, server) = tcp_connection(a, b);
    let stall = longest_stall(client, server, |flows| {
        let (restarted, other) = if sender { (a, b) } else { (b, a) };
        let old = restarted.public_key();
        restarted.drop_tunnel();
        if fresh {
            restarted.key = PrivateKey::generate().unwrap();
        }
        restarted.launch(PORT);
        restarted.add_peer(other, Some(other.endpoint()), &[other.overlay]);
        if fresh {
            other.tunnel().remove_peer(&old).unwrap();
            other.add_peer(restarted, Some(restarted.endpoint()), &[restarted.overlay]);
            other
                .tunnel()
                .start_handshake(&restarted.public_key())
                .unwrap();
        }
        flows();
    });
    eprintln!("restarted sender: {sender}, new key: {fresh}, stalled for {stall:?}");
    assert!(stall < Duration::from_secs(2), "{stall:?}");
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn stream_survives_a_receiver_restart_with_the_same_key() {
    let (mut a, mut b) = tunnel_pair().await;
    restart(&mut a, &mut b, false, false);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn stream_survives_a_receiver_restart_with_a_new_key() {
    let (mut a, mut b) = tunnel_pair().await;
    restart(&mut a, &mut b, false, true);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn stream_survives_a_sender_restart() {
    let (mut a, mut b) = tunnel_pair().await;
    restart(&mut a, &mut b, true, false);
    restart(&mut a, &mut b, true, true);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn stages_32_packets_until_the_handshake_completes() {
    let (mut a, mut b) = tunnel_pair().await;
    a.drop_tunnel();
    b.drop_tunnel();
    a.start(PORT).await;
    a.add_peer(&b, Some(b.endpoint()), &[b.overlay]);
    let (client, server) = (a.bind(a.overlay, 0), b.bind(b.overlay, 0));
    client.connect(server.local_addr().unwrap()).unwrap();
    for number in 0..200 {
        client.send(&[number; 100]).unwrap();
    }
    block_until(
        &"32 packets are staged and the others are dropped",
        LIMIT,
        &mut || format!("{:?}", a.tunnel()).contains("no_session: 168"),
    );
    b.start(PORT).await;
    b.add_peer(&a, Some(a.endpoint()), &[a.overlay]);
    block_until(&"there is a session", LIMIT, &mut || {
        a.peer_status(&b).unwrap().last_handshake.is_some()
    });
    let mut received = Vec::new();
    while received.last() != Some(&255) {
        // A packet that is sent earlier can overtake the staged ones.
        if received.len() == 32 {
            client.send(&[255; 100]).unwrap();
        }
        let mut buffer = [0; 100];
        assert_eq!(server.recv(&mut buffer).unwrap(), 100);
        received.push(buffer[0]);
    }
    let staged: Vec<u8> = (0..32).chain([255]).collect();
    assert_eq!(received, staged);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn ignores_random_datagrams() {
    let (a, b) = tunnel_pair().await;
    echo(&a, &b);
    let socket = a.bind(a.underlay, 0);
    let mut state = 1_u64;
    let mut next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as u32
    };
    for round in 0..3_000_u32 {
        let mut datagram: Vec<u8> = (0..next() % 1_472).map(|_| next() as u8).collect();
        // Most datagrams have a valid message type, and some have the right length too.
        if datagram.len() >= 4 {
            datagram[..4].copy_from_slice(&[(round % 5) as u8, 0, 0, 0]);
        }
        match round % 10 {
            1 => datagram.resize(148, 7),
            2 => datagram.resize(92, 7),
            3 => datagram.resize(64, 7),
            _ => {}
        }
        // The send buffer can be full.
        let _ = socket.send_to(&datagram, b.endpoint());
    }
    echo(&a, &b);
    assert_eq!(b.peer_status(&a).unwrap().endpoint, Some(a.endpoint()));
    b.tunnel().stop().unwrap();
}

async fn received(channel: &DemuxChannel) -> Vec<u8> {
    let (datagram, _) = timeout(LIMIT, channel.recv()).await.unwrap().unwrap();
    datagram.to_vec()
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn demux_channel_shares_the_port() {
    let (a, b) = tunnel_pair().await;
    let (sender, receiver) = (a.tunnel().demux_channel(), b.tunnel().demux_channel());
    sender.send(b"\xA2hello", b.endpoint()).await.unwrap();
    let (datagram, from) = timeout(LIMIT, receiver.recv()).await.unwrap().unwrap();
    assert_eq!((&datagram[..], from), (&b"\xA2hello"[..], a.endpoint()));
    let error = sender.send(b"\x01hello", b.endpoint()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    let batch = [1_100, 1_100, 300, 900].map(|length| vec![0xA2; length]);
    sender.send_batch(&batch, b.endpoint()).await.unwrap();
    for datagram in batch {
        assert_eq!(received(&receiver).await, datagram);
    }
    // Nothing reads the channel, so its queue overflows. The tunnel and the channel continue to work.
    for _ in 0..2_000 {
        let _ = sender.send(&[0xA2; 1_000], b.endpoint()).await;
    }
    echo(&a, &b);
    sender.send(b"\xA2 after", b.endpoint()).await.unwrap();
    let mut staged = 0;
    while timeout(Duration::from_millis(200), receiver.recv())
        .await
        .is_ok()
    {
        staged += 1;
    }
    assert!((512..2_000).contains(&staged), "{staged}");
    sender.send(b"\xA2last", b.endpoint()).await.unwrap();
    assert_eq!(received(&receiver).await, b"\xA2last");
    b.tunnel().stop().unwrap();
    let error = timeout(LIMIT, receiver.recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

fn count_entries(path: &str) -> usize {
    fs::read_dir(path).unwrap().count()
}

/// Whether this process runs only this test. If not, runs it in such a process, because other tests create threads and descriptors too.
fn is_alone() -> bool {
    const ALONE: &str = "ARPANET_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let thread = std::thread::current();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", thread.name().unwrap(), "--include-ignored"])
        .env(ALONE, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
    false
}

/// Counts the threads that read from a TUN device.
fn count_sending_threads() -> usize {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
    names
        .filter(|name| name.starts_with("arpanet-out-"))
        .count()
}

#[arpanet_live::needs(root)]
#[test]
fn leaks_no_threads_or_descriptors() {
    if !is_alone() {
        return;
    }
    let namespace = new_namespace().unwrap();
    let cycle = || {
        let socket = namespace.run(|| UdpSocket::bind("0.0.0.0:0"));
        let config = UserspaceTunnelConfig::new(
            PrivateKey::generate().unwrap(),
            socket.unwrap().unwrap(),
            namespace.clone(),
        );
        let tunnel = UserspaceTunnel::launch(config).unwrap();
        tunnel.stop().unwrap();
        tunnel.stop().unwrap();
    };
    cycle();
    let counts = || ["/proc/self/task", "/proc/self/fd"].map(count_entries);
    let before = counts();
    for _ in 0..50 {
        cycle();
    }
    block_until(&"threads and descriptors are freed", LIMIT, &mut || {
        counts() == before
    });
}
