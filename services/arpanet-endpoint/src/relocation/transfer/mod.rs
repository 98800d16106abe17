//! Moves containers with their volumes, so that a power cut at any moment leaves one usable copy.
//!
//! 1. The [`source`] stores its intent, and publishes a [`Transfer`]. Endpoints then refuse the volumes and the containers.
//! 2. Both nodes protect their part from [prunes](crate::pruning). The source stops the containers. The [`target`] fetches each volume into
//!    a staging volume, and both nodes compare their digests.
//! 3. The source commits. Until then, each failure starts its containers again. From then on, it waits for the target's answer.
//! 4. The target installs the volumes, creates the containers, and publishes the same [`Transfer`] as a receipt. Without a receipt,
//!    it can still undo everything, and refuse.
//! 5. The target starts its containers, and the source deletes its own and its volumes.

pub(super) mod source;
pub(super) mod target;

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::body::Arrival;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::Inventory;
use crate::nodes::Nodes;
use crate::request::ApiRequest;
use crate::response::JsonLines;

/// A move of containers with their volumes. It is *open* while its source has published it, and its target has not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) id: String,
    pub(crate) from: NodeAddr,
    pub(crate) to: NodeAddr,
    pub(crate) volumes: BTreeSet<String>,
    /// The [keys](crate::labels::key) of each container and its successor, in the order of their starts.
    pub(crate) containers: Vec<[String; 2]>,
}

impl Transfer {
    pub(crate) fn has_container(&self, key: &str) -> bool {
        self.containers.iter().flatten().any(|it| it == key)
    }
}

/// Everything that the target creates.
#[derive(Debug, Serialize, Deserialize)]
struct Shipment {
    transfer: Transfer,
    /// As the source's engine has described them. This includes those of a file server, which are not copied.
    volumes: Vec<Value>,
    /// For each container of the transfer, the request for its successor, and whether that should run.
    containers: Vec<(Arrival, bool)>,
}

/// What the target must keep until it has the containers.
#[derive(Debug, Serialize, Deserialize)]
struct Reservation {
    transfer: Transfer,
    /// The ids of the images on the target.
    images: BTreeSet<String>,
    networks: BTreeSet<String>,
}

/// A line of the response to a request that copies volumes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report<T> {
    /// The bytes so far.
    Copied(u64),
    End(Result<T, String>),
}

impl<T: DeserializeOwned> Report<T> {
    /// Sends a request, and returns the result of its last report.
    pub(super) async fn follow(
        engine: &Engine,
        request: ApiRequest,
        mut progress: impl FnMut(u64),
    ) -> ApiResult<T> {
        let mut lines = JsonLines::new(engine.call(request).await?);
        while let Ok(Some(line)) = lines.next().await {
            match serde_json::from_value(line) {
                Ok(Self::Copied(bytes)) => progress(bytes),
                Ok(Self::End(result)) => return result.map_err(ApiError::conflict),
                Err(_) => {}
            }
        }
        Err(ApiError::unavailable(format!(
            "{} has become unreachable",
            engine.name
        )))
    }
}

/// The transfers that their sources have not ended, each with whether it is open.
#[derive(Debug)]
pub(crate) struct Transfers {
    all: Vec<(Transfer, bool)>,
    /// Provides the names for errors.
    nodes: Arc<Nodes>,
}

impl Transfers {
    pub(crate) fn of(context: &Context) -> Self {
        let (nodes, own) = (context.nodes(), context.inventory.transfers());
        let others = nodes.iter().filter(|it| it.address != context.local.node);
        let others = others.filter_map(|it| Some((it.address, &it.inventory.as_ref()?.transfers)));
        let all = Self::pair(others.chain([(context.local.node, &own)]));
        Self { all, nodes }
    }

    pub(crate) fn in_inventories<'a>(all: impl Iterator<Item = (NodeAddr, &'a Inventory)>) -> Self {
        Self {
            all: Self::pair(all.map(|it| (it.0, &it.1.transfers))),
            nodes: Arc::default(),
        }
    }

    fn pair<'a>(
        all: impl Iterator<Item = (NodeAddr, &'a BTreeSet<Transfer>)>,
    ) -> Vec<(Transfer, bool)> {
        let published =
            BTreeSet::from_iter(all.flat_map(|(node, all)| all.iter().map(move |it| (node, it))));
        let of_sources = published.iter().filter(|(node, it)| it.from == *node);
        of_sources
            .map(|(_, it)| (Transfer::clone(it), !published.contains(&(it.to, *it))))
            .collect()
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &Transfer> {
        self.all.iter().filter(|it| it.1).map(|it| &it.0)
    }

    /// Whether a node's volume does not count: the target's before the receipt, and the source's after it.
    pub(crate) fn hides_volume(&self, node: NodeAddr, name: &str) -> bool {
        let mut all = self.all.iter().filter(|it| it.0.volumes.contains(name));
        all.any(|(it, is_open)| node == if *is_open { it.to } else { it.from })
    }

    /// Fails with 409 if an open transfer concerns the `subject`, such as "the volume db".
    pub(crate) fn check(
        &self,
        subject: &str,
        concerns: impl Fn(&Transfer) -> bool,
    ) -> ApiResult<()> {
        let Some(transfer) = self.open().find(|it| concerns(it)) else {
            return Ok(());
        };
        let ends = [transfer.from, transfer.to];
        let [from, to] = ends.map(|it| self.nodes.name(it));
        let hint = match ends.map(|it| self.nodes.engine(it).is_some()) {
            [false, _] => format!("start {from}, or give up its data with arpanet2 forget {from}"),
            [_, false] => format!("start {to}; arpanet2 forget {to} undoes the move"),
            _ => "wait for the end of the move".to_owned(),
        };
        Err(ApiError::conflict(format!("{subject} is moving from {from} to {to}")).with_hint(hint))
    }
}

/// Excludes the other tasks of this node from the staging volumes with an id.
pub(crate) async fn lock(context: &Context, id: &str) -> OwnedMutexGuard<()> {
    mutex(context, id).lock_owned().await
}

fn mutex(context: &Context, id: &str) -> Arc<Mutex<()>> {
    context.locks.get(&format!("transfer {id}"))
}
