//! Starts, stops and removes containers on this node.

use std::net::Ipv4Addr;

use super::ipam::LOGICAL_TIME_LABEL;
use super::networks::requested_net;
use super::node_choice::check_socket;
use super::node_view::NodeView;
use super::reconcile::{ReconcileReport, is_made_from};
use super::{Cluster, NodeInner};
use crate::runtime::{Container, ContainerSpec, ContainerState, NetRequest};
use crate::{AppNet, ContainerName, Error, ErrorKind, Result};

impl Cluster {
    /// Runs a container on this node.
    ///
    /// The container is attached to its networks and registered when this returns. Its command starts only after the attachment if the
    /// runtime has [`attach_before_start`](crate::runtime::RuntimeCapabilities::attach_before_start), which Docker lacks. If a container
    /// with the same name and spec is running, nothing changes; if it has exited, it is replaced.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if the name, an address or a published port is in use, or if another service has an ingress port
    /// - [`ErrorKind::Conflict`] if the label `arpanet.node` excludes this node, or if only other nodes have a volume of the container
    /// - [`ErrorKind::NotFound`] if a named network does not exist
    /// - [`ErrorKind::Exhausted`] if a network has no free address
    /// - [`ErrorKind::Unsupported`] if the runtime lacks mounts, published ports or limits, and the spec has them
    /// - errors of the overlay, discovery or runtime
    ///
    /// After an error or a cancellation, everything that was created is removed, except for volumes. The node retries failed
    /// removals in the background.
    pub async fn run(&self, spec: &ContainerSpec) -> Result<Container> {
        let node = &self.node;
        let runtime = node.runtime()?;
        // Mocks of runtimes can lack these two calls.
        if spec.uses_host_resources() {
            runtime.capabilities().check(runtime.name(), spec)?;
        }
        self.check_constraint(spec).await?;
        self.check_volumes(spec)?;
        check_socket(spec)?;
        let mut pending = PendingContainer::begin(node, spec.name.as_ref())?;
        let name = pending.name.clone();
        let bindings = node.bind_requested(&spec.nets)?;
        node.flush_bindings(&bindings).await;
        let mut spec = spec.clone();
        spec.name = Some(name.clone());
        for request in &mut spec.nets {
            *request = node.view().resolve_net(request)?;
        }
        node.check_ingress(&spec, &name)?;
        node.remove_if_failed(&name).await?;
        match runtime.inspect(&name).await {
            Ok(existing) if !is_made_from(&existing.spec, &spec) => {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    format!(
                        "a different container named {name} exists on node {}",
                        node.addr
                    ),
                )
                .with_hint("remove that container first, or choose another name"));
            }
            Ok(existing) if existing.state == ContainerState::Running => return Ok(existing),
            Ok(_) => runtime.remove(&name).await?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        for request in &spec.nets {
            if let NetRequest::Net(net) = request {
                node.view().check_no_overlap(*net)?;
                node.wait_for_free_address(*net).await?;
            }
        }
        let complete_spec = node.complete_spec(&spec, name.clone())?;
        pending.mark_creating(&complete_spec);
        let result = node.create_and_start(&complete_spec, &mut pending).await;
        drop(pending);
        if result.is_err() {
            if let Err(error) = node.remove_if_failed(&name).await {
                tracing::warn!(%name, %error, "could not remove a container that failed to start; retrying");
            }
            node.reconcile_ended_container(&name, true).await;
        }
        result
    }

    /// Stops a container within its grace period, releases its addresses and deregisters its services. Returns the exit
    /// code.
    ///
    /// # Errors
    /// Those of [`Runtime::stop`](crate::Runtime::stop).
    pub async fn stop_container(&self, name: &ContainerName) -> Result<i32> {
        let code = self.node.runtime()?.stop(name).await?;
        self.node.reconcile_ended_container(name, false).await;
        Ok(code)
    }

    /// Kills a container and removes it. A second call does nothing.
    ///
    /// # Errors
    /// Those of [`Runtime::remove`](crate::Runtime::remove).
    pub async fn remove(&self, name: &ContainerName) -> Result<()> {
        self.node.runtime()?.remove(name).await?;
        self.node.reconcile_ended_container(name, true).await;
        Ok(())
    }
}

/// A container that is being created. Dropping this removes the container, unless it has started.
struct PendingContainer<'a> {
    node: &'a NodeInner,
    name: ContainerName,
    addrs: Vec<Ipv4Addr>,
    /// Whether the runtime may have an incomplete container with this name.
    may_exist: bool,
}

impl<'a> PendingContainer<'a> {
    /// Reserves the name, or a generated one.
    fn begin(node: &'a NodeInner, name: Option<&ContainerName>) -> Result<Self> {
        let mut view = node.view();
        let name = match name {
            Some(name) => name.clone(),
            None => view.unused_name()?,
        };
        if !view.starting.insert(name.clone()) {
            let message = format!("a container named {name} is already being started");
            return Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("wait until it has started, or choose another name"));
        }
        Ok(Self {
            node,
            name,
            addrs: Vec::new(),
            may_exist: false,
        })
    }

    /// Notes that the runtime is about to create the container.
    fn mark_creating(&mut self, complete_spec: &ContainerSpec) {
        self.may_exist = true;
        let addrs = complete_spec
            .nets
            .iter()
            .filter_map(|request| match request {
                NetRequest::Addr(addr) => Some(addr.ip()),
                _ => None,
            });
        self.addrs = addrs.collect();
    }
}

