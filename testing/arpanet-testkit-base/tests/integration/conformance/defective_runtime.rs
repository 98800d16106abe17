//! A runtime with one defect.

use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, Exec, ExecSpec, LogOptions, Output, Pull, PullPhase,
    PullPolicy, PullProgress, PullRequest, PulledImage, ResolverConfig, RuntimeCapabilities,
};
use arpanet_core::watch::{Watch, WatchHub};
use arpanet_core::{ContainerName, Error, ErrorKind, Result, Runtime};
use arpanet_testkit_base::simulation::MemoryRuntime;
use async_trait::async_trait;
use tokio::sync::mpsc;

use self::RuntimeDefect::*;
use crate::conformance::defective::Defective;

/// The defect of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuntimeDefect {
    NoNamespaceBeforeStart,
    IgnoresSpecConflicts,
    ReplacesOnCreate,
    InternalErrorForUnknown,
    RecreatesOnSecondStart,
    StopReturnsZero,
    FailsSecondRemoval,
    ListsInReverse,
    SendsOnlySnapshot,
    IgnoresTail,
    IgnoresFollow,
    RunsCommandsInStoppedContainers,
    DropsEnvironment,
    IgnoresLabelChanges,
    IgnoresResolverChanges,
    PullsExistingImages,
    IgnoresNeverPolicy,
    ReportsNoProgress,
    FindsEveryImage,
    IgnoresPolicyOfContainers,
}

/// Each defect, and the test that must detect it.
pub(crate) const DEFECTS: &[(RuntimeDefect, &str)] = &[
    (NoNamespaceBeforeStart, "creates_a_container_with_its_spec"),
    (
        IgnoresSpecConflicts,
        "rejects_another_spec_with_the_same_name",
    ),
    (ReplacesOnCreate, "returns_an_existing_container"),
    (InternalErrorForUnknown, "reports_unknown_containers"),
    (RecreatesOnSecondStart, "starts_a_container"),
    (StopReturnsZero, "stop_returns_the_exit_code"),
    (FailsSecondRemoval, "removes_a_container_with_its_data"),
    (ListsInReverse, "lists_containers_sorted_by_name"),
    (SendsOnlySnapshot, "reports_every_state"),
    (IgnoresTail, "returns_the_last_lines"),
    (IgnoresFollow, "follows_output_until_the_removal"),
    (
        RunsCommandsInStoppedContainers,
        "only_running_containers_run_commands",
    ),
    (DropsEnvironment, "passes_the_environment"),
    (IgnoresLabelChanges, "changes_labels"),
    (IgnoresResolverChanges, "changes_the_name_servers"),
    (PullsExistingImages, "does_not_pull_existing_images"),
    (IgnoresNeverPolicy, "applies_the_policy_never"),
    (
        ReportsNoProgress,
        "reports_the_progress_and_result_of_a_pull",
    ),
    (FindsEveryImage, "reports_missing_images"),
    (
        IgnoresPolicyOfContainers,
        "applies_the_pull_policy_of_a_container",
    ),
];

impl Defective<MemoryRuntime, RuntimeDefect> {
    fn adjust(&self, mut container: Container) -> Container {
        if self.has(NoNamespaceBeforeStart) && container.state == ContainerState::Created {
            container.namespace = None;
        }
        container
    }
}

