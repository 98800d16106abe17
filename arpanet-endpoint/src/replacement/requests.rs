//! The requests of clients for a replica that has several containers, or is about to.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use arpanet_core::Result;
use arpanet_core::blocking::PersistedValue;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::deploy::{Service, remove, remove_later, rename};
use super::member::{Member, Place};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::request::ApiRequest;
use crate::state_file;

/// Compose stops and removes a predecessor right after the creation of its successor, but the agent can restart in between.
const RECREATION_TIME: Duration = Duration::from_secs(10);
/// A client that lists a project later than this after a creation has begun another command.
const COMMAND_TIME: Duration = Duration::from_secs(1);
/// A stop must not wait until another replica is ready.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The starts of the ids of containers for which a client has just created a successor that starts first, with the time of that.
#[derive(Debug)]
pub(crate) struct Recreations {
    times: PersistedValue<BTreeMap<String, SystemTime>>,
    /// Relates the stored times to the monotonic clock.
    opened: (SystemTime, Instant),
}

impl Recreations {
    pub(crate) async fn open(state_dir: &Path) -> Result<Self> {
        Ok(Self {
            times: state_file::open(state_dir.join("endpoint-recreations.json")).await?,
            opened: (SystemTime::now(), Instant::now()),
        })
    }

    fn now(&self) -> SystemTime {
        self.opened.0 + self.opened.1.elapsed()
    }

    fn is_within(&self, time: SystemTime, limit: Duration) -> bool {
        self.now().duration_since(time).is_ok_and(|age| age < limit)
    }

    pub(crate) async fn insert(&self, predecessor: &str) -> ApiResult<()> {
        let insert = self.times.change(|all| {
            all.retain(|_, time| self.is_within(*time, RECREATION_TIME));
            all.insert(predecessor.to_owned(), self.now());
        });
        Ok(insert.await?)
    }

    fn contains(&self, id: &str, limit: Duration) -> bool {
        let all = self.times.get();
        (all.iter()).any(|(start, time)| id.starts_with(start) && self.is_within(*time, limit))
    }

    async fn remove(&self, id: &str) {
        let removal = self
            .times
            .change(|all| all.retain(|start, _| !id.starts_with(start)));
        let _ = removal.await;
    }

    /// Ends the recreations of these containers, which an interrupted client has not completed.
    pub(crate) async fn expire(&self, ids: &[&str]) {
        for id in ids {
            if self.contains(id, RECREATION_TIME) && !self.contains(id, COMMAND_TIME) {
                self.remove(id).await;
            }
        }
    }
}

/// Prepares the stop or the removal of an inspected container. Returns false if it keeps running, because its successor starts first.
///
/// Unless it is being recreated, the other containers of its replica are removed. It then has the name, as on one engine.
///
/// # Errors
/// 409 for a removal without force, if one of those runs.
pub(crate) async fn prepare_end(
    context: &Context,
    (engine, inspected): (&Engine, &Value),
    request: &ApiRequest,
) -> ApiResult<bool> {
    let (id, (replica, place)) = (inspected["Id"].text(), Place::of_live(inspected));
    let is_removal = request.method == hyper::Method::DELETE;
    if context.recreations.contains(id, RECREATION_TIME) {
        if is_removal {
            context.recreations.remove(id).await;
        }
        return Ok(place != Place::Current || inspected["State"]["Running"] != true);
    }
    let nodes = context.nodes();
    let inventories = nodes.iter().flat_map(|it| &it.inventory);
    let mut known = inventories.flat_map(|it| it.containers.values());
    let is_involved = place == Place::Next
        || (place == Place::Current
            && known.any(|it| matches!(it.place(), (name, place) if name == replica && place != Place::Current)));
    if !is_involved {
        return Ok(true);
    }
    let service = Service::of_live(inspected);
    let of_replica = async || -> ApiResult<Vec<Member>> {
        let members = service.members(context).await?.into_iter();
        // After a partition, a client can choose between two containers with the name.
        let is_duplicate = |it: &Member| it.id != id && [it.place, place] == [Place::Current; 2];
        Ok(members
            .filter(|it| it.replica == replica && !is_duplicate(it))
            .collect())
    };
    let members = of_replica().await?;
    let is_forced = request.query.is_true("force");
    if is_removal
        && !is_forced
        && members
            .iter()
            .any(|it| it.is_running && it.place != Place::Old)
    {
        return Err(ApiError::conflict(format!(
            "cannot remove container {replica:?}: container is running, in the middle of a deploy"
        ))
        .with_hint("stop the container before removing, or force remove"));
    }
    // This also ends the wait of a deploy, which has the lock.
    stop_all(context, &members, request).await;
    let _lock = timeout(LOCK_TIMEOUT, service.lock(context)).await;
    let members = of_replica().await?;
    stop_all(context, &members, request).await;
    // A rollback can have removed the container meanwhile.
    let is_kept = |it: &&Member| it.id == id || (it.place == Place::Current && !is_removal);
    let kept = members.iter().filter(is_kept).max_by_key(|it| it.id == id);
    for member in members.iter().filter(|it| Some(*it) != kept) {
        match nodes.engine(member.node).filter(|_| !member.is_lost) {
            Some(engine) => remove(engine, member).await?,
            None => remove_later(context, member).await?,
        }
    }
    match kept.filter(|it| it.id == id) {
        Some(member) if member.place != Place::Current => {
            rename(engine, member, Place::Current).await.map(|()| true)
        }
        kept => Ok(kept.is_some()),
    }
}

/// Stops containers with the signal and the time limit of a request, or kills them for a removal.
async fn stop_all(context: &Context, members: &[Member], request: &ApiRequest) {
    let (nodes, is_removal) = (context.nodes(), request.method == hyper::Method::DELETE);
    let stops = members
        .iter()
        .filter(|it| it.is_running)
        .filter_map(|member| {
            let action = if is_removal { "kill" } else { "stop" };
            let mut stop = ApiRequest::post(format!("/containers/{}/{action}", member.id));
            stop.query = request.query.clone();
            Some(nodes.engine(member.node)?.json(stop))
        });
    join_all(Vec::from_iter(stops)).await;
}

/// Gives an inspected successor its suffix in place of the name that Compose requests. Returns false for other containers.
pub(crate) async fn enlist(engine: &Engine, inspected: &Value, name: &str) -> ApiResult<bool> {
    if Place::of_live(inspected) != (name, Place::Temporary) {
        return Ok(false);
    }
    let member = Member::from_live(engine.node, inspected);
    rename(engine, &member, Place::Next).await.map(|()| true)
}