impl Drop for PendingContainer<'_> {
    fn drop(&mut self) {
        let mut view = self.node.view();
        view.starting.remove(&self.name);
        view.finish_assignment(self.addrs.drain(..));
        if self.may_exist {
            view.failed_containers.insert(self.name.clone());
            // If the caller was cancelled, the reconciler removes the container.
            self.node.wake_reconciler.notify_one();
        }
    }
}

impl NodeView {
    fn unused_name(&self) -> Result<ContainerName> {
        let is_free = |name: &ContainerName| {
            !self.containers.contains_key(name)
                && !self.starting.contains(name)
                && !self.failed_containers.contains(name)
        };
        let mut number = 1u64;
        loop {
            let name = format!("c{number}").parse()?;
            if is_free(&name) {
                return Ok(name);
            }
            number += 1;
        }
    }
}

impl NodeInner {
    /// Adds everything that the cluster decides: addresses, DNS servers and the logical time of the claims.
    fn complete_spec(&self, spec: &ContainerSpec, name: ContainerName) -> Result<ContainerSpec> {
        let mut view = self.view();
        let mut in_use = std::collections::BTreeSet::new();
        let mut complete_spec = spec.clone();
        let nets: Vec<AppNet> = spec.nets.iter().filter_map(requested_net).collect();
        for (index, net) in nets.iter().enumerate() {
            view.check_no_overlap(*net)?;
            if let Some(overlapping) = nets[..index]
                .iter()
                .find(|overlapping| *overlapping != net && overlapping.overlaps(*net))
            {
                return Err(Error::new(
                    ErrorKind::InvalidInput,
                    format!("{net} overlaps {overlapping}"),
                )
                .with_hint("request only one of them"));
            }
        }
        for request in &mut complete_spec.nets {
            let addr = view.assign_address(self.addr, &name, request, &in_use)?;
            in_use.insert(addr.ip());
            *request = NetRequest::Addr(addr);
        }
        complete_spec.labels.insert(
            LOGICAL_TIME_LABEL.to_owned(),
            view.records.next_logical_time().to_string(),
        );
        complete_spec.name = Some(name);
        if !complete_spec.nets.is_empty() && complete_spec.dns.is_empty() {
            let resolver = self.resolver();
            complete_spec.dns = resolver.servers;
            complete_spec.dns_search.extend(resolver.search);
        }
        Ok(complete_spec)
    }

    /// Removes an incomplete container now, so that the reconciler does not remove a new one of the same name later.
    async fn remove_if_failed(&self, name: &ContainerName) -> Result<()> {
        // The lock keeps a concurrent reconciliation from removing the next container of this name.
        let _applied = self.applied.lock().await;
        if self.view().failed_containers.contains(name) {
            self.remove_failed_container(name).await?;
        }
        Ok(())
    }

    /// Removes all containers that were not started completely.
    pub(super) async fn remove_failed_containers(&self, report: &mut ReconcileReport) {
        let failed = self.view().failed_containers.clone();
        for name in failed {
            if let Err(error) = self.remove_failed_container(&name).await {
                report.container_errors.insert(name, error);
            }
        }
    }

    async fn remove_failed_container(&self, name: &ContainerName) -> Result<()> {
        self.runtime()?.remove(name).await?;
        let mut view = self.view();
        view.failed_containers.remove(name);
        view.containers.remove(name);
        Ok(())
    }

    async fn create_and_start(
        &self,
        spec: &ContainerSpec,
        pending: &mut PendingContainer<'_>,
    ) -> Result<Container> {
        let runtime = self.runtime()?;
        let create_result = runtime.create(spec).await;
        if matches!(&create_result, Err(error) if error.kind() == ErrorKind::Conflict) {
            // Another client has created a container with this name. It does not belong to this node.
            pending.may_exist = false;
        }
        let container = create_result?;
        let name = container.name.clone();
        if runtime.capabilities().attach_before_start {
            self.reconcile_changed_container(container).await?;
        }
        runtime.start(&name).await?;
        let container = runtime.inspect(&name).await?;
        self.reconcile_changed_container(container.clone()).await?;
        pending.may_exist = false;
        Ok(container)
    }

    /// Reconciles a new or changed container immediately, without waiting for the runtime's event.
    async fn reconcile_changed_container(&self, container: Container) -> Result<()> {
        let name = container.name.clone();
        self.view().containers.insert(name.clone(), container);
        self.reconcile()
            .await
            .container_errors
            .remove(&name)
            .map_or(Ok(()), Err)
    }

    /// Reconciles an exited or removed container immediately, without waiting for the runtime's event.
    async fn reconcile_ended_container(&self, name: &ContainerName, is_removed: bool) {
        {
            let mut view = self.view();
            if let Some(container) = view.containers.remove(name)
                && !is_removed
            {
                view.containers.insert(
                    name.clone(),
                    container.state(ContainerState::Exited { code: 0 }),
                );
            }
        }
        if !self.reconcile().await.is_ok() {
            self.wake_reconciler.notify_one();
        }
    }

    /// Removes the containers that the cluster has created on this host.
    pub(super) async fn remove_managed_containers(&self) -> Result<()> {
        let Some(runtime) = &self.runtime else {
            return Ok(());
        };
        let mut results = Vec::new();
        for container in runtime.list().await? {
            if container.spec.labels.contains_key(LOGICAL_TIME_LABEL) {
                results.push(runtime.remove(&container.name).await);
            }
        }
        results.into_iter().collect()
    }
}
