//! The routes that describe the cluster as one engine.

use hyper::header::HeaderValue;
use serde_json::Value;

use super::volumes::list::present_usage;
use crate::docker::{ApiVersion, ApiVersions, Container, Json, add_report, labels};
use crate::error::Result;
use crate::transport::{Request, Response, Selection, Site, response};

const SUMMED_FIELDS: [&str; 6] = [
    "Containers",
    "ContainersRunning",
    "ContainersPaused",
    "ContainersStopped",
    "NCPU",
    "MemTotal",
];

/// Returns the API versions that all engines accept. An engine that is down counts, too, so that
/// its return does not break running clients.
fn common_versions(site: &Site, local: ApiVersions) -> ApiVersions {
    let nodes = site.nodes();
    let engines = nodes.iter().filter_map(|node| node.info());
    let served = ApiVersions {
        min: ApiVersion(0, 0),
        max: ApiVersion::LATEST,
    };
    let others = engines.filter(|info| !info.is_podman).map(|info| info.api);
    others.fold(local.narrowed_by(served), ApiVersions::narrowed_by)
}

pub(crate) async fn ping(site: &Site, request: Request) -> Result<Response> {
    let mut response = site.local.send(request).await?;
    if let Some(header) = response.headers_mut().get_mut("api-version")
        && let Some(max) = header.to_str().ok().and_then(|text| text.parse().ok())
    {
        let accepted = site.inventory().info.as_ref().map(|info| info.api);
        let min = accepted.map_or(ApiVersion(0, 0), |accepted| accepted.min);
        let common = common_versions(site, ApiVersions { min, max }).max;
        *header = HeaderValue::try_from(common.to_string()).unwrap_or_else(|_| header.clone());
    }
    Ok(response)
}

pub(crate) async fn version(site: &Site, request: Request) -> Result<Response> {
    let mut version = site.local.json(request).await?;
    let parse = |field: &str| version[field].text().parse();
    if let (Ok(min), Ok(max)) = (parse("MinAPIVersion"), parse("ApiVersion")) {
        let common = common_versions(site, ApiVersions { min, max });
        version["MinAPIVersion"] = common.min.to_string().into();
        version["ApiVersion"] = common.max.to_string().into();
    }
    Ok(response::ok(&version))
}

/// Returns the entry node's information, with the sums of all engines and a label for each node.
///
/// The nodes are not reported in `SystemStatus`, because clients disagree about its type, and
/// engines no longer send it.
pub(crate) async fn info(site: &Site, request: Request) -> Result<Response> {
    let nodes = site.nodes();
    let label = [labels::KEEPER.to_owned()];
    let keepers = nodes.list(Selection::Labels(&label));
    let (infos, lists) = tokio::try_join!(nodes.ask_all(&request), keepers)?;
    let mut found = infos.found;
    for (engine, info) in &mut found {
        let own_lists = lists.found.iter();
        let own_lists = own_lists.filter(|(other, _)| other.node == engine.node);
        let containers = own_lists.flat_map(|(_, list)| list);
        for keeper in containers.filter(|listed| listed.is_keeper()) {
            let state = match keeper.is_running() {
                true => "ContainersRunning",
                false => "ContainersStopped",
            };
            for field in ["Containers", state] {
                let count = info[field].as_u64().unwrap_or_default();
                *info.field_mut(field) = count.saturating_sub(1).into();
            }
        }
    }
    let info_of = |address| {
        let (_, info) = found.iter().find(|(engine, _)| engine.node == address)?;
        Some(info)
    };
    let mut info = match info_of(site.local.node) {
        Some(info) => info.clone(),
        None => site.local.json(request).await?,
    };
    for field in SUMMED_FIELDS {
        let mut sum = Value::Null;
        for (_, info) in &found {
            add_report(&mut sum, info[field].clone());
        }
        *info.field_mut(field) = sum;
    }
    let mut labels = info.field_mut("Labels").take().into_items();
    for node in nodes.iter() {
        let state = match info_of(node.address) {
            Some(info) => format!(
                "Docker {}, containers: {}, running: {}",
                info["ServerVersion"].text(),
                info["Containers"],
                info["ContainersRunning"]
            ),
            None => node.absence().to_owned(),
        };
        let drained = site.cluster.is_drained(node.address);
        let drained = if drained { ", drained" } else { "" };
        let (name, address) = (&node.name, node.address);
        labels.push(format!("arpanet.node.{name}={address}, {state}{drained}").into());
    }
    *info.field_mut("Labels") = labels.into();
    Ok(response::ok(&info))
}

/// Returns the sum of the reports of `system df`, without keepers.
pub(crate) async fn disk_usage(site: &Site, request: &Request) -> Result<Response> {
    let mut report = site.nodes().ask_all(request).await?.total();
    for list in ["/Containers", "/ContainerUsage/Items"] {
        if let Some(containers) = report.pointer_mut(list).and_then(Value::as_array_mut) {
            containers.retain(|container| !Container::new(container.clone()).is_unlisted());
        }
    }
    Ok(response::ok(&present_usage(report)))
}
