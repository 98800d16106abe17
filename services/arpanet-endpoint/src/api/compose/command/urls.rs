//! Delays the response to a client's last start until its URLs serve.
//!
//! An earlier start must not wait, because a container can need a later one before it listens.

use std::collections::BTreeSet;

use arpanet_core::application::ServingState;
use futures_util::future::try_join_all;

use super::Command;
use super::journal::Part;
use crate::api::compose::Client;
use crate::docker::{Container, ContainerId, ContainerKeyBuf, Settings, Status, labels};
use crate::error::Result;
use crate::inventory::Inventories;
use crate::model::{
    AnyContainer, ContainerSummary, Order, Place, ServiceId, UrlClaim, stores_data,
};
use crate::services::urls::closed_ports;
use crate::services::urls::routes::Routes;
use crate::transport::{Engine, Nodes};

/// Whether a container has URLs, and no deploy waits until it listens.
pub(super) fn needs_confirmation(container: &Container) -> bool {
    let order = container.generation().unwrap_or_default().order;
    UrlClaim::of(container.labels()).is_some()
        && (container.place() != Place::Next || order == Order::DeployOnData)
}

/// Whether a project has a stopped replica that Compose might start next. `requested` has the keys of those that it has started.
fn can_start_more(nodes: &Nodes, project: &str, requested: &BTreeSet<ContainerKeyBuf>) -> bool {
    let is_finished_job = |known: &ContainerSummary| {
        known.state() == ServingState::Stopped && !known.is_stopped_by_command()
    };
    nodes.containers().any(|known| {
        !known.is_running
            && known.labels().get(labels::PROJECT) == project
            && known.managed_service().is_some()
            && known.place() == Place::Current
            && !is_finished_job(known)
            && !requested.contains(known.key())
    })
}

/// Compose does not start a running container again, so the same `up` would succeed. A container with data stays, because it might be migrating that.
async fn stop_failed(engine: &Engine, id: &ContainerId, settings: &Settings) {
    if !stores_data(&settings.mounts(), settings.labels()) {
        let _ = engine.stop(id).await;
    }
}

/// Waits until a started container listens, and so do the services that its directives name.
async fn wait_until_served(
    nodes: &Nodes,
    engine: &Engine,
    id: &ContainerId,
    settings: &Settings,
) -> Result<()> {
    closed_ports::wait_until_open(engine, id).await?;
    let Some(claim) = UrlClaim::of(settings.labels()) else {
        return Ok(());
    };
    let all_labels = settings.labels();
    let user = format!(
        "{}/{}",
        all_labels.get(labels::PROJECT),
        all_labels.get(labels::SERVICE)
    );
    closed_ports::wait_for_upstreams(nodes, &user, &claim.upstreams).await
}

/// Confirms a start that belongs to no command, as that of `docker run`. `container` is the inspection from before the start.
///
/// `docker start` does not wait, because nothing shows which containers its client starts next.
pub(super) async fn confirm_single(
    inventories: &Inventories,
    engine: &Engine,
    container: &Container,
    client: Client,
) -> Result<()> {
    let is_first = container.status() == Status::Created;
    // After a failed start, `docker run --rm` would wait for the removal of a container that still runs.
    if container.is_transient()
        || !needs_confirmation(container)
        || !(is_first || client.is_compose())
    {
        return Ok(());
    }
    // The inventories can lag behind the starts of the other replicas, so only other services count.
    let (project, nodes) = (
        container.labels().get(labels::PROJECT),
        inventories.site.nodes(),
    );
    let replicas = nodes
        .containers()
        .filter(|it| it.unit() == container.unit());
    let mut own = BTreeSet::from_iter(replicas.map(|known| known.key().to_owned()));
    own.insert(container.key().to_owned());
    if !can_start_more(&nodes, project, &own) {
        let settings = container.settings();
        let result = wait_until_served(&nodes, engine, container.id(), &settings).await;
        if result.is_err() && client.is_compose() {
            stop_failed(engine, container.id(), &settings).await;
        }
        result?;
    }
    if !is_first {
        return Ok(());
    }
    let service = ServiceId::of(container.name(), container.labels());
    Routes::none(&service).wait_for_changes(inventories).await
}

impl Command {
    /// After the last start, waits until the started containers listen at the ports behind their URLs. The services in their directives must listen, too.
    pub(super) async fn confirm_ports(&self) -> Result<()> {
        let nodes = self.nodes();
        let (started, routes) = {
            let journal = self.journal.lock();
            // The command itself can have stopped its orphans.
            let mut settled = journal.requested.clone();
            settled.extend(journal.orphans().map(|held| held.part.key().to_owned()));
            if !journal.has_started_all(&nodes) || can_start_more(&nodes, &self.project, &settled) {
                return Ok(());
            }
            // Each of several parallel starts waits, because the first one that returns removes the orphans.
            (journal.unconfirmed.clone(), journal.earlier_routes.clone())
        };
        let confirm = async |part: &Part| {
            let Some(engine) = nodes.engine(part.node) else {
                return Ok(());
            };
            let result = wait_until_served(&nodes, engine, &part.id, &part.settings).await;
            result.inspect_err(|_| {
                self.journal.lock().failed.insert(part.service().to_owned());
            })
        };
        let mut result = try_join_all(Vec::from_iter(started.iter().map(confirm)))
            .await
            .map(drop);
        if let Some(routes) = routes.filter(|_| result.is_ok()) {
            result = Box::pin(routes.wait_for_upstreams(&self.inventories)).await;
        }
        let Err(error) = result else {
            return Ok(());
        };
        let (is_first, failed) = {
            let mut journal = self.journal.lock();
            if journal.is_operation {
                journal.note_failure(&error);
            }
            (journal.held.is_empty(), journal.failed.clone())
        };
        let has_failed = |part: &&Part| failed.contains(part.service());
        for part in started.iter().filter(|_| is_first).filter(has_failed) {
            if let Some(engine) = nodes.engine(part.node) {
                stop_failed(engine, &part.id, &part.settings).await;
            }
        }
        Err(error)
    }

    /// After the last start, waits until the proxy has the routes that the command has changed.
    pub(super) async fn confirm_routes(&self) -> Result<()> {
        let earlier = {
            let journal = self.journal.lock();
            (journal.earlier_routes.clone()).filter(|_| journal.has_started_all(&self.nodes()))
        };
        match earlier {
            Some(routes) => routes.wait_for_changes(&self.inventories).await,
            None => Ok(()),
        }
    }

    /// Records the routes of the project before the command's first creation.
    pub(super) fn note_routes(&self) {
        if self.journal.lock().earlier_routes.is_none() {
            let routes = Routes::of_project(&self.inventories, &self.project);
            self.journal.lock().earlier_routes.get_or_insert(routes);
        }
    }
}
