//! Counts the router's tracked connections of ingress, and deletes those whose instance has left.

use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::blocking::run_blocking;
use arpanet_core::ingress::{IngressPlan, PortTargets, PublicPort};
use arpanet_netlink::nftables::Table;
use arpanet_netlink::{Namespace, TrackedConnection, TransportProtocol};

use super::INGRESS_ADDRESS;
use super::keys::{self, TABLE_NAME, port_key};
use super::router_policy::CONNECTIONS;

/// Reads how many connections each port has accepted since the router's table was created.
pub(super) async fn counts(router: &Namespace) -> Result<impl Fn(PublicPort) -> u64 + use<>> {
    let router = router.clone();
    let counters = run_blocking(move || Table::new(TABLE_NAME).counters(&router, CONNECTIONS));
    let counters = counters.await?;
    Ok(move |port| counters.get(&port_key(port)).copied().unwrap_or(0))
}

/// Deletes the connections that must choose another instance. `earlier` is the plan of the last successful call.
pub(super) async fn delete_stale(
    router: &Namespace,
    earlier: Option<&IngressPlan>,
    plan: &Arc<IngressPlan>,
) -> Result<()> {
    if let Some(earlier) = earlier {
        let ports = ports_that_lose_instances(earlier, plan);
        if ports.is_empty() || !needs_search(&ports, counts(router).await?) {
            return Ok(());
        }
    }
    let (router, plan) = (router.clone(), Arc::clone(plan));
    run_blocking(move || router.delete_connections(|connection| must_move(&plan, connection))).await
}

fn ports_that_lose_instances(earlier: &IngressPlan, plan: &IngressPlan) -> Vec<PublicPort> {
    let no_targets = PortTargets::default();
    let ports = earlier.ports.iter().filter(|(port, old)| {
        let new = plan.ports.get(port).unwrap_or(&no_targets);
        match port.is_udp() {
            true => !old.live.is_subset(&new.live),
            false => old.targets.keys().any(|it| !new.targets.contains_key(it)),
        }
    });
    ports.map(|(port, _)| *port).collect()
}

/// A search reads all connections of the host, which takes milliseconds. It is skipped for TCP ports that no client has used on this node.
///
/// UDP ports are always searched: the counts restart with a new table, and a flow can be older than that.
fn needs_search(ports: &[PublicPort], count: impl Fn(PublicPort) -> u64) -> bool {
    ports.iter().any(|port| port.is_udp() || count(*port) > 0)
}

/// Whether the next packet of a connection must choose another instance: that of a UDP flow, or a repeated SYN.
fn must_move(plan: &IngressPlan, connection: &TrackedConnection) -> bool {
    let port = keys::port(connection.protocol, connection.destination.port());
    let (all, server) = (plan.ports.get(&port), &connection.server);
    *connection.destination.ip() == INGRESS_ADDRESS
        && match connection.protocol {
            TransportProtocol::Udp => !all.is_some_and(|all| all.live.contains(server)),
            _ => !connection.has_reply && !all.is_some_and(|all| all.targets.contains_key(server)),
        }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use arpanet_core::NodeAddr;

    use super::*;

    fn plan(port: PublicPort, is_target: bool, is_live: bool) -> IngressPlan {
        let instance: SocketAddrV4 = "10.1.0.2:80".parse().unwrap();
        let target = (instance, NodeAddr::new(0, 2).unwrap());
        let targets = PortTargets::new(
            is_target.then_some(target).into_iter().collect(),
            is_live.then_some(instance).into_iter().collect(),
        );
        let mut plan = IngressPlan::default();
        plan.ports.insert(port, targets);
        plan
    }

    fn searches(earlier: &IngressPlan, plan: &IngressPlan, count: u64) -> bool {
        needs_search(&ports_that_lose_instances(earlier, plan), |_| count)
    }

    #[test]
    fn searches_for_syns_when_a_used_port_loses_a_target() {
        let port = PublicPort::tcp(80);
        let (serving, retired) = (plan(port, true, true), plan(port, false, true));
        assert!(searches(&serving, &retired, 1));
        assert!(searches(&serving, &IngressPlan::default(), 1));
        assert!(!searches(&serving, &retired, 0));
        assert!(!searches(&retired, &serving, 1));
        assert!(!searches(&retired, &plan(port, false, false), 1));
    }

    #[test]
    fn searches_for_flows_when_an_instance_ends_whatever_the_count() {
        let port = PublicPort::udp(53);
        let (serving, retired) = (plan(port, true, true), plan(port, false, true));
        assert!(searches(&retired, &plan(port, false, false), 0));
        assert!(searches(&serving, &IngressPlan::default(), 0));
        assert!(!searches(&serving, &retired, 1));
    }
}
