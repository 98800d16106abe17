//! The addresses of a replica. Its containers take turns with them, and the cluster redirects those that are unused.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::replacement::parse_addresses;
use arpanet_core::{AppAddr, Cluster, NodeAddr, label};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::member::Member;
use super::peer_request;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::Json;
use crate::locks::HeldLocks;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// A replica needs two addresses in a network. It gets more if a restart or another container takes one.
const MAX_ADDRESSES_PER_NETWORK: usize = 8;
/// A start that hangs must not delay the others for longer.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the current addresses of a container, followed by its former ones.
pub(crate) fn claimed(cluster: &Cluster, node: NodeAddr, name: &str) -> Vec<AppAddr> {
    let claims = name.parse().map(|name| cluster.claims_of(node, &name));
    let claims = claims.unwrap_or_default();
    let former = claims.iter().flat_map(|claim| {
        (claim.former_addresses.iter()).filter_map(|ip| claim.net()?.addr(*ip).ok())
    });
    claims.iter().map(|it| it.addr).chain(former).collect()
}

/// Removes repetitions and flat addresses. Of too many, the latest ones at the start and the earliest ones at the end remain.
pub(crate) fn merge(all: impl IntoIterator<Item = AppAddr>) -> Vec<AppAddr> {
    let mut merged: Vec<AppAddr> = Vec::new();
    for addr in all.into_iter().filter(|it| it.net().is_some()) {
        if !merged.contains(&addr) {
            merged.push(addr);
        }
        let in_network = (0..merged.len()).filter(|at| merged[*at].net() == addr.net());
        let in_network = Vec::from_iter(in_network);
        if in_network.len() > MAX_ADDRESSES_PER_NETWORK {
            merged.remove(in_network[MAX_ADDRESSES_PER_NETWORK / 2]);
        }
    }
    merged
}

/// Returns the addresses by which clients can know the replica of a container.
pub(super) fn of_replica(context: &Context, member: &Member, members: &[Member]) -> Vec<AppAddr> {
    let others = members.iter();
    let others = others.filter(|it| it.replica == member.replica && it.id != member.id);
    let of_others = others.flat_map(|it| {
        [
            it.former_addresses.clone(),
            claimed(&context.cluster, it.node, &it.name),
        ]
        .concat()
    });
    merge(member.former_addresses.iter().copied().chain(of_others))
}

/// Returns the addresses for the first start of an inspected container. All nodes have kept these free since its creation.
pub(crate) fn for_first_start(inspected: &Value) -> Vec<AppAddr> {
    let is_first = inspected["State"]["Status"] == "created";
    of_label(&inspected["Config"]["Labels"])
        .filter(|_| is_first)
        .collect()
}

/// Iterates over the former addresses that a container was created with.
pub(crate) fn of_label(all: &Value) -> impl Iterator<Item = AppAddr> {
    parse_addresses(all[label::FORMER_ADDRESSES].text())
}

/// Makes a node give the `preferred` addresses to the next container that starts. Without any, the caller only waits for such a start.
///
/// This lasts until the result is dropped.
pub(crate) async fn take_turn(engine: &Engine, preferred: &[AppAddr]) -> HeldLocks {
    let request = peer_request("addresses").param("preferred", to_text(preferred));
    HeldLocks::request(engine, request)
        .await
        .unwrap_or_default()
}

pub(crate) fn to_text(addrs: &[AppAddr]) -> String {
    Vec::from_iter(addrs.iter().map(AppAddr::to_string)).join(",")
}

/// Responds when it is the turn of a start, which lasts until the end of the request's body.
pub(super) async fn grant(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let preferred = Vec::from_iter(parse_addresses(request.query.get("preferred")));
    let ((sender, response), starts) = (response::json_stream(), Arc::clone(&context.starts));
    let end = response::read_body(request.body);
    if preferred.is_empty() {
        let turn = timeout(TURN_TIMEOUT, starts.read_owned()).await;
        context.spawn(async move { drop((end.await, turn, sender)) });
    } else {
        let turn = timeout(TURN_TIMEOUT, starts.write_owned()).await.ok();
        let preference = turn.map(|turn| (context.cluster.prefer_addresses(preferred), turn));
        let release = async move {
            while preference.as_ref().is_some_and(|it| !it.0.is_used()) {
                sleep(POLL_INTERVAL).await;
            }
            drop(preference);
            std::future::pending::<()>().await;
        };
        context.spawn(async move {
            tokio::select! {
                _ = end => drop(sender),
                () = release => {}
            }
        });
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_and_the_earliest_addresses_of_each_network() {
        let many = (2..20).map(|host| format!("10.1.0.{host}/24"));
        let all = many.chain(["10.2.0.2/24", "10.1.0.2/24", "10.3.0.2/8"].map(String::from));
        let merged = merge(all.map(|it| it.parse().unwrap()));
        let hosts = Vec::from_iter(merged.iter().map(|it| it.ip().octets()[3]));
        assert_eq!(hosts, [2, 3, 4, 5, 16, 17, 18, 19, 2]);
    }
}
