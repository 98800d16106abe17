//! The containers of the engine, and which of them arpanet2 manages.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::runtime::{Container, ContainerState, NetRequest};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{ContainerName, ErrorKind, Result};
use bollard::models::ContainerInspectResponse;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::client::EngineClient;
use crate::creator_settings;
use crate::driver_endpoints::{self, DriverNetworkCache};
use crate::error::{backend_error, if_found};
use crate::fixed_addresses::{fixed_addresses, is_stopped_with_fixed_address};
use crate::image::{DefaultsCache, ImageDefaults};
use crate::label_store::{LabelChanges, LabelStore};
use crate::spec::{InspectedContainer, container_name, from_inspection};
use crate::watched::{Inspection, WatchedContainers};

#[derive(Debug)]
pub(crate) struct ContainerInventory {
    pub(crate) client: EngineClient,
    pub(crate) label_store: Arc<LabelStore>,
    driver_networks: DriverNetworkCache,
    /// Ids of containers without any settings of arpanet2. They are inspected again only if a label changes, or if they join a
    /// network of our driver.
    unmanaged: Mutex<BTreeSet<String>>,
    /// Ids of containers whose invalid settings were logged.
    logged_problems: Mutex<BTreeSet<String>>,
    image_defaults: DefaultsCache,
    pub(crate) watched: WatchedContainers,
}

impl ContainerInventory {
    pub(crate) fn new(socket: PathBuf, label_store: LabelStore) -> Self {
        Self {
            client: EngineClient::new(socket),
            label_store: Arc::new(label_store),
            driver_networks: DriverNetworkCache::default(),
            unmanaged: Mutex::default(),
            logged_problems: Mutex::default(),
            image_defaults: DefaultsCache::default(),
            watched: WatchedContainers::default(),
        }
    }

    /// Returns the container with this name, also if another client created it.
    pub(crate) async fn get(&self, name: &ContainerName) -> Result<InspectedContainer> {
        self.convert(&self.inspect(name).await?).await
    }

    pub(crate) async fn convert(
        &self,
        inspected: &ContainerInspectResponse,
    ) -> Result<InspectedContainer> {
        let image = self.fetch_image_defaults(inspected).await?;
        self.to_inspected_container(inspected, image.as_ref()).await
    }

    /// Same as [`inspect`](Self::inspect), for a caller that needs only what stays the same while a container runs.
    pub(crate) async fn watched_or_inspect(&self, name: &ContainerName) -> Result<Inspection> {
        match self.watched.find(name) {
            Some(known) => Ok(known),
            None => self.inspect(name).await.map(Arc::new),
        }
    }

    /// Returns the container with this name without inspecting its image, which can be slow or damaged. Only the state is
    /// reliable, because settings can come from the image.
    pub(crate) async fn get_without_image(
        &self,
        name: &ContainerName,
    ) -> Result<InspectedContainer> {
        let inspected = self.inspect(name).await?;
        from_inspection(
            &inspected,
            &LabelChanges::new(),
            Some(&ImageDefaults::default()),
        )
    }

    pub(crate) async fn inspect(&self, name: &ContainerName) -> Result<ContainerInspectResponse> {
        let missing =
            || backend_error(ErrorKind::NotFound, format!("there is no container {name}"));
        match self.client.inspect_container(name.as_str()).await {
            // The engine also accepts a prefix of an id as a name.
            Ok(inspected) if container_name(&inspected)? != *name => Err(missing()),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(missing()),
            other => other,
        }
    }

    /// Returns the container with this id and its inspection, or `None` if arpanet2 does not manage it. Uses the [watched](crate::watched) one.
    ///
    /// # Errors
    /// Errors of the engine, also for the container's image, because the settings are unknown without it.
    pub(crate) async fn managed_container(
        &self,
        id: &str,
    ) -> Result<Option<(Container, Inspection)>> {
        let inspected = match self.watched.get(id) {
            Some(known) => known,
            None => Arc::new(self.client.inspect_container(id).await?),
        };
        let image = self.fetch_image_defaults(&inspected).await?;
        let container = self
            .to_managed_container(&inspected, image.as_ref())
            .await?;
        Ok(container.zip(Some(inspected)))
    }

    /// Works like [`managed_container`](Self::managed_container), but reports a failed inspection of the image as a problem of
    /// the container.
    async fn managed_container_for_list(&self, id: &str) -> Result<Option<Container>> {
        let inspected = self.client.inspect_container(id).await?;
        let image = self.fetch_image_defaults(&inspected).await;
        let image = image.unwrap_or_else(|error| {
            tracing::debug!(container = id, %error, "cannot inspect an image");
            None
        });
        self.to_managed_container(&inspected, image.as_ref()).await
    }

