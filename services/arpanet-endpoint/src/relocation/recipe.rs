//! Describes a container of this node, so that another node can create it, or explains why it cannot leave.

use std::collections::BTreeSet;

use arpanet_core::ingress::HomePorts;
use arpanet_core::replacement::MAX_NAME_LENGTH;
use arpanet_core::{AppAddr, label};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::uploads::{self, Upload};
use crate::context::Context;
use crate::data::{DataKind, data_of, is_disposable};
use crate::error::{ApiError, ApiResult};
use crate::files::FileBundle;
use crate::json::Json;
use crate::mounts::Mount;
use crate::pruning::keepers::is_listed_keeper;
use crate::removals::{Removals, is_running};
use crate::replacement::{Place, addresses};
use crate::request::ApiRequest;
use crate::volumes::{self, disk};
use crate::{containers, labels, mounts, networks};

/// Everything that a successor needs, except for the content of the image.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Recipe {
    pub(super) id: String,
    pub(super) name: String,
    /// `Config`, with `HostConfig`.
    pub(super) settings: Value,
    /// The settings of its endpoints, by the names of their networks.
    pub(super) networks: Value,
    /// Its published ports, all of them forwarded.
    pub(super) ports: Option<HomePorts>,
    pub(super) files: FileBundle,
    pub(super) uploads: Vec<Upload>,
    pub(super) addresses: Vec<AppAddr>,
    /// The id of its image on the node that gets the recipe.
    pub(super) image: String,
    /// The volumes that arrive before it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) volumes: Vec<Mount>,
}

/// Returns the volumes that are data of an inspected container.
pub(crate) fn volumes_of(inspected: &Value) -> Vec<Mount> {
    let is_disposable = is_disposable(&inspected["Config"]["Labels"]) == Some(true);
    let mut all = mounts::listed(inspected);
    all.retain(|it| !(it.is_bind() || it.is_anonymous() && is_disposable));
    all
}

/// Returns the [settings](Recipe::settings) and the [networks](Recipe::networks) of an inspected container.
pub(super) fn settings_of(inspected: &Value) -> (Value, Value) {
    let mut settings = inspected["Config"].clone();
    settings.object_mut().retain(|name, _| name != "MacAddress");
    settings["HostConfig"] = inspected["HostConfig"].clone();
    // Without a value, the engine would use that of the image, although a client has cleared it.
    if settings["Entrypoint"].is_null() {
        settings["Entrypoint"] = json!([]);
    }
    let endpoints = inspected["NetworkSettings"]["Networks"].entries();
    let requested = |endpoint| networks::requested_endpoint(endpoint, inspected["Id"].text());
    let networks = endpoints.map(|(name, endpoint)| (name, requested(endpoint)));
    (settings, networks.collect())
}

/// Returns why an inspected container cannot leave without its data, as a clause.
fn data_obstacle(inspected: &Value) -> Option<String> {
    let data = data_of(&mounts::listed(inspected), &inspected["Config"]["Labels"])
        .into_iter()
        .next()?;
    Some(match data.kind {
        DataKind::Anonymous => format!("it uses {data} (arpanet.disposable=true gives that up)"),
        _ => format!("it uses {data}"),
    })
}

impl Recipe {
    /// # Errors
    /// 409 if the container cannot leave its node. Its message is a clause about the container.
    pub(super) async fn capture(
        context: &Context,
        inspected: &Value,
        with_volumes: bool,
    ) -> ApiResult<Self> {
        if let Some(obstacle) = data_obstacle(inspected).filter(|_| !with_volumes) {
            return Err(ApiError::conflict(obstacle));
        }
        let list = ApiRequest::get("/containers/json").param("all", true);
        let checked = check(context, inspected, &context.local.json(list).await?).await;
        let (mut files, ports) = checked.map_err(ApiError::conflict)?;
        files.read(context).await?;
        let (id, name) = (inspected["Id"].text(), Place::of_live(inspected).0);
        let (settings, networks) = settings_of(inspected);
        let current = addresses::claimed(&context.cluster, context.local.node, name);
        Ok(Self {
            id: id.to_owned(),
            name: name.to_owned(),
            networks,
            addresses: addresses::merge(
                current
                    .into_iter()
                    .chain(addresses::of_label(&settings["Labels"])),
            ),
            uploads: uploads::of_container(context, inspected).await?,
            image: String::new(),
            volumes: volumes_of(inspected),
            settings,
            ports,
            files,
        })
    }
}

