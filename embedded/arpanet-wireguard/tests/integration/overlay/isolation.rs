//! Containers cannot bypass the isolation of networks, whatever they change in their own namespace.
//!
//! Probes are repeated, because the kernel answers five rejected packets of one source at once and then one per second.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use arpanet_core::{Overlay, SystemSubnet};
use arpanet_netlink::{Namespace, Route};
use arpanet_router::testing::ProbeResult::{Reached, Rejected};
use arpanet_router::testing::{
    TEST_TIMEOUT, TestContainer, add_docker_bridge, ip, join_docker_bridge, link_pair, new_network,
    probe, probe_from, set_rp_filter, wait_for_probe,
};

use crate::overlay::hosts::{OverlayHost, connect};

const BRIDGE_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

/// Returns the name of the container link for an address.
fn link_name(addr: &str) -> String {
    format!("ap{:08x}", u32::from(ip(addr)))
}

fn assert_rejected(from: &Namespace, to: &str, situation: &str) {
    assert_eq!(probe(from, ip(to)), Rejected, "{to}, {situation}");
}

/// Checks that the host's overlay address does not answer on the host's other links. Packets to it are dropped silently.
fn assert_unreachable(from: &Namespace, to: &str, situation: &str) {
    assert_ne!(probe(from, ip(to)), Reached, "{to}, {situation}");
}

/// Creates a bridge like Docker's, and enables forwarding.
async fn add_bridge(host: &OverlayHost) {
    add_docker_bridge(&host.net).await;
    let rate_limit = "net.ipv4.icmp_ratemask";
    host.namespace().set_sysctl(rate_limit, "0").unwrap();
}

/// Connects a container to the bridge, which becomes its default route.
async fn connect_to_bridge(host: &OverlayHost, container: &TestContainer, last: u8) {
    join_docker_bridge(&host.net, &container.net, last).await;
    // A bridge forwards packets of a new port with some delay.
    wait_for_probe(container.namespace(), BRIDGE_ADDRESS, Reached);
}

/// Two connected hosts with enabled system addresses. The containers belong to the networks 10.1 and 10.2, and one has a
/// flat address.
struct IsolationScenario {
    one: OverlayHost,
    two: OverlayHost,
    container: TestContainer,
    near: TestContainer,
    same_network: TestContainer,
    far: TestContainer,
    flat: TestContainer,
}

