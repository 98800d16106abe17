//! Provides the image, the networks and the files that the containers of a [`ValidSpec`] need.

use std::path::Path;
use std::time::Duration;

use arpanet_core::network::NetworkSettings;
use arpanet_core::runtime::{PullPolicy, PullRequest, RegistryCredentials};
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::spec::{ValidSpec, default_network};
use crate::decisions::ownership::is_foreign;
use crate::decisions::request::ContainerRequest;
use crate::docker::{Settings, labels};
use crate::error::Fault;
use crate::files::uploads::{self, Upload};
use crate::images::{ClusterImage, resolve};
use crate::model::{AnyContainer, ContainerSummary};
use crate::networks;
use crate::services::Services;
use crate::services::creation::{self, Created};
use crate::transport::requests::ReleaseKeepers;
use crate::transport::{ClusterLock, Lease, Node, RETRY_INTERVAL, RemovalOptions, Site};

/// Time in which the network of removed containers becomes unused.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the image of a spec. This node pulls it if the policy says so, and calls `before_pull` first.
pub(super) async fn image(
    services: &Services,
    valid: &ValidSpec,
    credentials: Option<&RegistryCredentials>,
    before_pull: impl FnOnce(),
) -> Result<ClusterImage> {
    let (site, name, policy) = (&services.site, valid.image(), valid.spec.container.pull);
    let mut image = resolve(&services.images, name).await?;
    if policy == PullPolicy::Always || (policy == PullPolicy::Missing && image.is_none()) {
        before_pull();
        let request = PullRequest::new(name).policy(PullPolicy::Always);
        let request = request.credentials(credentials.cloned());
        let pull = async { site.cluster.runtime()?.pull(&request).await?.finish().await };
        let explain = |error| explain_missing(site, name, policy == PullPolicy::Missing, error);
        pull.await.map_err(explain)?;
        image = resolve(&services.images, name).await?;
    }
    let image = image.ok_or_else(|| {
        let error = Error::new(ErrorKind::NotFound, format!("no node has the image {name}"));
        let hint = "check its name, or build or pull it on any node";
        explain_missing(site, name, true, error.with_hint(hint))
    })?;
    check_files(valid, &image).map(|()| image)
}

/// Names the nodes that are down, if a registry or the cluster lacks an image that any node `could_have`.
fn explain_missing(site: &Site, name: &str, could_have: bool, error: Error) -> Error {
    let nodes = site.nodes();
    let is_down = |node: &&Node| node.info().is_some() && node.engine.is_none();
    let down = Vec::from_iter(nodes.iter().filter(is_down).map(|node| &*node.name));
    if down.is_empty() || !could_have {
        return error;
    }
    let message = format!(
        "no reachable node has the image {name}, and {} can have it: {error}",
        down.join(" or ")
    );
    // A registry rejects the request for a repository that does not exist as it rejects wrong credentials.
    let kind = if error.kind() == ErrorKind::NotFound {
        ErrorKind::Unavailable
    } else {
        error.kind()
    };
    Error::new(kind, message).with_hint("start that node, or build or pull the image on another one; a rollback does not need its name")
}

/// A file in a mount would overwrite data, while the predecessor still runs.
fn check_files(valid: &ValidSpec, image: &ClusterImage) -> Result<()> {
    for mount in image.facts().mounts_with(&valid.replica("")) {
        let mut paths = valid.spec.files.iter().map(|file| &file.path);
        if let Some(path) = paths.find(|path| Path::new(path).starts_with(&mount.target)) {
            let message = format!("the file {path} would be in the mount at {}", mount.target);
            let error = Error::new(ErrorKind::InvalidInput, message);
            return Err(
                error.with_hint("give it a path outside of volumes, also of those of the image")
            );
        }
    }
    Ok(())
}

/// Returns the other project that owns the network `PROJECT_default`, as Compose's project `acme` can own `acme_shop_default`.
fn foreign_owner(site: &Site, project: &str) -> Option<String> {
    let mut network = site.cluster.engine_network(&default_network(project))?;
    let owner = network.settings.labels.remove(labels::PROJECT);
    owner.filter(|owner| is_foreign(owner, project))
}

/// Returns the network of a project, if the service API creates it for a container with these settings.
pub(super) fn own_network(settings: &Settings) -> Option<String> {
    let name = default_network(settings.labels().get(labels::PROJECT));
    (settings.labels().is_applied() && settings.networks() == [name.clone()].into()).then_some(name)
}