#[async_trait]
impl Runtime for Defective<MemoryRuntime, RuntimeDefect> {
    fn name(&self) -> &'static str {
        "defective"
    }

    fn capabilities(&self) -> RuntimeCapabilities {
        self.inner.capabilities()
    }

    async fn pull(&self, request: &PullRequest) -> Result<Pull> {
        let mut request = request.clone();
        match (self.defect, request.policy) {
            (PullsExistingImages, PullPolicy::Missing)
            | (IgnoresNeverPolicy, PullPolicy::Never) => {
                request = request.policy(PullPolicy::Always);
            }
            (ReportsNoProgress, _) => {
                let inner = self.inner.pull(&request).await?;
                return Ok(Pull::spawn(async move |_| inner.finish().await));
            }
            (FindsEveryImage, _) => {
                let inner = self.inner.pull(&request).await?;
                return Ok(Pull::spawn(async move |reporter| {
                    reporter.report(PullProgress::new("all", PullPhase::Done));
                    let found = PulledImage::new(&request.image, "any", false);
                    Ok(inner.finish().await.unwrap_or(found))
                }));
            }
            _ => {}
        }
        self.inner.pull(&request).await
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Container> {
        let mut spec = spec.clone();
        if self.has(DropsEnvironment) {
            spec.env.0.clear();
        }
        if self.has(IgnoresPolicyOfContainers) {
            spec.pull = PullPolicy::Missing;
        }
        if let Some(name) = &spec.name {
            match self.defect {
                ReplacesOnCreate => self.inner.remove(name).await?,
                IgnoresSpecConflicts => {
                    if let Ok(held) = self.inner.inspect(name).await {
                        return Ok(held);
                    }
                }
                _ => {}
            }
        }
        self.inner.create(&spec).await.map(|one| self.adjust(one))
    }

    async fn start(&self, name: &ContainerName) -> Result<()> {
        if self.has(RecreatesOnSecondStart)
            && let Ok(held) = self.inner.inspect(name).await
            && held.state == ContainerState::Running
        {
            self.inner.remove(name).await?;
            self.inner.create(&held.spec).await?;
        }
        self.inner.start(name).await
    }

    async fn stop(&self, name: &ContainerName) -> Result<i32> {
        let code = self.inner.stop(name).await?;
        Ok(if self.has(StopReturnsZero) { 0 } else { code })
    }

    async fn remove(&self, name: &ContainerName) -> Result<()> {
        if self.has(FailsSecondRemoval) {
            self.inner.inspect(name).await?;
        }
        self.inner.remove(name).await
    }

    async fn inspect(&self, name: &ContainerName) -> Result<Container> {
        match self.inner.inspect(name).await {
            Err(_) if self.has(InternalErrorForUnknown) => {
                Err(Error::new(ErrorKind::Internal, "the engine returned 404"))
            }
            result => result.map(|one| self.adjust(one)),
        }
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let mut all = self.inner.list().await?;
        if self.has(ListsInReverse) {
            all.reverse();
        }
        Ok(all.into_iter().map(|one| self.adjust(one)).collect())
    }

    async fn watch(&self) -> Result<Watch<ContainerName, Container>> {
        if self.has(SendsOnlySnapshot) {
            let hub = WatchHub::new();
            for container in self.inner.list().await? {
                hub.upsert(container.name.clone(), container);
            }
            return Ok(hub.watch());
        }
        self.inner.watch().await
    }

    async fn logs(
        &self,
        name: &ContainerName,
        mut options: LogOptions,
    ) -> Result<mpsc::Receiver<Output>> {
        if self.has(IgnoresTail) {
            options.tail = None;
        }
        if self.has(IgnoresFollow) {
            options.follow = false;
        }
        self.inner.logs(name, options).await
    }

    async fn exec(&self, name: &ContainerName, spec: &ExecSpec) -> Result<Exec> {
        match self.inner.exec(name, spec).await {
            Err(error)
                if self.has(RunsCommandsInStoppedContainers)
                    && error.kind() == ErrorKind::Unavailable =>
            {
                Ok(Exec::new(mpsc::channel(1).0, mpsc::channel(1).1))
            }
            result => result,
        }
    }

    async fn set_label(
        &self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<()> {
        if self.has(IgnoresLabelChanges) {
            return self.inner.inspect(name).await.map(drop);
        }
        self.inner.set_label(name, label, value).await
    }

    async fn set_resolver(
        &self,
        name: &ContainerName,
        resolver: Option<ResolverConfig>,
    ) -> Result<bool> {
        if self.has(IgnoresResolverChanges) {
            let is_applied = resolver.is_some();
            return self
                .inner
                .set_resolver(name, None)
                .await
                .map(|_| is_applied);
        }
        self.inner.set_resolver(name, resolver).await
    }
}
