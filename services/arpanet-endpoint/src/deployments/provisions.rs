//! Provides the image, the networks and the files that the containers of a [`Template`] need.

use std::path::Path;
use std::time::Duration;

use arpanet_core::network::NetworkSettings;
use arpanet_core::runtime::{PullPolicy, PullRequest, RegistryCredentials};
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::template::{Template, default_network};
use crate::decisions::ownership::is_foreign;
use crate::decisions::request::ContainerRequest;
use crate::docker::labels;
use crate::error::Fault;
use crate::files::uploads;
use crate::images::{ClusterImage, resolve};
use crate::model::{AnyContainer, ContainerSummary};
use crate::networks;
use crate::services::Services;
use crate::services::creation::{self, Created};
use crate::transport::requests::ReleaseKeepers;
use crate::transport::{ClusterLock, Lease, RETRY_INTERVAL, RemovalOptions, Site};

/// Time in which the network of removed containers becomes unused.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the image of a template. This node pulls it if the policy says so, and calls `before_pull` first.
pub(super) async fn image(
    services: &Services,
    template: &Template,
    credentials: Option<&RegistryCredentials>,
    before_pull: impl FnOnce(),
) -> Result<ClusterImage> {
    let (name, policy) = (template.image(), template.spec.container.pull);
    let mut image = resolve(&services.images, name).await?;
    if policy == PullPolicy::Always || (policy == PullPolicy::Missing && image.is_none()) {
        before_pull();
        let request = PullRequest::new(name).policy(PullPolicy::Always);
        let request = request.credentials(credentials.cloned());
        let pull = services.site.cluster.runtime()?.pull(&request).await?;
        pull.finish().await?;
        image = resolve(&services.images, name).await?;
    }
    let image = image.ok_or_else(|| {
        Error::new(ErrorKind::NotFound, format!("no node has the image {name}"))
            .with_hint("check its name, or build or pull it on any node")
    })?;
    check_files(template, &image).map(|()| image)
}

/// A file in a mount would overwrite data, while the predecessor still runs.
fn check_files(template: &Template, image: &ClusterImage) -> Result<()> {
    for mount in image.mounts_with(&template.replica(0, "")) {
        let mut paths = template.spec.files.iter().map(|file| &file.path);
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

/// Fails if the spec names a network that does not exist, or needs one that another project owns.
pub(super) fn check_networks(site: &Site, template: &Template) -> Result<()> {
    if let Some(name) = template.default_network()
        && let Some(owner) = foreign_owner(site, &template.project)
    {
        let message = format!("the network {name} belongs to the project {owner}");
        let error = Error::new(ErrorKind::Conflict, message);
        return Err(error.with_hint("give the project another name"));
    }
    let mut names = template.named_networks().into_iter();
    let Some(name) = names.find(|name| !site.is_cluster_network(name)) else {
        return Ok(());
    };
    let error = Error::new(
        ErrorKind::NotFound,
        format!("the network {name} does not exist"),
    );
    Err(error.with_hint(format!("create it with arpanet2 networks create {name}")))
}

/// Creates the network of the project if the template needs it. It is not removed as long as the caller has the lease.
pub(super) async fn hold_network(site: &Site, template: &Template) -> Result<Lease> {
    let project = &template.project;
    let lease = site.lock(ClusterLock::Project(project.clone())).await?;
    let Some(name) = template.default_network() else {
        return Ok(lease);
    };
    networks::revive(site, &name).await?;
    let _lock = site.lock(ClusterLock::Network(name.clone())).await?;
    check_networks(site, template)?;
    if !site.is_cluster_network(&name) {
        // With these labels, Compose accepts the network for its services of the same project.
        let all = [
            (labels::PROJECT, project.as_str()),
            (labels::NETWORK, "default"),
        ];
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

/// Creates a container with the files of its template. After a failure, no incomplete container remains on a reachable node.
pub(super) async fn create(
    services: &Services,
    template: &Template,
    request: ContainerRequest,
) -> Result<Created> {
    let created = creation::create(services, request).await?;
    let (engine, id) = (&created.engine, created.container.id());
    if !template.archive.is_empty()
        && let Err(error) = uploads::send(engine, id, &template.archive).await
    {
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
