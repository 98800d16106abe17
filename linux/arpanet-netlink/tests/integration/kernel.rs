//! Tests links, addresses, routes, rules and kernel parameters in new network namespaces.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_netlink::{
    ChangeMonitor, MacAddr, Namespace, Netlink, Route, Rule, RuleAction, TABLE_LOCAL, VethEnd,
    container_bridges, is_docker_veth,
};
use ipnet::Ipv4Net;

const TTL: &str = "net.ipv4.ip_default_ttl";

fn net(text: &str) -> Ipv4Net {
    text.parse().unwrap()
}

/// Creates two namespaces with a NOARP veth pair: `a` with 10.7.0.1 and `b` with 10.7.0.2.
async fn veth_pair() -> (Netlink, Netlink) {
    let (left, right) = (Namespace::create().unwrap(), Namespace::create().unwrap());
    let (left, right) = (left.netlink().unwrap(), right.netlink().unwrap());
    let mac = MacAddr::new([2, 0, 0, 0, 0, 1]);
    let end = |name: &str, at: &Netlink| {
        VethEnd::new(name, at.namespace())
            .mac(mac)
            .mtu(1420)
            .no_arp()
    };
    left.add_veth(&end("a", &left), &end("b", &right))
        .await
        .unwrap();
    for (side, link, address) in [(&left, "a", "10.7.0.1/24"), (&right, "b", "10.7.0.2/24")] {
        side.add_address(link, net(address)).await.unwrap();
        side.set_link_up(link, true).await.unwrap();
        side.set_link_up("lo", true).await.unwrap();
    }
    left.wait_for_carrier("a", Duration::from_secs(5))
        .await
        .unwrap();
    right
        .wait_for_carrier("b", Duration::from_secs(5))
        .await
        .unwrap();
    (left, right)
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn carries_packets_over_a_noarp_veth_pair() {
    let (left, right) = veth_pair().await;
    let link = left.require_link("a").await.unwrap();
    assert_eq!((link.mtu, link.up, link.arp), (1420, true, false));
    assert_eq!(
        link.peer,
        Some(right.require_link("b").await.unwrap().index)
    );
    let bind = |net: &Netlink, at| net.namespace().run(|| UdpSocket::bind(at)).unwrap();
    let server = bind(&right, "10.7.0.2:0").unwrap();
    let client = bind(&left, "10.7.0.1:0").unwrap();
    server
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    client
        .send_to(b"hello", server.local_addr().unwrap())
        .unwrap();
    let mut buffer = [0; 16];
    let (length, from) = server.recv_from(&mut buffer).unwrap();
    assert_eq!(
        (&buffer[..length], from),
        (&b"hello"[..], client.local_addr().unwrap())
    );
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn changes_renames_moves_and_removes_links() {
    let (left, right) = veth_pair().await;
    left.set_mtu("a", 1300).await.unwrap();
    left.set_alias("a", "10.7.0.1/24").await.unwrap();
    let link = left.require_link("a").await.unwrap();
    assert_eq!(
        (link.mtu, link.alias.as_deref()),
        (1300, Some("10.7.0.1/24"))
    );
    left.set_link_up("a", false).await.unwrap();
    let waited = right.wait_for_carrier("b", Duration::from_millis(20)).await;
    assert_eq!(waited.unwrap_err().kind(), ErrorKind::Timeout);
    left.rename_link("a", "c").await.unwrap();
    assert_eq!(left.link("a").await.unwrap(), None);
    left.move_link("c", right.namespace()).await.unwrap();
    assert!(!right.require_link("c").await.unwrap().up);
    assert_eq!(
        left.require_link("c").await.unwrap_err().kind(),
        ErrorKind::NotFound
    );
    right.delete_link("c").await.unwrap();
    assert_eq!(
        right.link("b").await.unwrap(),
        None,
        "the other end must be deleted too"
    );
    right.delete_link("c").await.unwrap();
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn adding_and_removing_addresses_is_idempotent() {
    let (left, _right) = veth_pair().await;
    let addresses = async || {
        let all = left.addresses().await.unwrap();
        let on_link = all
            .into_iter()
            .filter(|address| address.link == "a" && address.address.addr().is_ipv4());
        on_link
            .map(|address| address.address.to_string())
            .collect::<Vec<_>>()
    };
    for _ in 0..2 {
        left.add_address("a", net("10.9.0.1/32")).await.unwrap();
        assert_eq!(addresses().await, ["10.7.0.1/24", "10.9.0.1/32"]);
    }
    for _ in 0..2 {
        left.delete_address("a", net("10.9.0.1/32")).await.unwrap();
        assert_eq!(addresses().await, ["10.7.0.1/24"]);
    }
    left.delete_address("nothing", net("10.9.0.1/32"))
        .await
        .unwrap();
    assert_eq!(
        left.add_address("nothing", net("10.9.0.1/32"))
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::NotFound
    );
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn reads_routes_as_they_were_written() {
    let (left, _right) = veth_pair().await;
    let routes = [
        Route::new(net("10.8.0.0/24"))
            .link("a")
            .source(Ipv4Addr::new(10, 7, 0, 1))
            .mtu(1200),
        Route::new(net("10.8.1.0/24"))
            .link("a")
            .via(Ipv4Addr::new(10, 7, 0, 2))
            .metric(7),
        Route::new(net("0.0.0.0/0"))
            .link("a")
            .via(Ipv4Addr::new(169, 254, 1, 1))
            .onlink()
            .table(1010),
        Route::prohibit(net("10.253.0.0/16")).table(1010),
    ];
    for _ in 0..2 {
        left.set_routes(&routes).await.unwrap();
        let all = left.routes().await.unwrap();
        for route in &routes {
            assert_eq!(
                all.iter().filter(|other| *other == route).count(),
                1,
                "{route} in {all:#?}"
            );
        }
    }
    let replaced = routes[0].clone().mtu(1100);
    left.set_route(&replaced).await.unwrap();
    let all = left.routes().await.unwrap();
    assert!(all.contains(&replaced) && !all.contains(&routes[0]));
    left.delete_route(&replaced).await.unwrap();
    for _ in 0..2 {
        left.delete_routes(&routes).await.unwrap();
    }
    assert!(
        left.routes()
            .await
            .unwrap()
            .iter()
            .all(|route| route.table != 1010 && !route.to_string().contains("10.8."))
    );
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn reads_rules_as_they_were_written() {
    let namespace = Namespace::create().unwrap();
    let netlink = namespace.netlink().unwrap();
    let before = netlink.rules().await.unwrap();
    let rules = [
        Rule::new(100, RuleAction::Lookup(TABLE_LOCAL))
            .iif("lo")
            .to(net("10.255.0.1/32")),
        Rule::new(101, RuleAction::Prohibit)
            .iif("lo")
            .uids(1, 4_294_967_294)
            .to(net("10.254.0.0/16")),
        Rule::new(102, RuleAction::Lookup(254))
            .iif("lo")
            .suppress_prefixlength(0),
        Rule::new(102, RuleAction::Unreachable)
            .iif("lo")
            .fwmark(0xA2),
        Rule::new(102, RuleAction::Lookup(254))
            .iif("lo")
            .ip_protocol(17)
            .source_port(51820),
        Rule::new(102, RuleAction::Lookup(254))
            .iif("lo")
            .ip_protocol(6)
            .destination_port(53),
        Rule::new(103, RuleAction::Lookup(1010)).from(net("10.0.0.0/8")),
        Rule::new(103, RuleAction::Lookup(1010)),
    ];
    let [.., narrow, wide] = &rules;
    for _ in 0..2 {
        for rule in &rules {
            netlink.add_rule(rule).await.unwrap();
        }
        let all = netlink.rules().await.unwrap();
        assert_eq!(
            all[1..=rules.len()],
            rules,
            "rules must be in order and unique"
        );
    }
    // Of two rules with the same priority, the kernel alone would delete the first that matches.
    netlink.delete_rule(wide).await.unwrap();
    let all = netlink.rules().await.unwrap();
    assert!(all.contains(narrow) && !all.contains(wide));
    for _ in 0..2 {
        for rule in &rules {
            netlink.delete_rule(rule).await.unwrap();
        }
        assert_eq!(netlink.rules().await.unwrap(), before);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn a_deletion_does_not_restore_a_rule_that_another_program_deletes_meanwhile() {
    let namespace = Namespace::create().unwrap();
    let [netlink, other_program] = [(); 2].map(|()| namespace.netlink().unwrap());
    let rule = |priority, table| Rule::new(priority, RuleAction::Lookup(table));
    netlink.add_rule(&rule(100, 1)).await.unwrap();
    let before = netlink.rules().await.unwrap();
    for priority in [99, 100] {
        let (own, foreign) = (rule(100, 2), rule(priority, 3));
        netlink.add_rule(&own).await.unwrap();
        other_program.add_rule(&foreign).await.unwrap();
        tokio::try_join!(
            netlink.delete_rule(&own),
            other_program.delete_rule(&foreign)
        )
        .unwrap();
        assert_eq!(netlink.rules().await.unwrap(), before);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn sets_sysctls_of_one_namespace_only() {
    let namespace = Namespace::create().unwrap();
    let before = Namespace::current().unwrap().sysctl(TTL).unwrap();
    namespace.set_sysctl(TTL, "77").unwrap();
    assert_eq!(namespace.sysctl(TTL).unwrap(), "77");
    assert_eq!(Namespace::current().unwrap().sysctl(TTL).unwrap(), before);
    assert_eq!(
        namespace.sysctl("net.ipv4.nothing").unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn keeps_a_pinned_namespace_until_it_is_unpinned() {
    let namespace = Namespace::create().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("netns/router");
    struct Unpin<'a>(&'a std::path::Path);
    impl Drop for Unpin<'_> {
        fn drop(&mut self) {
            Namespace::unpin(self.0).unwrap();
        }
    }
    let _guard = Unpin(&path);
    namespace.set_sysctl(TTL, "78").unwrap();
    for _ in 0..2 {
        namespace.pin(&path).unwrap();
    }
    let other = Namespace::create().unwrap();
    assert_eq!(
        other.pin(&path).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    drop(namespace);
    let found = Namespace::open(&path).unwrap();
    assert_eq!(found.sysctl(TTL).unwrap(), "78");
    for _ in 0..2 {
        Namespace::unpin(&path).unwrap();
        assert!(!path.exists());
    }
    let file = directory.path().join("file");
    fs::write(&file, "mine").unwrap();
    assert_eq!(
        other.pin(&file).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    assert_eq!(
        Namespace::open(&file).unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    Namespace::unpin(&file).unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn propagates_a_panic_to_the_caller() {
    let namespace = Namespace::create().unwrap();
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        namespace.run(|| panic!("inside"))
    }));
    assert_eq!(caught.unwrap_err().downcast_ref::<&str>(), Some(&"inside"));
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn lists_links_after_concurrent_and_cancelled_calls() {
    let namespace = Namespace::create().unwrap();
    let net = namespace.netlink().unwrap();
    // More links than the kernel returns in one message.
    for number in 0..100 {
        net.add_bridge(&format!("bridge{number}")).await.unwrap();
    }
    let lists = futures_util::future::join_all((0..4).map(|_| net.links())).await;
    for links in lists {
        assert!(links.unwrap().len() > 100);
    }
    for _ in 0..20 {
        let cancelled = tokio::time::timeout(Duration::ZERO, net.links()).await;
        assert!(cancelled.is_err() || cancelled.is_ok_and(|links| links.is_ok()));
        assert!(net.links().await.unwrap().len() > 100);
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn monitor_reports_changes_and_ignores_reads() {
    let namespace = Namespace::create().unwrap();
    let netlink = namespace.netlink().unwrap();
    let mut monitor = namespace.monitor().unwrap();
    let route = Route::prohibit(net("10.0.0.0/8"));
    let rule = Rule::new(100, RuleAction::Prohibit);
    // Each notification is received before the next change.
    let mut change = async |made: arpanet_core::Result<()>| {
        made.unwrap();
        let changed = tokio::time::timeout(Duration::from_secs(20), monitor.changed());
        changed.await.unwrap().unwrap();
    };
    change(netlink.set_link_up("lo", true).await).await;
    change(netlink.add_address("lo", net("10.1.0.1/32")).await).await;
    change(netlink.set_route(&route).await).await;
    change(netlink.delete_route(&route).await).await;
    change(netlink.add_rule(&rule).await).await;
    change(netlink.delete_rule(&rule).await).await;
    netlink.snapshot().await.unwrap();
    let unexpected = tokio::time::timeout(Duration::from_millis(20), monitor.changed());
    assert!(
        unexpected.await.is_err(),
        "reads must not cause notifications"
    );
}

/// Whether a monitor reports a change within some milliseconds.
async fn reports_within(monitor: &mut ChangeMonitor, milliseconds: u64) -> bool {
    let limit = Duration::from_millis(milliseconds);
    let changed = tokio::time::timeout(limit, monitor.changed()).await;
    changed.map(Result::unwrap).is_ok()
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn a_starting_container_changes_nothing_about_its_bridge() {
    let namespace = Namespace::create().unwrap();
    let netlink = namespace.netlink().unwrap();
    let mut monitor = namespace.monitor().unwrap().ignoring(is_docker_veth);
    // A bridge takes the lowest address of its ports.
    let end = |name: &str| VethEnd::new(name, &namespace).mac(MacAddr::new([2, 0, 0, 0, 0, 1]));
    let add_port = async |name: &str, peer: &str| {
        netlink.add_veth(&end(name), &end(peer)).await.unwrap();
        netlink.set_master(name, Some("docker0")).await.unwrap();
        container_bridges(netlink.links().await.unwrap().iter()).count()
    };
    netlink.add_bridge("docker0").await.unwrap();
    assert_eq!(add_port("veth000000a", "veth000000b").await, 1);
    assert!(reports_within(&mut monitor, 20_000).await);

    assert_eq!(add_port("veth000000c", "veth000000d").await, 1);
    netlink.delete_link("veth000000c").await.unwrap();
    assert!(!reports_within(&mut monitor, 20).await);

    netlink.set_mtu("docker0", 1400).await.unwrap();
    assert!(reports_within(&mut monitor, 20_000).await);
    assert_eq!(add_port("veth-lan", "veth-wan").await, 0);
    assert!(reports_within(&mut monitor, 20_000).await);
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn monitor_ignores_only_the_rules_of_the_selected_tables() {
    let namespace = Namespace::create().unwrap();
    let nft = |command: String| {
        let status = namespace.run(|| Command::new("nft").arg(command).status());
        assert!(status.unwrap().unwrap().success());
    };
    for table in ["raw", "filter"] {
        nft(format!("add table {table}; add chain {table} first"));
    }
    let monitor = namespace.monitor_nftables().unwrap();
    let mut monitor = monitor.ignoring(|table| table == "raw");
    let add_rule = |table| format!("add rule {table} first accept;");
    nft(add_rule("raw"));
    nft("flush table raw".to_owned());
    assert!(!reports_within(&mut monitor, 20).await);
    nft(add_rule("raw") + &add_rule("filter"));
    assert!(reports_within(&mut monitor, 20_000).await);
}
