//! Locks on names, without a leader: each name belongs to one of the nodes that are up.
//!
//! A lock is held as long as the body of its request is open. So it ends with its holder's agent or host, and needs no timer.
//! It also ends with the agent that has granted it. The holder notices that by the end of the reply.
//!
//! # Order
//! A task takes [cluster locks](ClusterLock) in the order of their variants, and then [local locks](LocalLock) in the order of theirs.
//! It takes several locks of one variant in the order of their names. The mutex of the local inventory is the last one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::ingress::PublicPort;
use arpanet_core::task::spawn_boxed;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::response::{self, read_body};
use super::{Body, BodySender, Call, Engine, Site, Streamed, peer_requests};
use crate::docker::{ContainerId, ContainerKey, ContainerNameBuf};
use crate::error::{Error, Result};
use crate::model::{ServiceId, stable_hash};

const HOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A holder can copy a large image, or wait for many slow replicas.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

peer_requests! {
    /// Replies when the lock is acquired.
    POST "lock" since BASE: Lock(name: String, holder: NodeAddr, tenure: Tenure) -> Streamed;
}

/// A lock of the whole cluster. All releases must use the same names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum ClusterLock {
    /// One command moves containers at a time.
    #[display("moves")]
    Moves,
    /// One node undoes an interrupted command of this project.
    #[display("recovery {_0}")]
    Recovery(String),
    /// One task changes the revision of a service at a time.
    #[display("apply {_0}")]
    Apply(ServiceId),
    /// One member of a [group](crate::services::replacement::groups) is replaced at a time.
    #[display("group {_0}")]
    Group(String),
    /// One container of a service or a group is restarted at a time.
    #[display("restart {_0}")]
    Restart(String),
    /// One task changes the [derived containers](crate::services::workloads) of this family.
    #[display("copies {_0}")]
    Copies(String),
    /// One node applies the steps of a replacement.
    #[display("service {_0}")]
    Service(ServiceId),
    /// The service API does not remove the network of a project while it creates containers in that.
    #[display("project {_0}")]
    Project(String),
    /// A host that was found to have no member of this group gets no other one, until all nodes know its new member.
    #[display("placement {_0}")]
    Placement(String),
    /// A name that was found to be free stays free until its container exists.
    #[display("container {_0}")]
    Container(ContainerNameBuf),
    #[display("volume {_0}")]
    Volume(String),
    /// A host name that was found to be free stays free until a container has its URL.
    #[display("host {_0}")]
    Host(String),
    #[display("network {_0}")]
    Network(String),
    /// An image is copied to a node only once.
    #[display("image {_0} {_1}")]
    Image(String, NodeAddr),
    /// Containers with different home nodes can request the same port of ingress.
    #[display("ingress {_0}")]
    Ingress(PublicPort),
    /// One node creates the container for the due run of this job.
    #[display("job {_0}")]
    Job(String),
    /// One node generates the password of the backups.
    #[display("backup password")]
    BackupPassword,
}