/// Fails if another project owns the [network](own_network) of a container.
fn check_owner(site: &Site, settings: &Settings) -> Result<()> {
    let owner = foreign_owner(site, settings.labels().get(labels::PROJECT));
    let Some((name, owner)) = own_network(settings).zip(owner) else {
        return Ok(());
    };
    let message = format!("the network {name} belongs to the project {owner}");
    Err(Error::new(ErrorKind::Conflict, message).with_hint("give the project another name"))
}

/// Fails if the spec names a network that does not exist, or needs one that another project owns.
pub(super) fn check_networks(site: &Site, valid: &ValidSpec) -> Result<()> {
    let mut names = valid.named_networks().into_iter().peekable();
    if names.peek().is_none() {
        return check_owner(site, &valid.command(&[]));
    }
    let Some(name) = names.find(|name| !site.is_cluster_network(name)) else {
        return Ok(());
    };
    let message = format!("the network {name} does not exist");
    let error = Error::new(ErrorKind::NotFound, message);
    Err(error.with_hint(format!("create it with arpanet2 networks create {name}")))
}

/// Creates the network of the project if a container needs it. It is not removed as long as the caller has the lease.
pub(super) async fn hold_network(site: &Site, container: &Settings) -> Result<Lease> {
    let project = container.labels().get(labels::PROJECT);
    let lease = site.lock(ClusterLock::Project(project.to_owned())).await?;
    let Some(name) = own_network(container) else {
        return Ok(lease);
    };
    networks::revive(site, &name).await?;
    let _lock = site.lock(ClusterLock::Network(name.clone())).await?;
    check_owner(site, container)?;
    if !site.is_cluster_network(&name) {
        // With these labels, Compose accepts the network for its services of the same project.
        let all = [(labels::PROJECT, project), (labels::NETWORK, "default")];
        let mut settings = NetworkSettings::default();
        settings.labels = all
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        let subnet = site.cluster.choose_subnet().await?;
        site.cluster
            .add_network(&name, subnet.net(), settings)
            .await?;
        // The next holder of the lock must know the network. The creation of a container reports an engine that lacks it.
        let nodes = site.nodes();
        let dockers = nodes.with(|info| !info.is_podman).into_iter();
        let engines = dockers.filter_map(|node| nodes.engine(node));
        join_all(Vec::from_iter(
            engines.map(|engine| networks::wait_on(site, engine, &name)),
        ))
        .await;
    }
    Ok(lease)
}

/// Removes the network of a project that has no containers. If that fails, a prune can remove it.
pub(super) async fn release_network(services: &Services, project: &str) {
    let (site, name) = (&services.site, default_network(project));
    let Ok(_lease) = site.lock(ClusterLock::Project(project.to_owned())).await else {
        return;
    };
    let (nodes, removals) = (site.nodes(), services.inventories.removals());
    let is_user = |known: &ContainerSummary| {
        known.labels().get(labels::PROJECT) == project && !removals.covers(known)
    };
    let is_own = site.is_cluster_network(&name) && foreign_owner(site, project).is_none();
    if !is_own || nodes.containers().any(is_user) {
        return;
    }
    // Deputies keep the network, and all nodes must learn that the addresses in it are free.
    let _ = nodes.ask_each(ReleaseKeepers::with()).await;
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while let Err(error) = site.cluster.remove_unused_network(&name).await {
        if Instant::now() < deadline {
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        return tracing::debug!(%error, name, "the network of a project without containers stays");
    }
}

/// Creates a container with its files. After a failure, no incomplete container remains on a reachable node.
pub(super) async fn create(
    services: &Services,
    files: &[Upload],
    request: ContainerRequest,
) -> Result<Created> {
    let created = creation::create(services, request).await?;
    let (engine, id) = (&created.engine, created.container.id());
    for upload in files {
        let Err(error) = uploads::send(engine, id, upload).await else {
            continue;
        };
        let _ = engine.remove(id, RemovalOptions::PLAIN).await;
        let error = error.context("could not write the files of the spec");
        return Err(match error.fault {
            // Engines have no other status for an archive that does not fit the image.
            Fault::Internal => error.with_fault(Fault::Invalid).with_hint(
                "a file cannot replace a directory of the image, or be below one of its files",
            ),
            _ => error,
        }
        .into());
    }
    Ok(created)
}
