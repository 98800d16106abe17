//! Services with replicas on several nodes: deploys without a failed request, rollbacks, logs and volumes.
//!
//! A [`ServiceSpec`] describes a service, and [`Deployments::apply`] makes the cluster run it. `Node::deployments` of `arpanet-node`,
//! `NodeClient::deployments` of `arpanet-client` and the `SimulatedCluster` of `arpanet-testkit` all return this trait.
//!
//! ```
//! use arpanet_core::deployment::{Deployments, ServiceSpec};
//! use arpanet_core::runtime::ContainerSpec;
//!
//! async fn deploy(deployments: &dyn Deployments) -> arpanet_core::Result<()> {
//!     let container = ContainerSpec::image("nginx:1").ingress("8080:80".parse()?);
//!     let web = ServiceSpec::new("shop/web", container).replicas(3).failover(true);
//!     let applied = deployments.apply(&web).await?.finished().await?;
//!     println!("{} replicas run", applied.deployment.running);
//!     Ok(())
//! }
//! ```

mod activity;
mod logs;
mod operation;
mod requests;
mod results;
mod spec;
mod untrusted;
mod usage;
mod withheld;

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;

pub use self::activity::{
    Activity, ActivityQuery, HttpRequest, RequestEvent, RequestSearch, RequestSummary,
    ServiceActivity, StatusFilter,
};
pub use self::logs::{LogEvent, LogGap, LogSearch};
pub use self::operation::{Operation, Update};
pub use self::requests::{
    ApplyRequest, CommandRequest, ExecRequest, RemovalRequest, UploadRequest,
};
pub use self::results::{
    Applied, ApplyEvent, ApplyStage, ChangeKind, Deployment, LogLine, Manager, PlannedChange,
    ServiceRemoval,
};
pub use self::spec::{FileSpec, ServiceSpec};
pub use self::usage::{ImageStatus, ProjectUsage, ReplicaUsage, VolumeStatus};
use crate::Result;
pub use crate::deployments::release::{
    FailedChange, FailedDeploy, ProjectRollback, Release, ReleasedService, RollbackAction,
    RollbackStep, ServiceChange,
};
pub use crate::deployments::revision::{Changes, PastVersion, Revision, RollbackRequest};
use crate::job::JobStatus;
use crate::runtime::{Exec, LogOptions};

/// The bytes of an image as `docker save` writes them.
pub type ImageArchive = BoxStream<'static, std::io::Result<Bytes>>;

