//! The service API of a node, which has it only while its cluster endpoint runs.

use std::sync::{Arc, Weak};

use arpanet_core::deployment::{
    Activity, ActivityQuery, Applied, ApplyEvent, ApplyRequest, CommandRequest, Deployment,
    Deployments, ExecRequest, ImageArchive, ImageStatus, LogEvent, LogLine, LogSearch, Operation,
    PastVersion, ProjectRollback, ProjectUsage, Release, RemovalRequest, ReplicaUsage,
    RequestEvent, RequestSearch, Revision, RollbackRequest, ServiceRemoval, ServiceSpec,
    UploadRequest, VolumeStatus,
};
use arpanet_core::job::JobStatus;
use arpanet_core::runtime::{Exec, LogOptions};
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_endpoint::Endpoint;
use arpanet_macros::async_impl;
use futures_util::stream::BoxStream;

use crate::docker::endpoint::EndpointSubsystem;
use crate::parts::NodeParts;

/// Passes each call to the endpoint. It is `None` without a Docker engine, and does not keep a stopped node in memory.
#[derive(Debug)]
pub(super) struct NodeDeployments(pub(super) Option<Weak<EndpointSubsystem>>);

impl NodeParts {
    pub(crate) fn deployments(&self) -> Arc<dyn Deployments> {
        Arc::new(NodeDeployments(self.endpoint.as_ref().map(Arc::downgrade)))
    }
}

impl NodeDeployments {
    pub(super) async fn endpoint(&self) -> Result<Arc<Endpoint>> {
        let subsystem = self.0.as_ref().ok_or_else(|| {
            Error::new(
                ErrorKind::Unsupported,
                "this node has no Docker engine, which services need",
            )
            .with_hint("make the call on a node with Docker")
        })?;
        let stopped = || Error::new(ErrorKind::Unavailable, "the node has stopped");
        let endpoint = subsystem.upgrade().ok_or_else(stopped)?.endpoint().await;
        endpoint.ok_or_else(stopped)
    }
}

/// Implements each method by the same method of the running endpoint.
macro_rules! forward {
    ($($method:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        #[async_impl]
        impl Deployments for NodeDeployments {
            $(async fn $method(&self, $($argument: $type),*) -> Result<$output> {
                self.endpoint().await?.deployments().$method($($argument),*).await
            })*
        }
    };
}

forward! {
    apply_with(request: &ApplyRequest) -> Operation<ApplyEvent, Applied>;
    get(name: &str) -> Deployment;
    list() -> Vec<Deployment>;
    list_project(project: &str) -> Vec<Deployment>;
    logs(name: &str, options: LogOptions) -> BoxStream<'static, Result<LogLine>>;
    search_logs(name: &str, search: &LogSearch) -> BoxStream<'static, Result<LogEvent>>;
    spec(name: &str, with_secrets: bool) -> ServiceSpec;
    history(name: &str) -> Vec<Revision>;
    rollback(name: &str, request: &RollbackRequest) -> Operation<ApplyEvent, Applied>;
    releases(project: &str) -> Vec<Release>;
    rollback_project(project: &str, request: &RollbackRequest) -> Operation<ApplyEvent, ProjectRollback>;
    past_logs(name: &str, version: PastVersion) -> Vec<LogLine>;
    run(request: &CommandRequest) -> Operation<LogLine, i32>;
    scale(name: &str, replicas: u32) -> Operation<ApplyEvent, Applied>;
    stop(name: &str) -> Operation<ApplyEvent, Applied>;
    start(name: &str) -> Operation<ApplyEvent, Applied>;
    restart(name: &str) -> Operation<ApplyEvent, Applied>;
    search_requests(name: &str, search: &RequestSearch) -> BoxStream<'static, Result<RequestEvent>>;
    activity(query: &ActivityQuery) -> Activity;
    usage(name: &str) -> Vec<ReplicaUsage>;
    run_interactive(request: &CommandRequest, terminal: Option<(u16, u16)>) -> Exec;
    exec(name: &str, request: &ExecRequest) -> Exec;
    jobs() -> Vec<JobStatus>;
    project_jobs(project: &str) -> Vec<JobStatus>;
    run_job(id: &str) -> Operation<LogLine, i32>;
    cancel(name: &str) -> Deployment;
    project_usage(project: &str) -> ProjectUsage;
    upload_image_with(request: &UploadRequest, archive: ImageArchive) -> String;
    images() -> Vec<ImageStatus>;
    remove_image(name: &str) -> ();
    remove_with(name: &str, request: RemovalRequest) -> ServiceRemoval;
    remove_project(project: &str, request: RemovalRequest) -> ServiceRemoval;
    volumes() -> Vec<VolumeStatus>;
    project_volumes(project: &str) -> Vec<VolumeStatus>;
    remove_volume(name: &str) -> ();
}