impl IsolationScenario {
    async fn new() -> Self {
        let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
        one.launch().await;
        two.launch().await;
        let scene = Self {
            container: one.add_container("inside", "10.1.0.5/16").await,
            near: one.add_container("near", "10.2.0.5/16").await,
            same_network: two.add_container("same", "10.1.0.9/16").await,
            far: two.add_container("far", "10.2.0.9/16").await,
            flat: two.add_container("flat", "10.3.0.1/8").await,
            one,
            two,
        };
        for host in [&scene.one, &scene.two] {
            for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
                host.enable_address(subnet).await;
            }
            let flat = ["10.3.0.1/8".parse().unwrap()];
            host.overlay.allow_flat(&flat).await.unwrap();
        }
        connect(&scene.one, &scene.two).await;
        scene
    }

    /// Returns the addresses that `container` must not reach. Checks first that others can reach them.
    fn forbidden_addresses(&self) -> [&'static str; 9] {
        for to in [
            "10.255.0.1",
            "10.255.0.2",
            "10.254.0.1",
            "10.254.0.2",
            "10.253.0.2",
            "10.3.0.1",
        ] {
            wait_for_probe(self.one.namespace(), ip(to), Reached);
        }
        wait_for_probe(self.near.namespace(), ip("10.2.0.9"), Reached);
        wait_for_probe(self.far.namespace(), ip("10.2.0.5"), Reached);
        wait_for_probe(self.container.namespace(), ip("10.1.0.9"), Reached);
        wait_for_probe(self.same_network.namespace(), ip("10.1.0.5"), Reached);
        [
            "10.2.0.5",
            "10.2.0.9",
            "10.255.0.1",
            "10.255.0.2",
            "10.254.0.1",
            "10.254.0.2",
            "10.253.0.1",
            "10.253.0.2",
            "10.3.0.1",
        ]
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn routes_of_a_container_do_not_bypass_isolation() {
    let scene = IsolationScenario::new().await;
    let inside = &scene.container;
    let link = link_name("10.1.0.5");
    let forbidden = scene.forbidden_addresses();
    let start = Instant::now();
    for to in &forbidden[..5] {
        assert_rejected(inside.namespace(), to, "first probes");
    }
    // The kernel's rate limit would delay each of them by a second.
    assert!(
        start.elapsed() < Duration::from_secs(4),
        "{:?}",
        start.elapsed()
    );
    for to in forbidden {
        assert_rejected(inside.namespace(), to, "with the original routes");
        let extra_route = Route::new(ip(to).into()).link(&link);
        inside.net.set_route(&extra_route).await.unwrap();
        assert_rejected(inside.namespace(), to, "with an additional route");
    }
    assert_eq!(probe(inside.namespace(), ip("10.1.0.9")), Reached);
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn host_bridge_does_not_bypass_isolation() {
    let scene = IsolationScenario::new().await;
    let (one, inside) = (&scene.one, &scene.container);
    add_bridge(one).await;
    connect_to_bridge(one, inside, 3).await;
    let outside = TestContainer::new("outside").await;
    connect_to_bridge(one, &outside, 2).await;
    let host = "10.255.0.1";
    let mut forbidden = scene.forbidden_addresses().to_vec();
    forbidden.extend(["10.1.0.5", "10.1.0.9"]);
    for to in forbidden {
        let assert_blocked = if to == host {
            assert_unreachable
        } else {
            assert_rejected
        };
        assert_blocked(outside.namespace(), to, "from the bridge");
    }
    for to in scene.forbidden_addresses() {
        let extra_route = Route::new(ip(to).into()).via(BRIDGE_ADDRESS).link("eth0");
        inside.net.set_route(&extra_route).await.unwrap();
        let assert_blocked = if to == host {
            assert_unreachable
        } else {
            assert_rejected
        };
        assert_blocked(inside.namespace(), to, "over the bridge");
        assert_ne!(
            probe_from(inside.namespace(), ip("10.1.0.5"), ip(to)),
            Reached,
            "{to}, over the bridge with the overlay's source address"
        );
    }
}

/// Each receiver gets packets with forged sources first, and then a valid one. It must receive the valid one only.
#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn drops_packets_with_forged_source_addresses() {
    let scene = IsolationScenario::new().await;
    scene.forbidden_addresses();
    let inside = &scene.container;
    let link = link_name("10.1.0.5");
    let listen = |namespace: &Namespace, at: &str| {
        let socket = namespace
            .run(|| UdpSocket::bind((ip(at), 7777)))
            .unwrap()
            .unwrap();
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        socket
    };
    let send = |from: &Namespace, source: &str, to: &str, text: &[u8]| {
        let socket = from
            .run(|| UdpSocket::bind((ip(source), 0)))
            .unwrap()
            .unwrap();
        // Packets that the sender's own host rejects are as good as dropped.
        let _ = socket.send_to(text, (ip(to), 7777));
    };
    let (near, far) = (scene.near.namespace(), scene.far.namespace());
    let (one, two) = (scene.one.namespace(), scene.two.namespace());
    // The receiver and its address, and a valid sender and its address.
    let receivers = [
        (near, "10.2.0.5", far, "10.2.0.9"),
        (far, "10.2.0.9", near, "10.2.0.5"),
        (one, "10.255.0.1", two, "10.255.0.2"),
        (two, "10.255.0.2", one, "10.255.0.1"),
    ]
    .map(|(receiver, to, from, source)| (listen(receiver, to), to, from, source));
    for source in [
        "10.2.0.77",
        "10.2.0.9",
        "10.3.0.1",
        "10.255.0.2",
        "10.254.0.2",
        "10.253.0.1",
        "10.241.0.1",
        "169.254.1.1",
    ] {
        inside
            .net
            .add_address(&link, ip(source).into())
            .await
            .unwrap();
        for (_, to, ..) in &receivers {
            let extra_route = Route::new(ip(to).into()).link(&link);
            inside.net.set_route(&extra_route).await.unwrap();
            send(inside.namespace(), source, to, b"false");
        }
    }
    for (socket, to, from, source) in &receivers {
        send(from, source, to, b"true");
        let mut text = [0; 8];
        let (length, sender) = socket.recv_from(&mut text).unwrap();
        assert_eq!(
            (&text[..length], sender.ip()),
            (&b"true"[..], ip(source).into()),
            "{to}"
        );
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn container_in_two_networks_does_not_connect_them() {
    let mut scene = IsolationScenario::new().await;
    let both = TestContainer::new("both").await;
    scene.one.attach(&both, "10.1.0.7/16").await;
    scene.one.attach(&both, "10.2.0.7/16").await;
    connect(&scene.one, &scene.two).await;
    scene.forbidden_addresses();
    both.namespace()
        .set_sysctl("net.ipv4.ip_forward", "1")
        .unwrap();
    for to in ["10.1.0.5", "10.1.0.9", "10.2.0.5", "10.2.0.9"] {
        wait_for_probe(both.namespace(), ip(to), Reached);
    }
    for (from, to) in [
        (&scene.near, "10.2.0.7"),
        (&scene.far, "10.2.0.7"),
        (&scene.same_network, "10.1.0.7"),
        (&scene.container, "10.1.0.7"),
    ] {
        wait_for_probe(from.namespace(), ip(to), Reached);
    }
    assert_rejected(
        scene.container.namespace(),
        "10.2.0.7",
        "from the other network",
    );
    assert_rejected(scene.near.namespace(), "10.1.0.7", "from the other network");
    // Forwarding by the container does not help.
    let forwarding_route = Route::new(ip("10.2.0.5").into())
        .via(ip("10.1.0.7"))
        .link(link_name("10.1.0.5"))
        .onlink();
    scene
        .container
        .net
        .set_route(&forwarding_route)
        .await
        .unwrap();
    assert_rejected(
        scene.container.namespace(),
        "10.2.0.5",
        "through a container in both networks",
    );
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn containers_do_not_reach_other_host_addresses() {
    let scene = IsolationScenario::new().await;
    add_bridge(&scene.one).await;
    scene.forbidden_addresses();
    for (from, link) in [
        (&scene.container, link_name("10.1.0.5")),
        (&scene.flat, link_name("10.3.0.1")),
    ] {
        for to in ["192.168.9.1", "192.168.9.2", "172.17.0.1"] {
            assert_rejected(from.namespace(), to, "with the original routes");
            let extra_route = Route::new(ip(to).into())
                .via(ip("169.254.1.1"))
                .link(&link)
                .onlink();
            from.net.set_route(&extra_route).await.unwrap();
            assert_rejected(from.namespace(), to, "with an additional route");
        }
        assert_eq!(probe(from.namespace(), ip("169.254.1.1")), Reached);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn router_has_no_ipv6() {
    let scene = IsolationScenario::new().await;
    let router = scene.one.overlay.router_namespace().await.unwrap();
    let inside = router.netlink().unwrap();
    let addresses = inside.addresses().await.unwrap();
    let v6: Vec<_> = addresses
        .iter()
        .filter(|address| address.address.addr().is_ipv6())
        .collect();
    assert!(v6.is_empty(), "{v6:?}");
    for link in ["all", "host0", "wg0", &link_name("10.1.0.5")] {
        let setting = format!("net.ipv6.conf.{link}.disable_ipv6");
        assert_eq!(router.sysctl(&setting).unwrap(), "1", "{link}");
    }
}

/// Whether the kernel routes packets of this user to `ADDRESS/PORT` into the overlay.
fn is_routed_to_overlay(from: &Namespace, user: u32, to: &str) -> bool {
    let (address, port) = to.split_once('/').unwrap();
    let arguments = format!("route get {address} uid {user} ipproto tcp dport {port}");
    let route = from.run(|| Command::new("ip").args(arguments.split(' ')).output());
    let output = route.unwrap().unwrap();
    let route = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        route.contains(address) || route.contains("Permission denied"),
        "{arguments}: {route:?}"
    );
    !route.starts_with("local") && route.contains("dev arpanet0")
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn only_root_reaches_docker_and_consul_apis() {
    let scene = IsolationScenario::new().await;
    scene.forbidden_addresses();
    let root_only = [
        "10.254.0.1/2375",
        "10.254.0.2/2375",
        "10.254.7.7/2375",
        "10.253.0.1/8500",
        "10.253.0.2/8500",
        "10.253.0.2/8300",
    ];
    for user in [1, 1000, 65534] {
        for to in root_only {
            assert!(
                !is_routed_to_overlay(scene.one.namespace(), user, to),
                "{user} to {to}"
            );
        }
        for to in ["10.253.0.1/53", "10.253.0.2/53", "10.255.0.2/2375"] {
            assert!(
                is_routed_to_overlay(scene.one.namespace(), user, to),
                "{user} to {to}"
            );
        }
    }
    for to in root_only {
        assert!(
            is_routed_to_overlay(scene.one.namespace(), 0, to),
            "root to {to}"
        );
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn host_keeps_its_lan_inside_10_8() {
    let [one, two] = OverlayHost::on_switch().await.unwrap();
    let lan = new_network().await;
    let end = |net, address: &str| (net, "lan0", address.parse().unwrap());
    link_pair([end(&lan, "10.128.0.9/20"), end(&one.net, "10.128.0.2/20")]).await;
    let settings = [
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.icmp_ratemask", "0"),
    ];
    one.namespace().set_sysctls(&settings).unwrap();
    one.overlay.preflight(one.node).await.unwrap();
    connect(&one, &two).await;
    assert_eq!(probe(one.namespace(), ip("10.128.0.9")), Reached);
    assert_eq!(probe(lan.namespace(), ip("10.128.0.2")), Reached);
    assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
    let overlay_route = Route::new("10.0.0.0/8".parse().unwrap())
        .via(ip("10.128.0.2"))
        .link("lan0");
    lan.set_route(&overlay_route).await.unwrap();
    for to in [
        "10.255.0.2",
        "10.254.0.1",
        "10.254.0.2",
        "10.253.0.1",
        "10.241.0.2",
    ] {
        assert_rejected(lan.namespace(), to, "from the LAN");
    }
    assert_unreachable(lan.namespace(), "10.255.0.1", "from the LAN");
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn works_with_strict_and_loose_reverse_path_filters() {
    for filter in ["1", "2"] {
        let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
        for host in [&one, &two] {
            set_rp_filter(host.namespace(), &["all", "default", "eth0"], filter);
        }
        one.launch().await;
        two.launch().await;
        let (a, b) = (TestContainer::new("a").await, TestContainer::new("b").await);
        for container in [&a, &b] {
            set_rp_filter(container.namespace(), &["all", "default"], filter);
        }
        one.attach(&a, "10.1.0.5/16").await;
        two.attach(&b, "10.1.0.9/16").await;
        one.attach(&a, "10.2.0.5/16").await;
        two.attach(&b, "10.2.0.9/16").await;
        two.enable_address(SystemSubnet::Docker).await;
        connect(&one, &two).await;
        for (from, to) in [
            (one.namespace(), "10.255.0.2"),
            (two.namespace(), "10.255.0.1"),
            (one.namespace(), "10.254.0.2"),
            (a.namespace(), "10.1.0.9"),
            (a.namespace(), "10.2.0.9"),
            (b.namespace(), "10.1.0.5"),
            (b.namespace(), "10.2.0.5"),
            (a.namespace(), "169.254.1.1"),
        ] {
            wait_for_probe(from, ip(to), Reached);
        }
        assert_rejected(a.namespace(), "10.255.0.1", "with reverse path filter");
        assert_rejected(a.namespace(), "10.254.0.2", "with reverse path filter");
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}
