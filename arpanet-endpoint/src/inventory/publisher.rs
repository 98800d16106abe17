//! Follows the local engine, and publishes its inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use super::records::{self, INDEX_KEY, Records};
use super::{ContainerSummary, EngineInfo, Inventory, Removal, VolumeSummary, summary_labels};
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::mounts::{is_anonymous, is_on_every_host};
use crate::request::ApiRequest;
use crate::response::{self, JsonLines, Response};
use crate::version::{ApiVersion, ApiVersions};
use crate::{images, labels, volumes};

/// The route that makes an endpoint publish its volumes at once.
pub(crate) const REFRESH_PATH: &str = "/arpanet2/refresh";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time are published together.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// After more changes at once, all containers are listed.
const MAX_LISTED_IDS: usize = 50;
const ACTIONS: [&str; 10] = [
    "create", "start", "die", "rename", "destroy", "tag", "pull", "load", "import", "delete",
];

pub(super) async fn run(context: Arc<Context>) {
    loop {
        if let Err(error) = follow(&context).await {
            tracing::debug!(%error, "could not follow the engine for the cluster endpoint");
        }
        // Without an engine, other nodes need the last inventory.
        let _ = refresh(&context, None, Changes::default()).await;
        sleep(RETRY_INTERVAL).await;
    }
}

async fn follow(context: &Context) -> ApiResult<()> {
    let request = ApiRequest::get("/events").filter("event", ACTIONS);
    let mut events = JsonLines::new(context.local.call(request).await?);
    let version = context.local.json(ApiRequest::get("/version")).await?;
    let info = engine_info(context, &version)?;
    refresh(context, Some(info), Changes::all()).await?;
    images::on_event(context, None).await;
    let (mut changes, mut deadline) = (Changes::default(), None);
    loop {
        let event = match deadline {
            Some(deadline) => timeout_at(deadline, events.next()).await.ok(),
            None => Some(events.next().await),
        };
        let Some(event) = event else {
            refresh(context, None, std::mem::take(&mut changes)).await?;
            deadline = None;
            continue;
        };
        let Some(event) = event.map_err(|error| context.local.unreachable(&error))? else {
            return Ok(());
        };
        let (id, attributes) = (event["Actor"]["ID"].text(), &event["Actor"]["Attributes"]);
        match event["Type"].text() {
            "container" if attributes[labels::ID].is_string() => changes.add_container(id),
            "volume" if !is_anonymous(id) => changes.volumes = true,
            "image" => images::on_event(context, Some(&event)).await,
            _ => {}
        }
        if changes != Changes::default() {
            deadline.get_or_insert_with(|| Instant::now() + BATCH_TIME);
        }
    }
}

fn engine_info(context: &Context, version: &Value) -> ApiResult<EngineInfo> {
    let parse = |field: &str| version[field].text().parse().ok();
    let max = parse("ApiVersion").ok_or_else(|| ApiError::internal("the engine has no version"))?;
    let min = parse("MinAPIVersion").unwrap_or(ApiVersion(1, 24));
    let mut components = version["Components"].items().iter();
    Ok(EngineInfo {
        version: version["Version"].text().to_owned(),
        api: ApiVersions { min, max },
        architecture: version["Arch"].text().to_owned(),
        is_podman: components.any(|component| component["Name"].text().contains("Podman")),
        socket: context.config.socket.clone(),
    })
}

/// The parts of the inventory that are outdated.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    all_containers: bool,
    container_ids: BTreeSet<String>,
    volumes: bool,
}

impl Changes {
    const fn all() -> Self {
        Self {
            all_containers: true,
            container_ids: BTreeSet::new(),
            volumes: true,
        }
    }

    fn add_container(&mut self, id: &str) {
        self.container_ids.insert(id.to_owned());
        self.all_containers |= self.container_ids.len() > MAX_LISTED_IDS;
    }
}