/// Deploys services on the Docker engines of a cluster. Any node with Docker can do that, and all give the same results.
///
/// The name of a service is `PROJECT/SERVICE`. The cluster stores its desired state, and creates a replica without data again that was lost
/// outside of the cluster's APIs, as by a command on an engine's own socket.
///
/// # Errors
/// All calls can fail with:
/// - [`Unsupported`](crate::ErrorKind::Unsupported) on a node without Docker
/// - [`Unavailable`](crate::ErrorKind::Unavailable) if the node has stopped, or the connection to it is lost
/// - [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid name or [spec](ServiceSpec::validate)
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait Deployments: fmt::Debug + Send + Sync + 'static {
    /// Same as [`apply_with`](Self::apply_with), with the default options.
    async fn apply(&self, spec: &ServiceSpec) -> Result<Operation<ApplyEvent, Applied>> {
        self.apply_with(&ApplyRequest::new(spec.clone())).await
    }

    /// Creates, updates or scales a service. The operation ends when all replicas are ready. An unchanged spec changes nothing.
    ///
    /// Calls for one service take turns. One that must wait reports that as its first [event](ApplyStage::Waiting), and its operation then has
    /// all errors. Only a call with an expected version waits before it returns.
    ///
    /// If the caller drops the operation or dies, the nodes finish it or roll it back. A second call continues what remains, starts stopped replicas, and replaces lost ones without data.
    ///
    /// # Errors
    /// The running version stays after all of these, except for `NotReady`. The call itself returns:
    /// - [`Conflict`](crate::ErrorKind::Conflict) if the service belongs to Compose, or does not have the expected version
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if a version is expected, and no majority of the nodes responds
    ///
    /// The operation returns:
    /// - [`Exhausted`](crate::ErrorKind::Exhausted) if the disks of the nodes that fit are full
    /// - [`NotFound`](crate::ErrorKind::NotFound) for a missing image or network, and the other errors of a [pull](crate::Runtime::pull)
    /// - [`Conflict`](crate::ErrorKind::Conflict) if no node fits, or the spec needs [`confirm_data`](ApplyRequest::confirm_data)
    /// - [`RolledBack`](crate::ErrorKind::RolledBack) if a new replica does not become ready. The message has the reason and the log.
    ///   A [cancelled](Self::cancel) deploy has this kind, too.
    /// - [`NotReady`](crate::ErrorKind::NotReady) for the same, if the replica has already started on its data, or was not new
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if the data of the service is on an unreachable node, or a node fails meanwhile
    async fn apply_with(&self, request: &ApplyRequest) -> Result<Operation<ApplyEvent, Applied>>;

    /// Gives a service this number of replicas, at most 200, with its current revision. Stopped replicas start.
    ///
    /// With 0, the service [stops](Self::stop), and keeps its history, containers and volumes.
    ///
    /// The service can belong to Compose. Its next `compose up` then restores the number of the compose file.
    ///
    /// Turns, cancellation and a second call are as for [`apply_with`](Self::apply_with).
    ///
    /// # Errors
    /// Those of [`apply_with`](Self::apply_with) and of [`history`](Self::history).
    async fn scale(&self, name: &str, replicas: u32) -> Result<Operation<ApplyEvent, Applied>>;

    /// Rolls back the running deploy of a service, and ends the deploys that wait for it. Returns when that is done. A second call does nothing.
    ///
    /// This also ends a `scale`, `start`, `restart` or `rollback`, but no `compose up`. A version that has started on data stays, as does
    /// one whose predecessors are already being removed. The cancellation continues if the call is dropped.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the service does not exist, and has no deploy.
    async fn cancel(&self, name: &str) -> Result<Deployment>;

    /// [Cancels](Self::cancel) a deploy, and stops all replicas after their last request. The service keeps its spec, history and volumes, and stays stopped, also after a reboot.
    ///
    /// The replicas of an unreachable node stop when it returns. The call continues if the caller drops the operation. A second call does nothing.
    ///
    /// # Errors
    /// Those of [`history`](Self::history), and [`Conflict`](crate::ErrorKind::Conflict) if the service belongs to Compose.
    async fn stop(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>>;

    /// Starts the stopped replicas of a service, and waits until they are ready. This equals [`scale`](Self::scale) with their present number.
    ///
    /// # Errors
    /// Those of [`scale`](Self::scale), and [`Conflict`](crate::ErrorKind::Conflict) if the service belongs to Compose.
    async fn start(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>>;

    /// Restarts the replicas one at a time, each after its last request. The next one waits until that is ready. Stopped replicas start.
    ///
    /// The call continues if the caller drops the operation. A second call restarts them again.
    ///
    /// # Errors
    /// Those of [`stop`](Self::stop). After these two errors of the operation, the further replicas keep running:
    /// - [`NotReady`](crate::ErrorKind::NotReady) if a replica does not become ready
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if its node is unreachable
    async fn restart(&self, name: &str) -> Result<Operation<ApplyEvent, Applied>>;

    /// Returns the state and the version of a service. The replicas of an unreachable node have their last known state.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the service does not exist, and has no running command.
    async fn get(&self, name: &str) -> Result<Deployment>;

    /// Returns all services, sorted by name. Services of Compose are included.
    async fn list(&self) -> Result<Vec<Deployment>>;

    /// Same as [`list`](Self::list), for the services of one project. An unknown project has none.
    async fn list_project(&self, project: &str) -> Result<Vec<Deployment>> {
        let prefix = format!("{}/", ServiceSpec::project_name(project)?);
        let mut all = self.list().await?;
        all.retain(|service| service.name.starts_with(&prefix));
        Ok(all)
    }

    /// Returns the output of all existing replicas. With `follow`, it includes later replicas, and ends when the service is removed.
    ///
    /// A running command counts as a replica. `tail` counts for each replica. The lines of one replica are in order. Dropping the stream ends it.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the service has no containers.
    async fn logs(
        &self,
        name: &str,
        options: LogOptions,
    ) -> Result<BoxStream<'static, Result<LogLine>>>;

    /// Searches the logs of a service, or of a project if the name has no slash. That includes the logs that nodes keep of removed containers.
    ///
    /// Existing lines come in the order of their times, and those of `follow` as they arrive. Dropping the stream ends the search.
    /// The result is complete only without a [gap](LogEvent::Gap), such as that of a node that is down.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if nothing has that name, or no node has a log of the requested version, revision or replica
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) for the same, if a node is unreachable
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid regular expression, and for options that contradict each other
    async fn search_logs(
        &self,
        name: &str,
        search: &LogSearch,
    ) -> Result<BoxStream<'static, Result<LogEvent>>>;

    /// Searches the requests for the URLs of a service, or of a project if the name has no slash. They come in the order of their times.
    ///
    /// A request appears about a second after its response. The result is complete only without a [gap](RequestEvent::Gap).
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if nothing has that name
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid regular expression, a longer tail than the limit, and options that contradict each other
    async fn search_requests(
        &self,
        name: &str,
        search: &RequestSearch,
    ) -> Result<BoxStream<'static, Result<RequestEvent>>>;

    /// Returns the recent requests of each service in numbers, and on request its processor time and its memory.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) for an unknown project.
    async fn activity(&self, query: &ActivityQuery) -> Result<Activity>;

    /// Measures the processor time, the memory and the disk space of each running replica and command, sorted by name. That takes at least 1 to 2 s.
    ///
    /// The containers of unreachable nodes are missing.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the service does not exist. The call also fails if a reachable node cannot measure its containers.
    async fn usage(&self, name: &str) -> Result<Vec<ReplicaUsage>>;

    /// Same as [`usage`](Self::usage), for all containers of a project, with its volumes and images. An unknown project uses nothing.
    async fn project_usage(&self, project: &str) -> Result<ProjectUsage>;

    /// Returns the spec of the current revision, with the desired number of replicas.
    ///
    /// Without `with_secrets`, the values of its variables, the contents of its files and its directives for Caddy are empty.
    /// `apply` and `run` [refuse](ServiceSpec::without_secrets) that spec until it has these values again.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the service does not exist, belongs to Compose, or has no stored spec
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if all nodes that store the spec are unreachable
    async fn spec(&self, name: &str, with_secrets: bool) -> Result<ServiceSpec>;

    /// Returns the last three revisions of a service of `apply` or of Compose. The current one is first.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the service does not exist, or was not created through the cluster
    async fn history(&self, name: &str) -> Result<Vec<Revision>>;

    /// Deploys an earlier revision of a service of `apply` or of Compose. The number of its replicas stays.
    ///
    /// The revision becomes the current one. Turns, cancellation and the errors of the operation are those of [`apply_with`](Self::apply_with).
    ///
    /// The service keeps its *safeguards*, such as [`untrusted`](field@ServiceSpec::untrusted), [`backup`](field@ServiceSpec::backup) and
    /// [`disk_bytes`](field@ServiceSpec::disk_bytes). A warning lists those that differ from the earlier revision.
    ///
    /// # Errors
    /// Those of [`history`](Self::history), and:
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the history lacks the revision
    /// - [`Conflict`](crate::ErrorKind::Conflict) without [`to`](field@RollbackRequest::to) after a rollback, and after a failed deploy that was undone
    /// - [`Conflict`](crate::ErrorKind::Conflict) for a [job](Revision::is_job), and for a service with data unless the request [confirms](field@RollbackRequest::confirm_data) that
    /// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if the service is untrusted, and cannot have a setting or the image of the revision
    async fn rollback(
        &self,
        name: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, Applied>>;

    /// Returns the last three releases of a project. The latest one is first.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the project does not exist, or has no release yet
    async fn releases(&self, project: &str) -> Result<Vec<Release>>;

    /// Returns all services of a project to an earlier release, each after its dependencies. Migrations are not undone.
    ///
    /// The rollback adds a release. If a failed deploy has changed a service since the latest release, the default is that release.
    /// The call waits for other deploys of the project. It continues if the caller drops the operation, and another node finishes it if this one dies.
    ///
    /// # Errors
    /// Those of [`releases`](Self::releases), and [`NotFound`](crate::ErrorKind::NotFound) if the history lacks the release.
    /// [`Conflict`](crate::ErrorKind::Conflict) without [`to`](field@RollbackRequest::to) after a rollback, and after a failed deploy that was undone.
    /// The operation has the errors of [`rollback`](Self::rollback). After one of them, the services return to the revisions that they had.
    /// If any step needs a confirmation, no service changes.
    async fn rollback_project(
        &self,
        project: &str,
        request: &RollbackRequest,
    ) -> Result<Operation<ApplyEvent, ProjectRollback>>;

    /// Returns the end of the log of each replica of a past version, within the [limits](PastVersion::MAX_LOG_LINES).
    ///
    /// The node of each replica keeps its log, so the logs of unreachable nodes are missing. [`search_logs`](Self::search_logs) has all lines, and reports such gaps.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if no node has a log of that version
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) for the same, if a node is unreachable
    async fn past_logs(&self, name: &str, version: PastVersion) -> Result<Vec<LogLine>>;

    /// Runs a command once, with the image, variables, files, mounts and networks of a spec. The result is its exit code.
    ///
    /// The service need not exist, so a migration can precede its deploy. The command gets no traffic of the service. It runs to its
    /// end if the caller drops the operation, and its container is removed then. A second call runs it again.
    ///
    /// # Errors
    /// The operation has the errors of an [`apply`](Self::apply_with) for images, networks and nodes. After
    /// [`Unavailable`](crate::ErrorKind::Unavailable), the command can still be running. It fails as [`Timeout`](crate::ErrorKind::Timeout)
    /// if the command was stopped at its [timeout](field@CommandRequest::timeout), and as [`Conflict`](crate::ErrorKind::Conflict)
    /// if it needs [`confirm_data`](field@CommandRequest::confirm_data).
    async fn run(&self, request: &CommandRequest) -> Result<Operation<LogLine, i32>>;

    /// Same as [`run`](Self::run), with standard input, and with a terminal of this size in columns and rows.
    ///
    /// Dropping both channels kills the command. After its timeout, it has the exit code of its stop. If the connection to its node is lost,
    /// the output ends without an exit code. With a terminal, the end of the input also ends the output.
    ///
    /// # Errors
    /// Those of the operation of [`run`](Self::run), up to the command's start.
    async fn run_interactive(
        &self,
        request: &CommandRequest,
        terminal: Option<(u16, u16)>,
    ) -> Result<Exec>;

    /// Returns the jobs of all services with their last results, sorted by their ids. It calls no other node.
    async fn jobs(&self) -> Result<Vec<JobStatus>>;

    /// Same as [`jobs`](Self::jobs), for the services of one project. An unknown project has none.
    async fn project_jobs(&self, project: &str) -> Result<Vec<JobStatus>> {
        let prefix = format!("{}/", ServiceSpec::project_name(project)?);
        let mut all = self.jobs().await?;
        all.retain(|job| job.service.starts_with(&prefix));
        Ok(all)
    }

    /// Runs the job `PROJECT/SERVICE/JOB` now. The result is its exit code, and counts as the job's last result.
    ///
    /// The run continues if the caller drops the operation. A second call after its end runs the job again.
    ///
    /// # Errors
    /// The call itself returns:
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the current revision lacks the job
    /// - [`Conflict`](crate::ErrorKind::Conflict) if the job is running, or its service is stopped, or waits for a deploy or a restore
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if no majority of the nodes responds
    ///
    /// The operation has the errors of [`run`](Self::run).
    async fn run_job(&self, id: &str) -> Result<Operation<LogLine, i32>>;

    /// Runs a command in a running replica of a service, with standard input. Dropping both channels kills the command.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound) if the service or the requested replica does not exist
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if no such replica runs on a reachable node
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput) if the container lacks the program
    async fn exec(&self, name: &str, request: &ExecRequest) -> Result<Exec>;

    /// Loads one image into the cluster under this name, and returns its id. The names in the archive are ignored.
    ///
    /// The archive can have gzip. A name such as `shop.apps.internal/web:1` belongs to the project `shop`: no untrusted service of another
    /// project can use it, and it is removed with the project's last service. A cancelled call loads nothing, and a second call replaces the image.
    ///
    /// # Errors
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid name, and unless the archive has exactly one complete image.
    async fn upload_image(&self, name: &str, archive: ImageArchive) -> Result<String> {
        self.upload_image_with(&UploadRequest::new(name), archive)
            .await
    }

    /// Same as [`upload_image`](Self::upload_image), with options.
    async fn upload_image_with(
        &self,
        request: &UploadRequest,
        archive: ImageArchive,
    ) -> Result<String>;

    /// Returns the named images of all reachable nodes, sorted by name.
    async fn images(&self) -> Result<Vec<ImageStatus>>;

    /// Removes a name from the images of all nodes. An image without a further name or a container is deleted. A second call does nothing.
    ///
    /// # Errors
    /// - [`Conflict`](crate::ErrorKind::Conflict) if a service runs the image under this name, or can roll back to it
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if a node is unreachable. The other nodes have removed the name then.
    async fn remove_image(&self, name: &str) -> Result<()>;

    /// [Cancels](Self::cancel) a deploy, and removes the replicas and commands of a service. Its volumes stay unless `with_volumes` is set. A second call does nothing.
    ///
    /// The containers of an unreachable node are removed when it returns. The removal continues if the call is cancelled.
    /// If the project has no further service, its network and its [images](Self::upload_image) are removed, too.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) if the service belongs to Compose, or is moving with its volumes.
    /// With `with_volumes`, also the error of a volume that cannot be deleted, such as [`Unavailable`](crate::ErrorKind::Unavailable). The service is removed then.
    async fn remove(&self, name: &str, with_volumes: bool) -> Result<ServiceRemoval> {
        self.remove_with(name, RemovalRequest::default().volumes(with_volumes))
            .await
    }

    /// Same as [`remove`](Self::remove), with further options.
    async fn remove_with(&self, name: &str, request: RemovalRequest) -> Result<ServiceRemoval>;

    /// Removes all services of a project, with its network and its images. With `volumes`, also deletes all volumes of the project.
    ///
    /// Backups stay. The removal continues if the call is cancelled, and a second call does nothing.
    ///
    /// # Errors
    /// Those of [`remove_with`](Self::remove_with). If one of the services belongs to Compose, nothing is removed.
    async fn remove_project(
        &self,
        project: &str,
        request: RemovalRequest,
    ) -> Result<ServiceRemoval>;

    /// Returns the named volumes of all nodes with their sizes, sorted by name. That takes up to 5 s.
    async fn volumes(&self) -> Result<Vec<VolumeStatus>>;

    /// Same as [`volumes`](Self::volumes), for those of one project. An unknown project has none.
    async fn project_volumes(&self, project: &str) -> Result<Vec<VolumeStatus>> {
        let project = Some(ServiceSpec::project_name(project)?);
        let mut all = self.volumes().await?;
        all.retain(|volume| volume.project == project);
        Ok(all)
    }

    /// Deletes a volume with its files. A second call does nothing.
    ///
    /// # Errors
    /// - [`Conflict`](crate::ErrorKind::Conflict) if a container uses the volume
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if its node is unreachable
    async fn remove_volume(&self, name: &str) -> Result<()>;
}
