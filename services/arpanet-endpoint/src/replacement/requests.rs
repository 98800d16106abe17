//! The requests of clients for a replica that has several containers, or is about to.

#[cfg(test)]
mod released_state;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use arpanet_core::Result;
use arpanet_core::blocking::PersistedValue;
use futures_util::future::try_join_all;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::deploy::{remove, remove_later, rename};
use super::member::{Member, Place};
use super::service::Service;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::Json;
use crate::nodes::Nodes;
use crate::removals::is_running;
use crate::request::ApiRequest;
use crate::state_file;

/// Compose stops and removes a predecessor right after the creation of its successor, but an agent can restart in between.
const RECREATION_TIME: Duration = Duration::from_secs(25);
/// A client that lists a project later than this after a creation has begun another command.
const COMMAND_TIME: Duration = Duration::from_secs(1);
/// A stop must not wait until a successor is ready.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// It does wait for a rollback, which could otherwise start a container after the stop.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(180);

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

/// Prepares the stop or the removal of an inspected container. Returns false if the request needs no further action.
///
/// A predecessor whose successor starts first keeps running. Otherwise, the container becomes the only one of its replica, as on one engine.
/// The removal of a successor leaves its predecessor, because `compose rm` means only what does not run.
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
        return Ok(place != Place::Current || !is_running(inspected));
    }
    let nodes = context.nodes();
    let is_involved = match place {
        Place::Next => !is_removal,
        Place::Current
            if is_removal && is_running(inspected) && !request.query.is_true("force") =>
        {
            false
        }
        Place::Current => has_several_containers(&nodes, replica),
        _ => false,
    };
    if !is_involved {
        return Ok(true);
    }
    let service = Service::of_live(inspected);
    let is_rolling_back =
        (service.members(context).await?.iter()).any(|it| it.place == Place::Failed);
    let lock = timeout(
        if is_rolling_back {
            ROLLBACK_TIMEOUT
        } else {
            LOCK_TIMEOUT
        },
        service.lock(context),
    )
    .await;
    let mut members = service.members(context).await?;
    // After a partition, a client can choose between two containers with the name.
    let is_duplicate = |it: &Member| it.id != id && [it.place, place] == [Place::Current; 2];
    let has_target = members.iter().any(|it| it.id == id);
    members.retain(|it| it.replica == replica && !(has_target && is_duplicate(it)));
    // A successor that ends would cause a rollback, so the container itself stops last, and the others lose that role first.
    let others = Vec::from_iter(members.iter().filter(|it| it.id != id));
    for member in &others {
        if (member.place, member.is_running, member.is_lost) == (Place::Next, true, false)
            && let Some(engine) = nodes.engine(member.node)
        {
            rename(engine, member, Place::Old).await?;
        }
    }
    drop(lock);
    // If a rollback has removed the container meanwhile, the one with the name takes its place.
    let stays = |it: &Member| !has_target && !is_removal && it.place == Place::Current;
    let ends = Vec::from_iter(others.iter().map(|it| end(context, it, request, stays(it))));
    try_join_all(ends).await?;
    if has_target && place == Place::Next {
        let member = Member::from_live(engine.node, inspected);
        // The deploy can have given it the name meanwhile.
        if let Err(error) = rename(engine, &member, Place::Current).await
            && Place::of_live(&engine.inspect(id).await?).1 != Place::Current
        {
            return Err(error);
        }
    }
    Ok(has_target)
}

fn has_several_containers(nodes: &Nodes, replica: &str) -> bool {
    let inventories = nodes.iter().flat_map(|it| &it.inventory);
    let mut places = inventories.flat_map(|it| it.containers.values().map(|it| it.place()));
    places.any(|it| it.0 == replica && it.1 != Place::Current)
}

/// Stops a container as `request` would, and removes it unless it stays.
async fn end(
    context: &Context,
    member: &Member,
    request: &ApiRequest,
    stays: bool,
) -> ApiResult<()> {
    let nodes = context.nodes();
    let Some(engine) = nodes.engine(member.node).filter(|_| !member.is_lost) else {
        return remove_later(context, member).await;
    };
    if request.method != hyper::Method::DELETE {
        let mut stop = ApiRequest::post(format!("/containers/{}/stop", member.id));
        stop.query = request.query.clone();
        if let Err(error) = engine.json(stop).await
            && !error.is_not_found()
        {
            return Err(error);
        }
    }
    match stays {
        true => Ok(()),
        false => remove(engine, member).await,
    }
}

/// Whether a request is a step of Compose's deploy, which must outlast a restart of the agent on its container's node.
pub(crate) fn is_part_of_deploy(
    context: &Context,
    (id, place): (&str, Place),
    request: &ApiRequest,
    action: &str,
) -> bool {
    match action {
        "stop" | "" => context.recreations.contains(id, RECREATION_TIME),
        "json" | "rename" | "start" => [Place::Temporary, Place::Next].contains(&place),
        "archive" => place == Place::Next && request.method == hyper::Method::PUT,
        _ => false,
    }
}

/// Gives an inspected successor its suffix in place of the name that Compose requests. Returns false for other containers.
pub(crate) async fn enlist(engine: &Engine, inspected: &Value, name: &str) -> ApiResult<bool> {
    // A repeated request finds the suffix already, if the first response was lost.
    if ![(name, Place::Temporary), (name, Place::Next)].contains(&Place::of_live(inspected)) {
        return Ok(false);
    } else if Place::of_live(inspected).1 == Place::Next {
        return Ok(true);
    }
    let member = Member::from_live(engine.node, inspected);
    rename(engine, &member, Place::Next).await.map(|()| true)
}