/// Returns the files and the ports of a container that can leave with its volumes, or else why it cannot. `list` has all containers of the engine.
async fn check(
    context: &Context,
    inspected: &Value,
    list: &Value,
) -> Result<(FileBundle, Option<HomePorts>), String> {
    let (id, host, all) = (
        inspected["Id"].text(),
        &inspected["HostConfig"],
        &inspected["Config"]["Labels"],
    );
    let (name, place) = Place::of_live(inspected);
    let modes =
        ["NetworkMode", "PidMode", "IpcMode", "UTSMode", "Cgroup"].map(|it| host[it].text());
    let has_items = |field: &str| !host[field].items().is_empty();
    let mut networks = inspected["NetworkSettings"]["Networks"]
        .entries()
        .map(|it| it.0.as_str());
    let is_local = |name: &&str| {
        !["bridge", "none"].contains(name) && context.cluster.engine_network(name).is_none()
    };
    let uses_it = |other: &&Value| {
        let user = other["HostConfig"]["NetworkMode"]
            .text()
            .strip_prefix("container:");
        user.is_some_and(|it| id.starts_with(it) || it == name)
    };
    let obstacle = if !all[labels::ID].is_string() {
        "it was not created through the cluster endpoint".to_owned()
    } else if let Some(path) = data_of(&mounts::listed(inspected), all)
        .iter()
        .find(|it| it.kind == DataKind::Path)
    {
        format!("it uses {path}")
    } else if labels::is_one_off(all) || host["AutoRemove"] == true {
        "it runs only once".to_owned()
    } else if place != Place::Current {
        "it is in the middle of a deploy or a move".to_owned()
    } else if inspected["State"]["Paused"] == true {
        "it is paused".to_owned()
    } else if modes.contains(&"host") || has_items("Devices") || has_items("DeviceRequests") {
        "it uses a namespace or a device of its host".to_owned()
    } else if modes.iter().any(|it| it.starts_with("container:"))
        || has_items("VolumesFrom")
        || has_items("Links")
    {
        "it needs another container of its node".to_owned()
    } else if let Some(other) = list.items().iter().find(uses_it) {
        format!("{} uses its network", labels::container_name(other))
    } else if host["ExtraHosts"]
        .items()
        .iter()
        .any(|it| it.text().ends_with("host-gateway"))
    {
        "it reaches its host as host-gateway".to_owned()
    } else if let Some(network) = networks.find(is_local) {
        format!("it uses the network {network}, which not all nodes have")
    } else if all[label::PLUGIN].is_string() {
        "it is a plugin of its node".to_owned()
    } else if name.len() > MAX_NAME_LENGTH {
        format!("its name has more than {MAX_NAME_LENGTH} characters")
    } else {
        let ports = containers::forwarded_ports(context, inspected)?;
        return Ok((FileBundle::find(context, inspected).await?, ports));
    };
    Err(obstacle)
}

/// A container, as the planning of moves needs it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Resident {
    pub(super) id: String,
    pub(super) name: String,
    /// See [`labels::GROUP`].
    pub(super) group: String,
    /// The value of its label `arpanet.node`.
    pub(super) constraint: String,
    /// See [`labels::MEMORY`].
    pub(super) memory: u64,
    pub(super) is_running: bool,
    /// Why it cannot move, as a clause.
    pub(super) obstacle: Option<String>,
    /// Whether its successor can run beside it.
    pub(super) can_overlap: bool,
    /// Whether its labels request that, or `None` if the number of replicas decides.
    pub(super) starts_first: Option<bool>,
    /// Its Compose project.
    #[serde(default)]
    pub(super) project: String,
    /// Whether it needs a [transfer](super::transfer).
    #[serde(default)]
    pub(super) has_volumes: bool,
    /// Those of its volumes that only its node has.
    #[serde(default)]
    pub(super) volumes: Vec<String>,
}

