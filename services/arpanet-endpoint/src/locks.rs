//! Locks on names, without a leader: each name belongs to one of the nodes that are up.
//!
//! A lock is held as long as the body of its request is open. So it ends with its holder's agent or host, and needs no lease.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::task::spawn_boxed;
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::inventory::stable_hash;
use crate::request::ApiRequest;
use crate::response::{self, Body, BodySender, Response};
use crate::shared::SharedByName;

pub(crate) const LOCK_PATH: &str = "/arpanet2/lock";
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The locks that this node grants.
pub(crate) type LockTable = SharedByName<tokio::sync::Mutex<()>>;

/// Locks that are released when this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks(Vec<(BodySender, Body)>);

impl HeldLocks {
    /// Sends a request whose body stays open, and returns after the head of the response.
    pub(crate) async fn request(engine: &Engine, request: ApiRequest) -> ApiResult<Self> {
        let (sender, body) = response::streamed_body();
        let response = engine.call(request.body("text/plain", body)).await?;
        Ok(Self(vec![(sender, response.into_body())]))
    }
}

impl Drop for HeldLocks {
    fn drop(&mut self) {
        for (request, response) in self.0.drain(..) {
            drop(request);
            // A connection can only be used again after its response has been read.
            spawn_boxed(response.collect());
        }
    }
}

/// Waits for the locks of these names. Their fixed order prevents deadlocks. An unreachable node passes its names to the next one.
pub(crate) async fn lock(context: &Context, names: BTreeSet<String>) -> HeldLocks {
    let (nodes, mut held) = (context.nodes(), HeldLocks(Vec::new()));
    for name in names {
        let mut engines: Vec<_> = nodes.engines().collect();
        engines.sort_by_key(|engine| rank(&name, engine.node));
        for engine in engines {
            let request = ApiRequest::post(LOCK_PATH).param("name", &name);
            let request = request.param("holder", context.local.node);
            if let Ok(mut lock) = HeldLocks::request(engine, request).await {
                held.0.append(&mut lock.0);
                break;
            }
        }
    }
    held
}

/// Rendezvous hashing: a node that comes or goes moves only its own names.
fn rank(name: &str, node: NodeAddr) -> u64 {
    stable_hash(&format!("{node} {name}"))
}

/// Responds when the lock is acquired, and releases it at the end of the request's body.
///
/// A host that dies closes no connection, so the lock also ends when its `holder` is down.
pub(crate) async fn grant(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let (lock, requested) = (context.locks.get(request.query.get("name")), Instant::now());
    let guard = lock.lock_owned().await;
    let (sender, response) = response::json_stream();
    let (cluster, holder) = (
        context.cluster.clone(),
        request.query.get("holder").parse().ok(),
    );
    context.spawn(async move {
        let down = async {
            // A holder that has just returned can still count as down. It can also have gone down while it waited.
            while (holder.and_then(|it| cluster.downtime(it)))
                .is_none_or(|it| it >= requested.elapsed())
            {
                sleep(HOLDER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = response::read_body(request.body) => {}
            () = down => {}
        }
        drop((guard, sender));
    });
    Ok(response)
}
