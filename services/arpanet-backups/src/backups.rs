//! The calls of backups on one node. Each becomes a task of the node that must run it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use arpanet_core::backup::{
    Backup, BackupSettings, Backups, BackupsStatus, RecoveryRequest, RecoveryStep, RestoreRequest,
    Restored, ServiceBackups,
};
use arpanet_core::cluster::CallStream;
use arpanet_core::{ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::DataHolder;
use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::backup::check_is_up;
use crate::catalog::{Holder, repository_path};
use crate::context::{Context, Setup, error, is_up, no_backups};
use crate::peers::{self, Call, Stream};
use crate::{settings, status, store, tasks};

/// Backups on one node. Each node with a Docker engine has this, and all give the same results.
#[derive(Debug)]
pub struct NodeBackups(Arc<Context>);

/// Fails unless a text is the name of a service, a container or a project.
fn check_name(name: &str) -> Result<()> {
    repository_path(name.strip_suffix('/').unwrap_or(name)).map(drop)
}

impl NodeBackups {
    /// Returns the calls, and the task that runs them and the scheduled backups. Cancelling that task interrupts them safely.
    pub fn new(setup: Setup) -> (Self, BoxFuture<'static, ()>) {
        let (jobs, receiver) = mpsc::unbounded_channel();
        let context = Arc::new(Context::new(setup, jobs));
        let task = tasks::run(Arc::clone(&context), receiver).boxed();
        (Self(context), task)
    }

    /// See [`BackupCatalog::holders`](arpanet_endpoint::BackupCatalog::holders).
    #[must_use]
    pub fn holders(&self) -> BTreeMap<String, DataHolder> {
        let (catalog, mut all) = (self.0.catalog(), BTreeMap::new());
        for name in catalog.holders.keys() {
            let mut repositories = catalog.repositories.get(name).into_iter().flatten();
            let has_backups = repositories.any(|repository| !repository.snapshots.is_empty());
            let data = catalog.holder(name).map(|holder| &holder.data);
            let data = data.filter(|data| has_backups || data.restoring.is_some());
            all.extend(data.map(|data| (name.clone(), data.clone())));
        }
        all
    }

    /// Serves one call of another node. The caller must have authenticated that node as a member of the cluster.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn serve(&self, stream: impl CallStream) -> io::Result<()> {
        let mut stream: Stream = Box::new(stream);
        match peers::receive(&mut stream).await? {
            Call::Open(path) => {
                let directory = store::directory(&self.0.directories.store, &path);
                store::serve(directory.map_err(io::Error::other)?, stream).await
            }
            call => {
                (self.0.jobs.send((call, stream))).map_err(|_| io::ErrorKind::BrokenPipe.into())
            }
        }
    }

    async fn call<T: DeserializeOwned>(&self, node: NodeAddr, call: Call) -> Result<T> {
        peers::ask(&self.0, &self.0.host.data().await?, node, &call).await
    }

    /// Makes a call on the service's node if that is up, so that it does not overlap with a backup.
    async fn call_near_data(&self, name: &str, call: fn(String) -> Call) -> Result<()> {
        let data = self.0.host.data().await?;
        repository_path(name)?;
        let subjects = (self.0.subjects(&data).into_iter()).filter(|it| it.name == name);
        let node = subjects
            .map(|it| it.holder.node)
            .find(|node| is_up(&data, *node));
        self.call(node.unwrap_or(self.0.node), call(name.to_owned()))
            .await
    }
}

#[async_trait]
impl Backups for NodeBackups {
    async fn list(&self) -> Result<BackupsStatus> {
        Ok(status::describe(&self.0, &self.0.host.data().await?))
    }

    async fn set(&self, changes: &BackupSettings) -> Result<BackupsStatus> {
        let data = self.0.host.data().await?;
        self.0.clean_up(&data).await?;
        settings::change(&self.0, &data, changes.clone()).await?;
        self.list().await
    }

    async fn password(&self, name: &str) -> Result<String> {
        let (context, data) = (&self.0, self.0.host.data().await?);
        let mut password = None;
        if !name.is_empty() {
            repository_path(name)?;
            let history = context.history(&data, name);
            let latest = history.backups.first().ok_or_else(|| no_backups(name))?;
            // A repository gets a new password within a minute.
            password = context.password_with(&latest.repository.key);
        }
        let present = context.password(&data).await?;
        if password.as_ref().is_none_or(|own| *own == present) {
            context.note_known_password(&present).await?;
        }
        Ok(password.unwrap_or(present))
    }

    async fn create(&self, name: &str) -> Result<Backup> {
        check_name(name)?;
        self.call(self.0.node, Call::Create(name.to_owned())).await
    }

    async fn restore(&self, request: &RestoreRequest) -> Result<Restored> {
        check_name(&request.service)?;
        request.into.as_deref().map(check_name).transpose()?;
        self.call(self.0.node, Call::Restore(request.clone())).await
    }

    async fn recover(&self, request: &RecoveryRequest) -> Result<Vec<RecoveryStep>> {
        self.call(self.0.node, Call::Recover(request.clone())).await
    }

    async fn hand_over(&self, node: NodeAddr) -> Result<Vec<String>> {
        let catalog = self.0.catalog();
        if catalog
            .all_repositories()
            .all(|it| it.place.node() != Some(node))
        {
            return Ok(Vec::new());
        }
        self.call(node, Call::HandOver).await
    }

    async fn decline_restore(&self, name: &str) -> Result<()> {
        let (context, data) = (&self.0, self.0.host.data().await?);
        repository_path(name)?;
        for subject in data
            .subjects()
            .iter()
            .filter(|subject| subject.name == name)
        {
            check_is_up(&data, subject)?;
        }
        let has_waited = data.decline(name).await?;
        match context.history(&data, name).holder {
            Some(holder) if data.is_given_up(&holder.data) => {
                let decline = |holder: &mut Holder| holder.data.is_gone = true;
                context.change_holder(name, holder.data.node, decline).await
            }
            None if !has_waited => Err(error(
                ErrorKind::NotFound,
                format!("{name} waits for no data"),
                "arpanet2 status shows the services that do",
            )),
            _ => Ok(()),
        }
    }

    async fn check(&self, name: &str) -> Result<ServiceBackups> {
        self.call_near_data(name, Call::Check).await?;
        self.0.secrets.sync().await;
        let mut services = self.list().await?.services.into_iter();
        services
            .find(|service| service.name == name)
            .ok_or_else(|| no_backups(name))
    }

    async fn remove(&self, name: &str) -> Result<()> {
        let (catalog, prefix) = (self.0.catalog(), format!("{name}@"));
        let all = catalog.repositories.keys().chain(catalog.holders.keys());
        let replicas = BTreeSet::from_iter(all.filter(|other| other.starts_with(&prefix)));
        for replica in &replicas {
            self.call_near_data(replica, Call::Remove).await?;
        }
        match self.call_near_data(name, Call::Remove).await {
            Err(error) if error.kind() == ErrorKind::NotFound && !replicas.is_empty() => Ok(()),
            result => result,
        }
    }
}
