//! Tests with a router on a host that is a new network namespace.

use std::net::SocketAddrV4;

use arpanet_core::NodeAddr;
use arpanet_core::ingress::PortTargets;
use arpanet_netlink::{Namespace, UndoLog};
use tempfile::TempDir;

use super::*;
use crate::{RouterConfig, Uplink};

const UPLINK: &str = "uplink0";

/// The files of a router, with the mount of its namespace.
struct RouterFiles(TempDir);

impl Drop for RouterFiles {
    fn drop(&mut self) {
        let _ = Namespace::unpin(self.0.path().join("router"));
    }
}

async fn launch(host: &Namespace, files: &RouterFiles) -> Router {
    let (net, path) = (host.netlink().unwrap(), files.0.path());
    let config = RouterConfig::new(path.join("undo-log")).pin(path.join("router"));
    let undo_log = Arc::new(UndoLog::open(&config.undo_log, net.clone()).unwrap());
    let (uplink, node) = (Uplink::tunnel(UPLINK), NodeAddr::new(0, 1).unwrap());
    let router = Router::launch(&config, uplink, net, undo_log, node, 1420);
    let router = router.await.unwrap();
    router.router_net.add_bridge(UPLINK).await.unwrap();
    router.router_net.set_link_up(UPLINK, true).await.unwrap();
    router
}

fn plan(port: u16) -> IngressPlan {
    let instance: SocketAddrV4 = "10.1.0.2:80".parse().unwrap();
    let node = NodeAddr::new(0, 2).unwrap();
    let targets = PortTargets::new([(instance, node)].into(), [instance].into());
    let mut plan = IngressPlan::default();
    plan.addresses.push(ipnet::Ipv4Net::default());
    plan.ports.insert(PublicPort::tcp(port), targets);
    plan
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn builds_tables_only_for_new_inputs_and_restores_removed_ones() {
    let host = Namespace::create().unwrap();
    let files = RouterFiles(tempfile::tempdir().unwrap());
    let router = launch(&host, &files).await;
    let tables = async || {
        let ingress = router.ingress.lock().await;
        [&ingress.table, &ingress.host.table].map(|table| table.clone().unwrap())
    };
    router.set_ingress(&plan(8080)).await.unwrap();
    let mut previous = tables().await;
    // Returns whether the table of the router and that of the host were built since the last call.
    let mut refresh = async |verify| {
        router.refresh_ingress(verify).await;
        let previous = std::mem::replace(&mut previous, tables().await);
        let current = tables().await;
        [0, 1].map(|index| !Arc::ptr_eq(&previous[index], &current[index]))
    };
    assert_eq!(refresh(false).await, [false, false]);
    router.set_ingress(&plan(8080)).await.unwrap();
    assert_eq!(refresh(true).await, [false, false]);

    let [_, on_host] = tables().await;
    on_host.delete(&host).unwrap();
    assert_eq!(refresh(true).await, [false, false]);
    assert!(on_host.is_installed(&host).unwrap());

    router.set_ingress(&plan(8081)).await.unwrap();
    assert_eq!(refresh(false).await, [true, true]);
    router.state.lock().await.mtu = 1400;
    assert_eq!(refresh(false).await, [true, false]);
    let peer = NodeAddr::new(0, 2).unwrap();
    router.state.lock().await.path_mtus.insert(peer, 1300);
    assert_eq!(refresh(false).await, [true, false]);

    router.host_net.add_bridge("docker0").await.unwrap();
    router.repair().await.unwrap();
    assert_eq!(refresh(true).await, [false, true]);
    router.host_net.set_link_up("lo", true).await.unwrap();
    for address in ["127.0.0.1:8081", "0.0.0.0:8081"] {
        let listener = host.run(|| std::net::TcpListener::bind(address));
        let listener = listener.unwrap().unwrap();
        assert_eq!(refresh(false).await, [false, true], "{address}");
        drop(listener);
        assert_eq!(refresh(false).await, [false, true], "{address}");
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn a_change_of_targets_leaves_the_host_alone() {
    let host = Namespace::create().unwrap();
    let files = RouterFiles(tempfile::tempdir().unwrap());
    let router = launch(&host, &files).await;
    host.set_sysctl("net.ipv4.ip_forward", "1").unwrap();
    let apply = async |plan: IngressPlan| {
        router.set_ingress(&plan).await.unwrap();
        let ingress = router.ingress.lock().await;
        let in_router = ingress.table.as_ref().unwrap();
        assert!(in_router.is_installed(router.namespace()).unwrap());
        ingress.host.table.clone().unwrap()
    };
    let on_host = apply(plan(8080)).await;
    let mut without_targets = plan(8080);
    without_targets.ports = [(PublicPort::tcp(8080), PortTargets::default())].into();
    assert!(Arc::ptr_eq(&apply(without_targets).await, &on_host));
    assert_ne!(apply(plan(8081)).await, on_host);
}