/// A lock between the tasks of one node.
#[derive(Debug, Clone, Copy)]
#[expect(
    dead_code,
    reason = "`Debug` turns the values into the name of the lock"
)]
pub(crate) enum LocalLock<'a> {
    /// A request of this client waits for the lock of this project. Only it and [`Announcement`](Self::Announcement) precede cluster locks.
    Claim(&'a str, Option<u128>),
    /// A request of this client ends its creations in this project. It precedes [`Claim`](Self::Claim).
    Announcement(&'a str, Option<u128>),
    /// A task continues the deploy of this service. It never waits for this lock, and takes that of the service afterwards.
    Resumption(&'a ServiceId),
    /// The same for a task that repairs this service.
    Repair(&'a ServiceId),
    /// A task takes the steps of the backup or the restore with this id. Without one, that counts as interrupted.
    Work(&'a str),
    /// A task changes the staging volumes with this id.
    Transfer(&'a str),
    /// A task copies the log with this id into the store.
    Log(&'a str),
    /// A task drains and stops the container with this id.
    Retirement(&'a ContainerId),
    /// The container with this id is withdrawn while a task has a reference to the mutex. No task locks it.
    Withdrawal(&'a ContainerId),
    /// No job of this project or service starts while a task has a reference to the mutex. No task locks it.
    JobPause(&'a str),
    /// A client of this node restarts a container of this service or group.
    Restart(&'a str),
    /// A task starts a container with this port of its home node.
    Port(PublicPort),
    /// A task restores or removes the container with this key.
    Spare(&'a ContainerKey),
    /// A restore, or the restart of a leader, stops the container with this key, which keeps its spare meanwhile.
    DataUser(&'a ContainerKey),
    /// A task runs or changes the hooks of the container with this key.
    Hooks(&'a ContainerKey),
    /// A task changes the stored uploads of the container with this id.
    Uploads(&'a ContainerId),
    /// Each export of this volume has a reference to the mutex, and no task locks it.
    Export(&'a str),
    /// The [command](super::OpenCall) with this id has a reference to the mutex, and no task locks it.
    Call(&'a str),
    /// A task undoes a command of this project that has lost its entry node. A further reference to the mutex pauses that.
    Recovery(&'a str),
    /// A task measures the volume with this name.
    Measurement(&'a str),
    /// A task starts or removes the keeper with this name, or writes the program of keepers.
    Keeper(&'a str),
}

/// The open body of a request for a lock, as the node that grants the lock has it.
pub(crate) type Tenure = Body;

impl Streamed {
    /// Returns the reply that grants a lock, and a future that ends when the holder releases it. Dropping that future revokes the lock.
    pub(crate) fn grant(tenure: Tenure) -> (Self, impl Future<Output = ()>) {
        let (sender, response) = response::json_stream();
        let released = async move { drop((read_body(tenure).await, sender)) };
        (Self { response }, released)
    }
}

/// A lock that one node has granted. Dropping this value releases it.
#[derive(Debug)]
pub(crate) struct Hold {
    pub(super) grantor: NodeAddr,
    _request: BodySender,
    ended: CancellationToken,
}

impl Hold {
    /// Sends a request with a [`Tenure`], and returns after the head of the reply.
    pub(crate) async fn acquire(
        engine: &Engine,
        call: impl FnOnce(Tenure) -> Call<Streamed>,
    ) -> Result<Self> {
        let ((_request, body), ended) = (response::streamed_body(), CancellationToken::new());
        let Streamed { response } = engine.ask(call(body)).await?;
        let end = ended.clone();
        spawn_boxed(async move {
            let _ = read_body(response.into_body()).await;
            end.cancel();
        });
        let grantor = engine.node;
        Ok(Self {
            grantor,
            _request,
            ended,
        })
    }

    /// Whether its node has ended the lock.
    pub(super) fn is_lost(&self) -> bool {
        self.ended.is_cancelled()
    }
}

/// Cluster locks that are released when this value is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    locks: BTreeSet<ClusterLock>,
    holds: Vec<Hold>,
}

impl Lease {
    /// Whether one of the locks has ended, so that another task can have it.
    pub(crate) fn is_lost(&self) -> bool {
        self.holds.iter().any(Hold::is_lost)
    }

    /// Waits for the locks again if they were lost. The caller must read the state that they protect after this call.
    pub(crate) async fn renew(&mut self, site: &Site) -> Result<()> {
        if self.is_lost() {
            self.holds.clear();
            *self = site.lock_all(self.locks.clone()).await?;
        }
        Ok(())
    }

    /// Fails if the locks were lost, for a caller that cannot read their state again.
    pub(crate) fn check(&self) -> Result<()> {
        match self.locks.first().filter(|_| self.is_lost()) {
            None => Ok(()),
            Some(lock) => Err(Error::unavailable(format!(
                "the node that has granted the lock \"{lock}\" has become unreachable"
            ))
            .with_hint("repeat the command")),
        }
    }
}

impl Site {
    pub(crate) async fn lock(&self, lock: ClusterLock) -> Result<Lease> {
        self.lock_all([lock].into()).await
    }

    /// Waits for cluster locks, in their order.
    ///
    /// # Errors
    /// [`Fault::Unavailable`](crate::error::Fault::Unavailable) if no node responds, and a conflict after [`WAIT_TIMEOUT`].
    pub(crate) async fn lock_all(&self, locks: BTreeSet<ClusterLock>) -> Result<Lease> {
        let mut holds = Vec::new();
        for lock in &locks {
            let name = lock.to_string();
            let call = |tenure| Lock::with(&name, self.local.node, tenure);
            let hold = timeout(WAIT_TIMEOUT, self.acquire(&name, call)).await;
            holds.push(hold.map_err(|_| {
                let limit = humantime::format_duration(WAIT_TIMEOUT);
                Error::conflict(format!(
                    "another command has held the lock \"{lock}\" for {limit}"
                ))
                .with_hint("arpanet2 status shows the deploys and moves that are under way")
            })??);
        }
        Ok(Lease { locks, holds })
    }

    /// An unreachable node passes its names to the next one.
    pub(super) async fn acquire(
        &self,
        name: &str,
        call: impl Fn(Tenure) -> Call<Streamed>,
    ) -> Result<Hold> {
        let nodes = self.nodes();
        let mut engines = Vec::from_iter(nodes.engines());
        // With rendezvous hashing, a node that comes or goes moves only its own names.
        engines.sort_by_key(|engine| stable_hash(&format!("{} {name}", engine.node)));
        for engine in engines {
            if let Ok(hold) = Hold::acquire(engine, &call).await {
                return Ok(hold);
            }
        }
        let error = Error::unavailable(format!("no node grants the lock \"{name}\""));
        Err(error.with_hint("arpanet2 status shows which nodes and engines respond"))
    }

    /// Handles [`Lock`].
    pub(crate) async fn grant(&self, request: Lock) -> Streamed {
        let requested = Instant::now();
        let guard = self.locks.get(&request.name).lock_owned().await;
        self.lend(guard, request.holder, request.tenure, requested)
    }

    /// Keeps a `guard` until the end of a tenure. A host that dies closes no connection, so that also ends when its `holder` is down.
    pub(crate) fn lend(
        &self,
        guard: impl Send + 'static,
        holder: NodeAddr,
        tenure: Tenure,
        requested: Instant,
    ) -> Streamed {
        let (cluster, (reply, released)) = (self.cluster.clone(), Streamed::grant(tenure));
        let holder_fails = async move {
            // A holder that has just returned can still count as down. So only a failure after the request counts.
            let downtime = || cluster.downtime(holder);
            while downtime().is_none_or(|downtime| downtime >= requested.elapsed()) {
                sleep(HOLDER_CHECK_INTERVAL).await;
            }
        };
        self.spawn(async move {
            tokio::select! {
                () = released => drop(guard),
                () = holder_fails => {}
            }
        });
        reply
    }

    pub(crate) fn mutex(&self, lock: LocalLock<'_>) -> Arc<Mutex<()>> {
        self.locks.get(&format!("{lock:?}"))
    }

    pub(crate) async fn lock_locally(&self, lock: LocalLock<'_>) -> OwnedMutexGuard<()> {
        self.mutex(lock).lock_owned().await
    }
}