/// Returns the containers of this node that an endpoint has created, and the others that run, or that can hold a volume of those.
pub(super) async fn list(context: &Context, with_volumes: bool) -> ApiResult<Vec<Resident>> {
    let request = ApiRequest::get("/containers/json").param("all", true);
    let (list, mut residents) = (context.local.json(request).await?, Vec::new());
    let all_volumes = context.local.json(ApiRequest::get("/volumes")).await?;
    let is_relevant = |it: &&Value| {
        is_running(it)
            || it["Labels"][labels::ID].is_string()
            || (with_volumes && mounts::listed(it).iter().any(|it| !it.is_bind()))
    };
    let removed = Removals::of(context);
    let remaining = list
        .items()
        .iter()
        .filter(|it| !removed.covers_live(it) && !is_listed_keeper(it));
    for listed in remaining.filter(is_relevant) {
        match context.local.inspect(listed["Id"].text()).await {
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
            Ok(inspected) => {
                let mut resident = Resident::describe(context, &inspected, &list).await;
                resident.add_volumes(&inspected, all_volumes["Volumes"].items());
                if resident.obstacle.is_none() && !with_volumes {
                    resident.obstacle = data_obstacle(&inspected)
                        .map(|it| format!("{it}, and moves only with --volumes"));
                }
                residents.push(resident);
            }
        }
    }
    Ok(residents)
}

impl Resident {
    async fn describe(context: &Context, inspected: &Value, list: &Value) -> Self {
        let all = &inspected["Config"]["Labels"];
        let checked = check(context, inspected, list).await;
        let mut endpoints = inspected["NetworkSettings"]["Networks"].entries();
        let has_fixed_address = all[label::IP].is_string()
            || endpoints.any(|it| !it.1["IPAMConfig"]["IPv4Address"].text().is_empty());
        let shared = containers::home_ports(all)
            .map(|it| it.ports)
            .unwrap_or_default();
        let shared = BTreeSet::from_iter(shared.iter().map(|it| it.public()));
        let mut ports = checked.iter().flat_map(|it| &it.1).flat_map(|it| &it.ports);
        let has_ingress = !all[label::INGRESS].text().trim().is_empty();
        Self {
            id: inspected["Id"].text().to_owned(),
            name: inspected["Name"].text().trim_start_matches('/').to_owned(),
            group: all[labels::GROUP].text().to_owned(),
            constraint: all[label::NODE].text().trim().to_owned(),
            memory: all[labels::MEMORY].text().parse().unwrap_or_default(),
            is_running: is_running(inspected),
            can_overlap: !has_fixed_address && ports.all(|it| shared.contains(&it.public())),
            starts_first: (containers::parse_order(all).ok().flatten())
                .or(has_ingress.then_some(true))
                .or_else(|| {
                    // Containers that merely have the same image are no replicas.
                    labels::service("", all).is_none().then_some(false)
                }),
            obstacle: checked.err(),
            project: all[labels::PROJECT].text().to_owned(),
            ..Self::default()
        }
    }

    /// `all` has the volumes of the engine.
    fn add_volumes(&mut self, inspected: &Value, all: &[Value]) {
        for Mount { source: name, .. } in volumes_of(inspected) {
            (self.has_volumes, self.can_overlap) = (true, false);
            if let Some(volume) = all
                .iter()
                .find(|it| it["Name"] == name && !volumes::is_shared(it))
            {
                let obstacle = disk::obstacle(volume)
                    .map(|it| format!("it uses the volume {name}, which {it}"));
                self.obstacle = self.obstacle.take().or(obstacle);
                self.volumes.push(name);
            }
        }
    }
}
