//! Packets fit the MTU of the underlay and are never fragmented.

use std::fs;

use arpanet_netlink::Namespace;
use arpanet_router::testing::{TestContainer, assert_transfers, ip, set_rp_filter, tcp_connection};
use arpanet_wireguard::tunnel::tunnel_mtu;

use crate::overlay::hosts::{OverlayHost, connect, connect_containers};

fn assert_transfers_both_ways(from: &Namespace, to: &Namespace, at: &str) {
    let (mut client, mut server) = tcp_connection(from, to, ip(at));
    assert_transfers(&mut client, &mut server);
    assert_transfers(&mut server, &mut client);
}

/// Returns an IP counter of the kernel.
fn ip_counter(namespace: &Namespace, name: &str) -> u64 {
    let text = namespace.run(|| fs::read_to_string("/proc/thread-self/net/snmp"));
    let text = text.unwrap().unwrap();
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("Ip: "));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let position = names.split(' ').position(|other| other == name).unwrap();
    values.split(' ').nth(position).unwrap().parse().unwrap()
}

fn assert_no_fragments(hosts: &[&OverlayHost]) {
    for host in hosts {
        for name in ["FragCreates", "FragFails", "ReasmReqds"] {
            assert_eq!(
                ip_counter(host.namespace(), name),
                0,
                "{name} on {}",
                host.node
            );
        }
    }
}

async fn link_mtus(host: &OverlayHost, container: &TestContainer, addr: &str) -> [u32; 4] {
    let router = host.overlay.router_namespace().await.unwrap();
    let router = router.netlink().unwrap();
    let link = format!("ap{:08x}", u32::from(ip(addr)));
    [
        host.net.require_link("arpanet0").await.unwrap().mtu,
        router.require_link("wg0").await.unwrap().mtu,
        router.require_link(&link).await.unwrap().mtu,
        container.net.require_link(&link).await.unwrap().mtu,
    ]
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn transfers_without_fragments_over_any_underlay_mtu() {
    for underlay in [1500_u16, 1460, 1450] {
        // A strict reverse path filter could drop the ICMP errors about packets that are too large.
        for filter in ["0", "1"] {
            let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
            one.set_underlay_mtu(underlay.into()).await;
            two.set_underlay_mtu(underlay.into()).await;
            for host in [&one, &two] {
                set_rp_filter(host.namespace(), &["all", "default", "eth0"], filter);
            }
            let [a, b] = connect_containers(&mut one, &mut two).await;
            assert_eq!(
                link_mtus(&one, &a, "10.1.0.5").await,
                [u32::from(tunnel_mtu(underlay)); 4]
            );
            assert_transfers_both_ways(a.namespace(), b.namespace(), "10.1.0.9");
            assert_transfers_both_ways(one.namespace(), two.namespace(), "10.255.0.2");
            assert_no_fragments(&[&one, &two]);
        }
    }
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn updates_the_mtu_of_attached_containers() {
    let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
    let [a, b] = connect_containers(&mut one, &mut two).await;
    let (mut client, mut server) = tcp_connection(a.namespace(), b.namespace(), ip("10.1.0.9"));
    let (mut near, mut far) = tcp_connection(one.namespace(), two.namespace(), ip("10.255.0.2"));
    assert_transfers(&mut client, &mut server);
    for (underlay, is_restarted) in [(1400_u16, false), (1300, true), (1500, false), (1350, true)] {
        one.set_underlay_mtu(underlay.into()).await;
        two.set_underlay_mtu(underlay.into()).await;
        if is_restarted {
            one.crash_and_restart().await;
            two.crash_and_restart().await;
        }
        connect(&one, &two).await;
        let mtu = u32::from(tunnel_mtu(underlay));
        assert_eq!(
            link_mtus(&one, &a, "10.1.0.5").await,
            [mtu; 4],
            "over {underlay}"
        );
        assert_eq!(
            link_mtus(&two, &b, "10.1.0.9").await,
            [mtu; 4],
            "over {underlay}"
        );
        assert_transfers(&mut client, &mut server);
        assert_transfers(&mut server, &mut client);
        assert_transfers(&mut near, &mut far);
        assert_no_fragments(&[&one, &two]);
    }
    one.set_underlay_mtu(1500).await;
    two.set_underlay_mtu(1500).await;
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}