async fn refresh(context: &Context, info: Option<EngineInfo>, changes: Changes) -> ApiResult<()> {
    let (inventory, published) = &mut *context.inventory.local.lock().await;
    if changes.volumes {
        let list = context.local.json(ApiRequest::get("/volumes")).await?;
        let volumes = list["Volumes"].items().iter().filter_map(volume_summary);
        inventory.volumes = volumes.map(|it| (it.name.clone(), it)).collect();
    }
    if changes.all_containers || !changes.container_ids.is_empty() {
        let request = ApiRequest::get("/containers/json").param("all", true);
        let request = match changes.all_containers {
            true => request.filter("label", [labels::ID]),
            false => request.filter("id", &changes.container_ids),
        };
        let list = context.local.json(request).await?;
        let is_current =
            |id: &String| !changes.all_containers && !changes.container_ids.contains(id);
        inventory.containers.retain(|id, _| is_current(id));
        let listed = list.items().iter();
        let listed = listed.map(|it| container_summary(it, &inventory.volumes));
        (inventory.containers).extend(listed.map(|it| (it.id.clone(), it)));
    }
    inventory.info = info.or(inventory.info.take());
    publish(context, inventory, published).await
}

/// Returns when the other nodes have received the current volumes.
pub(crate) async fn refresh_volumes(context: &Context) -> ApiResult<Response> {
    let changes = Changes {
        volumes: true,
        ..Changes::default()
    };
    refresh(context, None, changes).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Stores and publishes a change of this node's removals.
pub(crate) async fn change_removals(
    context: &Context,
    change: impl FnOnce(&mut BTreeSet<Removal>),
) -> ApiResult<()> {
    let (inventory, published) = &mut *context.inventory.local.lock().await;
    let stored = &context.inventory.stored;
    stored.change(|state| change(&mut state.removals)).await?;
    inventory.removals = context.inventory.removals();
    publish(context, inventory, published).await
}

fn volume_summary(volume: &Value) -> Option<VolumeSummary> {
    let name = volume["Name"].text();
    (!is_anonymous(name) && !name.ends_with(volumes::PENDING_SUFFIX)).then(|| VolumeSummary {
        name: name.to_owned(),
        is_shared: volumes::is_shared(volume),
        labels: summary_labels(&volume["Labels"]),
    })
}

fn container_summary(
    container: &Value,
    volumes: &BTreeMap<String, VolumeSummary>,
) -> ContainerSummary {
    let data = container["Mounts"].items().iter().filter_map(|mount| {
        let (name, source) = (mount["Name"].text(), mount["Source"].text());
        let is_shared = volumes.get(name).is_some_and(|volume| volume.is_shared);
        match mount["Type"].text() {
            "volume" if !is_anonymous(name) && !is_shared => Some(format!("the volume {name}")),
            "bind" if mount["RW"] == true && !is_on_every_host(source) => {
                Some(format!("the path {source}"))
            }
            _ => None,
        }
    });
    ContainerSummary {
        id: container["Id"].text().to_owned(),
        name: labels::container_name(container).to_owned(),
        image: container["Image"].text().to_owned(),
        created: container["Created"].as_i64().unwrap_or_default(),
        is_running: container["State"] == "running",
        labels: summary_labels(&container["Labels"]),
        data: data.min(),
    }
}

async fn publish(
    context: &Context,
    inventory: &Inventory,
    published: &mut Records,
) -> ApiResult<()> {
    let (discovery, records) = (context.cluster.discovery(), records::encode(inventory));
    // The index is last, so that the records that it names have arrived.
    for is_index in [false, true] {
        let changed = records.iter().filter(|(key, value)| {
            (*key == INDEX_KEY) == is_index && published.get(*key) != Some(value)
        });
        let writes = changed.map(|(key, value)| discovery.publish(key, Bytes::from(value.clone())));
        try_join_all(Vec::from_iter(writes)).await?;
    }
    for key in published.keys().filter(|key| !records.contains_key(*key)) {
        discovery.retract(key).await?;
    }
    *published = records;
    Ok(())
}
