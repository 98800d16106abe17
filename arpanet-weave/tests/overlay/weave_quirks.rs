//! Tests how the overlay handles unexpected behavior of weave (see the README).

use std::fs;
use std::io::{Read, Write};
use std::net::UdpSocket;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arpanet_core::overlay::{Announcement, PeerSpec, PeerState};
use arpanet_core::{Error, ErrorKind, Overlay, SystemSubnet};
use arpanet_netlink::{Namespace, Route};
use arpanet_router::Pinger;
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{
    TEST_TIMEOUT, add_docker_bridge, assert_transfers, ip, join_bridge, join_docker_bridge,
    new_network, probe, tcp_connection, wait_for_probe, wait_until,
};
use arpanet_weave::{ExistingRouter, RouterPassword};
use nix::fcntl::{Flock, FlockArg};

use crate::hosts::{WEAVE_PORT, WeaveHost, configure, connect};

/// Returns the error with its causes and its hint.
fn full_message(error: &Error) -> String {
    let hint = error.hint().unwrap_or_default();
    format!("{} ({hint})", error.message_with_causes())
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn ignores_the_peers_of_an_earlier_run() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    fs::create_dir_all(one.path("weave")).unwrap();
    fs::write(one.path("weave/restart.sentinel"), "").unwrap();
    fs::write(one.path("weave/weavedata.db"), "192.168.9.77\n").unwrap();
    connect(&one, &two).await;
    assert_eq!(probe(one.namespace(), two.node.overlay()), Reached);
    let log = fs::read_to_string(one.path("weave/weaver.log")).unwrap();
    assert!(
        log.contains("Launch detected - using supplied peer list: []"),
        "{log}"
    );
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn lifts_the_limit_of_connections() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    one.launch().await;
    let log = fs::read_to_string(one.path("weave/weaver.log")).unwrap();
    assert!(log.contains("connection limit: 0\n"), "{log}");
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_a_locked_database_immediately() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    fs::create_dir_all(one.path("weave")).unwrap();
    let database = fs::File::create(one.path("weave/weavedata.db")).unwrap();
    let lock = Flock::lock(database, FlockArg::LockExclusive).unwrap();
    let started = Instant::now();
    for error in [
        one.overlay.preflight(one.node).await.unwrap_err(),
        one.overlay.launch(&one.membership()).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(error.to_string().contains("weavedata.db"), "{error}");
    }
    assert!(
        started.elapsed() < TEST_TIMEOUT / 2,
        "{:?}",
        started.elapsed()
    );
    assert_eq!(one.backend.router(), None);
    drop(lock);
    one.launch().await;
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_why_a_router_does_not_start() {
    let [mut one] = WeaveHost::on_switch().await.unwrap();
    configure(&mut one, |config| config.launch_timeout_ms(1_500));
    for (start, kind, words) in [
        (
            "exit",
            ErrorKind::Unavailable,
            "cannot create bridge: operation not supported",
        ),
        ("mute", ErrorKind::Timeout, "not ready after 1.5s"),
    ] {
        one.backend.set_behavior("start", start);
        let error = one.overlay.launch(&one.membership()).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error:?}");
        assert!(full_message(&error).contains(words), "{error:?}");
        assert_eq!(
            one.leftover_changes().await,
            Vec::<String>::new(),
            "{start}"
        );
    }
    configure(&mut one, |config| config.launch_timeout_ms(60_000));
    one.backend.set_behavior("start", "late");
    one.launch().await;
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reachable_peers_receive_packets() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    for (from, to) in [(&one, &two), (&two, &one)] {
        // The kernel would leave the checksums of these TCP segments to the device.
        let (mut client, mut server) =
            tcp_connection(from.namespace(), to.namespace(), to.node.overlay());
        assert_transfers(&mut client, &mut server);
        drop(client);
        assert_eq!(std::io::read_to_string(server).unwrap(), "");
        assert_eq!(probe(from.namespace(), to.node.overlay()), Reached);
        let peers = from.overlay.peers().await.unwrap();
        assert_eq!((peers.len(), peers[0].state), (1, PeerState::Up));
        assert!(peers[0].round_trip.is_some());
        // The endpoint of the weave router, not that of the node.
        assert_eq!(peers[0].endpoint.unwrap().port(), WEAVE_PORT);
    }
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn keeps_existing_addresses_of_the_bridge() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    // Like those of `weave expose`. The kernel deletes the second address of a network together with the first.
    one.net.add_bridge("weave").await.unwrap();
    for address in ["10.200.0.1/8", "10.200.0.2/8"] {
        one.net
            .add_address("weave", address.parse().unwrap())
            .await
            .unwrap();
    }
    let on_bridge = async || {
        let addresses = one.net.addresses().await.unwrap();
        let addresses = addresses
            .into_iter()
            .filter(|address| address.link == "weave");
        addresses
            .map(|address| address.address.to_string())
            .collect::<Vec<_>>()
    };
    let before = on_bridge().await;
    assert_eq!(before.len(), 2);
    connect(&one, &two).await;
    for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
        one.enable_address(subnet).await;
        wait_for_probe(two.namespace(), one.node.in_subnet(subnet), Reached);
    }
    assert_eq!(on_bridge().await, before);
    // The router masquerades these addresses, which must not affect the overlay's packets.
    let listener = two
        .run(|| UdpSocket::bind((two.node.overlay(), 0)))
        .unwrap();
    listener.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let to = listener.local_addr().unwrap();
    let sent = one
        .namespace()
        .run(|| UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.send_to(b"?", to)));
    sent.unwrap().unwrap();
    let (_, from) = listener.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(from.ip(), one.node.overlay());
    for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
        one.overlay.disable_address(subnet).await.unwrap();
    }
    one.overlay.stop().await.unwrap();
    one.overlay.reset().await.unwrap();
    // The bridge existed before, so it is kept.
    assert_eq!(on_bridge().await, before);
    assert!(one.net.link("arpanet-weave").await.unwrap().is_none());
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn sends_only_safe_requests() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    one.enable_address(SystemSubnet::Docker).await;
    one.overlay.reconnect(two.node).await.unwrap();
    one.overlay.remove_peer(two.node).await.unwrap();
    let requests = one.backend.requests();
    // `/metrics` can crash the router, and names of hosts block it.
    let known = [
        "GET /status ".to_owned(),
        "GET /report ".to_owned(),
        "POST /connect peer=192.168.9.2%3A6783".to_owned(),
        "POST /forget peer=192.168.9.2%3A6783".to_owned(),
    ];
    for request in &requests {
        assert!(known.contains(request), "{request}");
    }
    for request in &known {
        assert!(requests.contains(request), "{request}");
    }
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_two_routers_with_the_same_name() {
    let [one, mut two] = WeaveHost::on_switch().await.unwrap();
    let other = two.node;
    // Simulates a configuration mistake: both nodes have the same address.
    two.node = one.node;
    one.launch().await;
    two.launch().await;
    let spec = PeerSpec::new(other, Some(two.endpoint()), Announcement::default());
    one.overlay.connect(spec).await.unwrap();
    let error = one.unreachable_error(other, TEST_TIMEOUT).await;
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error:?}");
    assert!(error.to_string().contains("same name"), "{error}");
    assert_eq!(one.overlay.peers().await.unwrap()[0].state, PeerState::Down);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn distinguishes_wrong_passwords_from_network_failures() {
    let [one, mut two] = WeaveHost::on_switch().await.unwrap();
    two.key = 8;
    one.launch().await;
    two.launch().await;
    one.overlay.connect(two.peer()).await.unwrap();
    let error = one.unreachable_error(two.node, TEST_TIMEOUT).await;
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error:?}");
    // The listening side only sees that connections are closed.
    let unlocated = PeerSpec::new(one.node, None, Announcement::default());
    two.overlay.connect(unlocated).await.unwrap();
    let limit = Duration::from_secs(3);
    let error = two.unreachable_error(one.node, limit).await;
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(full_message(&error).contains("password"), "{error:?}");
    // Without any connection, the error must not mention passwords.
    one.overlay.remove_peer(two.node).await.unwrap();
    let unknown_node = "0.7".parse().unwrap();
    one.overlay
        .connect(PeerSpec::new(unknown_node, None, Announcement::default()))
        .await
        .unwrap();
    let limit = Duration::from_secs(1);
    let error = one.unreachable_error(unknown_node, limit).await;
    assert!(!full_message(&error).contains("password"), "{error:?}");
    // Passwords must not be in the routers' arguments.
    for host in [&one, &two] {
        let process = format!("/proc/{}/", host.backend.router().unwrap());
        let arguments = fs::read_to_string(process.clone() + "cmdline").unwrap()
            + &fs::read_to_string(host.path("arguments")).unwrap();
        let environment = fs::read(process + "environ").unwrap();
        let secret = RouterPassword::derive(&host.membership().cluster, &host.membership().key);
        assert!(!arguments.contains(secret.expose()));
        assert!(String::from_utf8_lossy(&environment).contains(secret.expose()));
        host.reset_and_verify().await;
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_a_peer_that_never_responds() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    one.launch().await;
    // Packets to this network are lost.
    let unreachable_net = Route::new("192.0.2.0/24".parse().unwrap())
        .via(ip("192.168.9.200"))
        .link("eth0");
    one.net.set_route(&unreachable_net).await.unwrap();
    let missing = "0.9".parse().unwrap();
    let spec = PeerSpec::new(
        missing,
        Some("192.0.2.1:51820".parse().unwrap()),
        Announcement::default(),
    );
    one.overlay.connect(spec).await.unwrap();
    let error = one.unreachable_error(missing, Duration::from_secs(1)).await;
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(
        full_message(&error)
            .contains("the weave router of node 0.9 at 192.0.2.1:6783 did not respond"),
        "{error:?}"
    );
    assert_eq!(
        one.overlay.peers().await.unwrap()[0].state,
        PeerState::Connecting
    );
    one.net.delete_route(&unreachable_net).await.unwrap();
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn rejects_or_uses_an_existing_router() {
    let [mut one, two] = WeaveHost::on_switch().await.unwrap();
    let name = "0a:00:00:00:00:01";
    let password = RouterPassword::derive(&two.membership().cluster, &two.membership().key);
    let mut unmanaged = one.run(|| one.backend.start_unmanaged_router(name, password.expose()));
    wait_until("the router is listening", async || {
        one.backend.requests().len() + usize::from(one.path("weave.sock").exists()) > 0
    })
    .await;
    for error in [
        one.overlay.preflight(one.node).await.unwrap_err(),
        one.overlay.launch(&one.membership()).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error:?}");
        let message = full_message(&error);
        for word in ["version 2.9.0", name, "--weave-password"] {
            assert!(message.contains(word), "{message}");
        }
    }
    assert!(one.net.link("arpanet0").await.unwrap().is_none());
    configure(&mut one, |config| {
        config.existing_router(ExistingRouter::Use)
    });
    // The name is not derived from the node's address, so other nodes need the announcement.
    let announcement = one.launch().await;
    two.launch().await;
    let spec = PeerSpec::new(one.node, Some(one.endpoint()), announcement);
    two.overlay.connect(spec).await.unwrap();
    one.overlay.connect(two.peer()).await.unwrap();
    one.wait_reachable(two.node).await;
    two.wait_reachable(one.node).await;
    one.overlay.reset().await.unwrap();
    assert!(
        unmanaged.is_alive(),
        "the unmanaged router must not be stopped"
    );
    assert_eq!(one.backend.targets(), Vec::<String>::new());
    let bridge = one.net.require_link("weave").await.unwrap();
    assert_eq!(bridge.mac.unwrap().to_string(), name);
    assert!(one.net.link("arpanet-weave").await.unwrap().is_none());
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn rejects_another_program_at_the_api_address() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    let listener = UnixListener::bind(one.path("weave.sock")).unwrap();
    static STOP: AtomicBool = AtomicBool::new(false);
    let server = std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if STOP.load(Ordering::SeqCst) {
                return;
            }
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi");
        }
    });
    let error = one.overlay.launch(&one.membership()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error:?}");
    assert!(
        error.to_string().contains("not a working weave router"),
        "{error}"
    );
    STOP.store(true, Ordering::SeqCst);
    let _ = UnixStream::connect(one.path("weave.sock"));
    server.join().unwrap();
    // A remaining socket without a listener must not prevent the launch.
    one.launch().await;
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn restores_the_router_and_the_bridge() {
    let [mut one, mut two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    let container = one.add_container("a1", "10.1.0.5/16").await;
    let other = two.add_container("b1", "10.1.0.9/16").await;
    one.overlay.connect(two.peer()).await.unwrap();
    two.overlay.connect(one.peer()).await.unwrap();
    wait_for_probe(container.namespace(), ip("10.1.0.9"), Reached);
    let first = one.backend.router().unwrap();
    one.backend.crash_router();
    wait_until("the router is restarted", async || {
        one.backend.router().is_some_and(|now| now != first)
    })
    .await;
    wait_for_probe(container.namespace(), ip("10.1.0.9"), Reached);
    wait_for_probe(two.namespace(), one.node.overlay(), Reached);
    // Simulates `weave reset` and a new start of weave.
    let second = one.backend.router().unwrap();
    one.net.delete_link("weave").await.unwrap();
    one.backend.crash_router();
    wait_until("the router is restarted again", async || {
        one.backend.router().is_some_and(|now| now != second)
    })
    .await;
    wait_for_probe(other.namespace(), ip("10.1.0.5"), Reached);
    assert_eq!(one.overlay.attached().await.unwrap().len(), 1);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reuses_the_router_after_a_restart() {
    let [mut one, two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    let router = one.backend.router();
    for stops in [true, false] {
        if stops {
            one.overlay.stop().await.unwrap();
        }
        one.crash_and_restart().await;
        one.launch().await;
        assert_eq!(
            one.backend.router(),
            router,
            "the router must not be restarted"
        );
        // The node's peers are not configured yet, but can already reach it.
        wait_for_probe(two.namespace(), one.node.overlay(), Reached);
        one.overlay.connect(two.peer()).await.unwrap();
        one.wait_reachable(two.node).await;
    }
    // The launching process was killed before it recorded the router's process.
    let file = one.path("weave/router.json");
    let mut record: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    record["process"] = serde_json::Value::Null;
    fs::write(&file, record.to_string()).unwrap();
    one.crash_and_restart().await;
    one.launch().await;
    wait_for_probe(two.namespace(), one.node.overlay(), Reached);
    assert!(
        one.backend.router_runs(router.unwrap()),
        "the router must not be restarted"
    );
    // Another password requires a restart of the router.
    one.key = 8;
    one.crash_and_restart().await;
    one.launch().await;
    assert!(
        !one.backend.router_runs(router.unwrap()),
        "the router must be restarted with the new password"
    );
    assert_ne!(one.backend.router(), router);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn isolates_docker_bridge_containers_from_the_overlay() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    two.enable_address(SystemSubnet::Docker).await;
    wait_for_probe(one.namespace(), two.node.docker(), Reached);
    let container = new_network().await;
    add_docker_bridge(&one.net).await;
    join_docker_bridge(&one.net, &container, 2).await;
    assert_eq!(probe(container.namespace(), ip("172.17.0.1")), Reached);
    // Packets are rejected, but the kernel limits the rate of ICMP errors.
    for to in [
        one.node.overlay(),
        two.node.overlay(),
        two.node.docker(),
        one.node.docker(),
    ] {
        assert_ne!(probe(container.namespace(), to), Reached, "{to}");
    }
    one.overlay.reset().await.unwrap();
    two.reset_and_verify().await;
}

/// Creates a namespace on weave's bridge, like `weave attach`.
async fn container_on_weave_bridge(host: &WeaveHost, address: &str) -> Namespace {
    let (container, address) = (new_network().await, address.parse().unwrap());
    join_bridge(&host.net, "weave", "vethwepl1", &container, address).await;
    container.set_mtu("eth0", 1376).await.unwrap();
    container.namespace().clone()
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn isolates_weave_containers_from_the_overlay() {
    let [one, two] = WeaveHost::on_switch().await.unwrap();
    connect(&one, &two).await;
    one.enable_address(SystemSubnet::Docker).await;
    wait_for_probe(two.namespace(), one.node.docker(), Reached);
    // Weave's own containers in 10.0.0.0/8, which can reach each other.
    let neighbour = container_on_weave_bridge(&one, "10.32.0.2/8").await;
    let container = container_on_weave_bridge(&two, "10.32.0.1/8").await;
    let pinger = Pinger::new(&container).unwrap();
    let pause = Duration::from_secs(1);
    wait_until("they reach each other", async || {
        pinger.ping(ip("10.32.0.2"), pause).await.is_some()
    })
    .await;
    for to in [one.node.overlay(), two.node.overlay(), one.node.docker()] {
        assert_eq!(pinger.ping(to, pause).await, None, "{to}");
    }
    for host in [&one, &two] {
        host.net.delete_link("vethwepl1").await.unwrap();
    }
    drop(neighbour);
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}
