//! Lets a program that binds its container's own address use the ports that Docker publishes.
//!
//! In a bridge network, one address serves other containers and the published ports. In a cluster network, Docker delivers those
//! ports to a second address, in `docker_gwbridge`. A program such as coturn binds the first address, and would lose all such packets.
//!
//! A table in the container's network namespace redirects a new connection if a socket is bound to exactly the first address.
//! Sockets at 0.0.0.0 are not affected. The table outlives the agent, and ends with that namespace.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;

use arpanet_core::blocking::run_blocking;
use arpanet_core::overlay::NetNamespace;
use arpanet_core::runtime::Container;
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, Result, Runtime};
use arpanet_docker::driver::GATEWAY_BRIDGE;
use arpanet_netlink::nftables::Statement::{
    Accept, Assign, ConnectionMark, Dnat, Equals, Masquerade, SetConnectionMark, SetPacketMark,
    Source,
};
use arpanet_netlink::nftables::{Field, Hook, Statement, Table, Value};
use arpanet_netlink::{Namespace, Rule, RuleAction, TABLE_MAIN};

const TABLE_NAME: &str = "arpanet2-gateway";
/// The mark of the connections and packets that take the main routes, although they have a cluster address.
const MARK: u32 = 0xA5;
/// Before the rule by which ingress sends the packets of a cluster address to the router.
const RULE_PRIORITY: u32 = 31_990;
/// Standard priorities of nft(8).
const MANGLE: i32 = -150;
const DSTNAT: i32 = -100;
const SRCNAT: i32 = 100;
/// The direction of packets in connections that the container has opened.
const ORIGINAL: u8 = 0;
const LINK_NAME_BYTES: usize = 16;
/// The value of `rp_filter` that accepts a packet although its reply would take another link without the mark.
const LOOSE: &str = "2";

/// Configures each running container whose engine publishes ports, until the runtime ends the watch.
pub(super) async fn follow_containers(runtime: Arc<dyn Runtime>) {
    let mut watch = match runtime.watch().await {
        Ok(watch) => watch,
        Err(error) => return tracing::warn!(%error, "cannot follow the published ports"),
    };
    let mut configured = HashMap::new();
    while let Some(change) = watch.next().await {
        let containers: Vec<Container> = match change {
            Change::Snapshot(all) => {
                configured.clear();
                all.into_values().collect()
            }
            Change::Upsert(_, container) => vec![container],
            Change::Removed(name) => {
                configured.remove(&name);
                continue;
            }
            _ => continue,
        };
        for container in containers.iter().filter(|own| !own.spec.ports.is_empty()) {
            let addresses = Cluster::container_addresses(container);
            let ips = Vec::from_iter(addresses.iter().map(|addr| addr.ip()));
            let state = (container.namespace.clone(), ips.clone());
            let earlier = configured.insert(container.name.clone(), state.clone());
            if earlier != Some(state)
                && !ips.is_empty()
                && let Some(NetNamespace::Path(path)) = &container.namespace
                && let Err(error) = configure(path, ips).await
            {
                tracing::warn!(container = %container.name, %error, "its published ports reach only programs that listen at 0.0.0.0");
            }
        }
    }
}

/// Does nothing if the container has ended, or is not in `docker_gwbridge`.
async fn configure(path: &Path, ips: Vec<Ipv4Addr>) -> Result<()> {
    let Ok(namespace) = Namespace::open(path) else {
        return Ok(());
    };
    let mut bridge = Namespace::current()?.netlink()?.addresses().await?;
    bridge.retain(|own| own.link == GATEWAY_BRIDGE);
    let is_in_bridge =
        |ip: IpAddr| ip.is_ipv4() && bridge.iter().any(|own| own.address.contains(&ip));
    let net = namespace.netlink()?;
    let mut addresses = net.addresses().await?.into_iter();
    let Some(gateway) = addresses.find(|own| is_in_bridge(own.address.addr())) else {
        return Ok(());
    };
    let rule = Rule::new(RULE_PRIORITY, RuleAction::Lookup(TABLE_MAIN));
    net.add_rules(&[rule.fwmark(MARK)]).await?;
    run_blocking(move || {
        namespace.set_sysctl(&format!("net/ipv4/conf/{}/rp_filter", gateway.link), LOOSE)?;
        table(&gateway.link, &ips).update(&namespace)
    })
    .await
}

fn table(gateway_link: &str, ips: &[Ipv4Addr]) -> Table {
    let is_gateway = |field: Field| {
        let mut name = gateway_link.as_bytes().to_vec();
        name.resize(LINK_NAME_BYTES, 0);
        Equals(field.into(), name)
    };
    let restore = || Assign(Field::Destination, Field::OriginalDestination.into());
    let mut received: Vec<Vec<Statement>> = Vec::new();
    let (mut sent, mut leaving) = (Vec::new(), Vec::new());
    for &ip in ips {
        // The kernel looks a socket up by the packet's destination, so the packet has the other address during that test.
        received.push(vec![
            is_gateway(Field::InputLinkName),
            Assign(Field::Destination, Value::Constant(ip.octets().into())),
            Equals(Field::SocketIsWildcard.into(), vec![0]),
            restore(),
            SetConnectionMark(MARK),
            Dnat(SocketAddrV4::new(ip, 0)),
        ]);
        let is_own = Equals(Field::ConnectionDirection.into(), vec![ORIGINAL]);
        sent.push(vec![Source(ip..=ip), is_own, SetPacketMark(MARK)]);
        let is_leaving = is_gateway(Field::OutputLinkName);
        leaving.push(vec![Source(ip..=ip), is_leaving, Masquerade]);
    }
    received.push(vec![is_gateway(Field::InputLinkName), restore(), Accept]);
    sent.push(vec![ConnectionMark(MARK), SetPacketMark(MARK)]);
    Table::new(TABLE_NAME)
        .chain(Hook::NatPrerouting, DSTNAT, received)
        .output_route(MANGLE, sent)
        .chain(Hook::NatPostrouting, SRCNAT, leaving)
}