    async fn to_managed_container(
        &self,
        inspected: &ContainerInspectResponse,
        image: Option<&ImageDefaults>,
    ) -> Result<Option<Container>> {
        let id = inspected.id.as_deref().unwrap_or_default();
        let converted = self.to_inspected_container(inspected, image).await?;
        if !converted.is_managed {
            // Docker 28 sends no event if the first start fails, so each list inspects the container again.
            if converted.container.state != ContainerState::Created {
                self.unmanaged.lock().insert(id.to_owned());
            }
            return Ok(None);
        }
        // An earlier inspection can end after `mark_changed`.
        self.mark_changed(id);
        let container = converted.container;
        let problems = &container.problems;
        if !problems.is_empty() && self.logged_problems.lock().insert(id.to_owned()) {
            tracing::warn!(container = %container.name, ?problems, "a container has invalid settings");
        }
        Ok(Some(container))
    }

    /// Returns the defaults of a container's image if its settings depend on them; see [`creator_settings::from_container`].
    async fn fetch_image_defaults(
        &self,
        inspected: &ContainerInspectResponse,
    ) -> Result<Option<ImageDefaults>> {
        match creator_settings::needs_image_defaults(inspected) {
            true => self.image_defaults.get(&self.client, inspected).await,
            false => Ok(Some(ImageDefaults::default())),
        }
    }

    async fn to_inspected_container(
        &self,
        inspected: &ContainerInspectResponse,
        image: Option<&ImageDefaults>,
    ) -> Result<InspectedContainer> {
        let id = inspected.id.as_deref().unwrap_or_default();
        let mut container = from_inspection(inspected, &self.label_store.get(id), image)?;
        let endpoints = self
            .driver_networks
            .endpoints(&self.client, inspected)
            .await?;
        if !endpoints.is_empty() {
            container.is_managed = true;
            let needs_engine_dns = self
                .driver_networks
                .needs_engine_dns(&self.client, inspected);
            container.container.needs_engine_dns = needs_engine_dns.await?;
            let order = self.driver_networks.network_order(&self.client, inspected);
            container.container.network_order = order.await?;
        }
        driver_endpoints::add_to_container(&mut container.container, endpoints);
        if container.container.state != ContainerState::Running {
            for addr in fixed_addresses(&self.client, inspected).await? {
                let (nets, request) = (&mut container.container.spec.nets, NetRequest::Addr(addr));
                if !nets.contains(&request) {
                    nets.push(request);
                }
                container.is_managed = true;
            }
            // Its end must not look like a removal.
            let has_ended = container.started_at.is_some() || container.container.failure.is_some();
            if has_ended && !container.is_managed {
                container.is_managed = self
                    .driver_networks
                    .is_connected(&self.client, inspected)
                    .await?;
            }
        }
        Ok(container)
    }

    /// Returns the ids of all containers that arpanet2 may manage. Removes cached data and label changes of deleted containers.
    pub(crate) async fn managed_candidates(&self) -> Result<Vec<String>> {
        let ids_with_changes = self.label_store.container_ids();
        let listed = self.client.list_containers().await?;
        self.image_defaults.retain(|image| {
            let mut images = listed
                .iter()
                .filter_map(|container| container.image_id.as_deref());
            images.any(|used| used == image)
        });
        // The engine sends no event when it connects a stopped container to a network.
        for container in listed
            .iter()
            .filter(|listed| is_stopped_with_fixed_address(listed))
        {
            self.mark_changed(container.id.as_deref().unwrap_or_default());
        }
        let ids: Vec<String> = listed
            .into_iter()
            .filter_map(|container| container.id)
            .collect();
        let existing: BTreeSet<&String> = ids.iter().collect();
        self.logged_problems
            .lock()
            .retain(|id| existing.contains(id));
        self.unmanaged.lock().retain(|id| existing.contains(id));
        // The ids with changes were read before the list, so new containers are not affected.
        self.remove_label_changes(ids_with_changes.iter().filter(|id| !existing.contains(id)));
        let candidates = ids.iter().filter(|id| self.may_be_managed(id));
        Ok(candidates.cloned().collect())
    }

    pub(crate) fn may_be_managed(&self, id: &str) -> bool {
        !self.unmanaged.lock().contains(id)
    }

    /// Makes sure that a container is inspected again, after a label has changed or it has joined a network of our driver.
    pub(crate) fn mark_changed(&self, id: &str) {
        self.unmanaged.lock().remove(id);
    }

    /// Removes the label changes of deleted containers in the background.
    pub(crate) fn remove_label_changes<'a>(&self, ids: impl IntoIterator<Item = &'a String>) {
        let ids_with_changes = self.label_store.container_ids();
        let deleted: BTreeSet<String> = ids
            .into_iter()
            .filter(|id| ids_with_changes.contains(*id))
            .cloned()
            .collect();
        if deleted.is_empty() {
            return;
        }
        let label_store = Arc::clone(&self.label_store);
        spawn_boxed(async move {
            if let Err(error) = label_store.remove(&deleted).await {
                // The next list repeats this.
                tracing::warn!(%error, "cannot remove the labels of deleted containers");
            }
        });
    }

    /// Returns all managed containers, sorted by name.
    pub(crate) async fn list(&self) -> Result<Vec<Container>> {
        let ids = self.managed_candidates().await?;
        let results = join_all(ids.iter().map(|id| self.managed_container_for_list(id))).await;
        let mut containers = Vec::new();
        for result in results {
            // A container can be removed in the meantime.
            containers.extend(if_found(result)?.flatten());
        }
        containers.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(containers)
    }
}
