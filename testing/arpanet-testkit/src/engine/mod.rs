//! A Docker engine in memory, with the part of the API that the cluster endpoint and Compose use for containers and volumes.
//!
//! All engines begin with the same [images](IMAGE), and cannot copy them. The lab compares `transcript` with real engines.
//!
//! The tests of this workspace use this module. Other programs use [`SimulatedCluster`](crate::simulation::SimulatedCluster).

#![allow(clippy::unwrap_used, reason = "an error fails the test")]

mod ailments;
mod attach;
mod backups;
mod client;
mod cluster;
mod containers;
mod files;
mod host;
mod images;
mod programs;
mod restic;
mod routes;
mod transcript;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use arpanet_core::application::ServiceUrl;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::ailments::Ailment;
pub use self::client::{Reply, call, call_as, call_with_bytes, call_with_headers, filters};
pub use self::cluster::EngineCluster;
pub use self::containers::Container;
pub use self::files::File;
pub use self::host::{Host, PROGRAM_PORT};
pub use self::images::image_archive;
pub use self::transcript::transcript;
use crate::simulation::TestImage;

/// An image without volumes. Its containers run until they are stopped, unless their command ends with `exit CODE`.
pub const IMAGE: &str = "arpanet2-lab";
/// The same with `VOLUME /data`.
pub const IMAGE_WITH_VOLUME: &str = "database";
/// A container with this entrypoint cannot start.
pub const MISSING_PROGRAM: &str = "missing";
/// A symbolic link to `/data` that all images have.
pub const DATA_LINK: &str = "/link";

const DATA_ROOT: &str = "/var/lib/docker";

/// The status and the body of a response.
type Outcome = Result<(u16, Value), (u16, String)>;
type Observer = Box<dyn FnMut(&BTreeMap<String, Container>) + Send>;

/// An engine and the disk of its host. Clones share them.
#[derive(Clone, derive_more::Debug)]
#[debug("FakeEngine")]
pub struct FakeEngine(pub(crate) Arc<Mutex<EngineState>>);

/// The state of a [`FakeEngine`].
#[derive(derive_more::Debug)]
#[debug("EngineState")]
pub struct EngineState {
    /// The containers, by id.
    pub containers: BTreeMap<String, Container>,
    /// The images as the API returns them, by id.
    pub images: BTreeMap<String, Value>,
    /// The behaviour of the declared images, by id.
    behaviours: BTreeMap<String, TestImage>,
    /// How far the clock of its host is behind.
    pub clock_delay: Duration,
    /// A time since 1970 that the clock of its host has shown, and the virtual time of that. With `None`, jobs follow the real clock.
    pub clock: Option<(Duration, Instant)>,
    /// The volumes as the API returns them, by name.
    pub volumes: BTreeMap<String, Value>,
    /// The lines that containers have written, by the name of a volume or by a path.
    pub content: BTreeMap<String, BTreeSet<String>>,
    /// The bytes that programs have [written](Self::grow_file), by the name of a volume.
    volume_bytes: BTreeMap<String, u64>,
    /// The subnets of the networks with the driver of arpanet2, by name.
    pub networks: BTreeMap<String, String>,
    /// The containers that were removed, as they were before.
    pub removed_containers: Vec<Container>,
    /// The names of the volumes that were removed with content.
    pub removed_data: Vec<String>,
    /// The directory that stands for `/` of its host. With one, each volume has a directory.
    pub root: Option<PathBuf>,
    /// Whether the removals of containers fail, like those that are already in progress.
    pub refuses_removals: bool,
    /// The names that no container has or can get. Docker keeps a name reserved if a prune overtakes a rename.
    pub reserved_names: BTreeSet<String>,
    /// The number of further lists of images that fail, as they do in the containerd image store during the removal of an image.
    pub failing_image_lists: usize,
    /// A volume whose removal fails, as if a disk were mounted at its directory.
    pub busy_volume: Option<String>,
    /// The time that each creation of a container takes, as if its image had to be copied first.
    pub creation_delay: Duration,
    /// The `X-Registry-Auth` with which the registry describes any image. With `None`, it needs none. It serves no pulls.
    pub registry_credentials: Option<String>,
    /// The addresses that its host finds for the names of registries. Any other name has a public address.
    pub registry_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The address of published ports in its `default-network-opts`. An endpoint reads that when it connects.
    pub binding_ip: Option<IpAddr>,
    /// The program of its default runtime. With `None`, it reports no runtimes.
    default_runtime: Option<String>,
    /// The method and the path of each request so far, without the version.
    pub requests: Vec<String>,
    /// The size of all responses in JSON so far.
    pub response_bytes: usize,
    /// The URLs that its host's proxy had after each command that has waited for it. With `None`, the proxy refuses them.
    pub proxy_loads: Option<Vec<Vec<ServiceUrl>>>,
    /// Whether its host's proxy can get the certificate of a wildcard.
    pub has_dns_provider: bool,
    /// The exit codes of the commands in containers, by their ids.
    execs: BTreeMap<String, i64>,
    /// The engines that also get each image that this one loads, because none can copy it.
    pub(crate) siblings: Vec<Weak<Mutex<EngineState>>>,
    ailment: watch::Sender<Option<Ailment>>,
    /// The number of changes until a response is delayed, and the receiver of the value that delays it.
    pause: Option<(usize, oneshot::Sender<oneshot::Sender<()>>)>,
    /// The minor number of the latest API version.
    version: u16,
    /// Makes ids unique among engines.
    seed: u64,
    count: u64,
    events: Vec<Value>,
    subscribers: Vec<mpsc::UnboundedSender<Value>>,
    observer: Option<Observer>,
    /// Whether its containers outlast its next start.
    has_live_restore: bool,
    /// The end of the engine's last start, at which it creates its default bridge.
    started: SystemTime,
    /// Cancelled while the engine is off.
    power: CancellationToken,
}

impl FakeEngine {
    /// Creates an engine with the API version 1.`version`. Engines with different seeds have different ids.
    #[must_use]
    pub fn new(version: u16, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(EngineState {
            containers: BTreeMap::new(),
            images: images::built_in(),
            behaviours: BTreeMap::new(),
            clock_delay: Duration::ZERO,
            clock: None,
            volumes: BTreeMap::new(),
            content: BTreeMap::new(),
            volume_bytes: BTreeMap::new(),
            networks: BTreeMap::new(),
            removed_containers: Vec::new(),
            removed_data: Vec::new(),
            root: None,
            refuses_removals: false,
            reserved_names: BTreeSet::new(),
            failing_image_lists: 0,
            busy_volume: None,
            registry_credentials: None,
            registry_addresses: BTreeMap::new(),
            binding_ip: None,
            default_runtime: None,
            requests: Vec::new(),
            response_bytes: 0,
            creation_delay: Duration::ZERO,
            proxy_loads: Some(Vec::new()),
            has_dns_provider: true,
            execs: BTreeMap::new(),
            siblings: Vec::new(),
            ailment: watch::Sender::default(),
            pause: None,
            version,
            seed,
            count: 0,
            events: Vec::new(),
            subscribers: Vec::new(),
            observer: None,
            has_live_restore: false,
            started: SystemTime::now(),
            power: CancellationToken::new(),
        })))
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, EngineState> {
        self.0.lock()
    }

    /// Opens a connection to the API.
    ///
    /// # Errors
    /// While the engine is off.
    pub fn connect(&self) -> io::Result<DuplexStream> {
        let (engine, power) = (self.clone(), self.state().power.clone());
        if power.is_cancelled() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (near, far) = tokio::io::duplex(1 << 16);
        let service = service_fn(move |request| {
            let engine = engine.clone();
            async move { Ok::<_, !>(routes::respond(&engine, request).await) }
        });
        let connection = http1::Builder::new()
            .serve_connection(TokioIo::new(far), service)
            .with_upgrades();
        tokio::spawn(power.run_until_cancelled_owned(connection));
        Ok(near)
    }
}

impl EngineState {
    /// Calls a function with the containers, now and after each event.
    pub fn observe(
        &mut self,
        mut observer: impl FnMut(&BTreeMap<String, Container>) + Send + 'static,
    ) {
        observer(&self.containers);
        self.observer = Some(Box::new(observer));
    }

    /// Lets a number of changing requests pass. The next one is applied, and gets its response when the received value is dropped.
    pub fn pause_after(&mut self, changes: usize) -> oneshot::Receiver<oneshot::Sender<()>> {
        let (sender, receiver) = oneshot::channel();
        self.pause = Some((changes, sender));
        receiver
    }

    /// Changes the runtime of new containers, as a reload of `daemon.json` does.
    pub fn set_default_runtime(&mut self, program: &str) {
        self.default_runtime = Some(program.to_owned());
        self.emit("daemon", "reload", "", &json!({}));
    }

    /// Ends all connections and containers, without events. Also ends the observation.
    pub fn power_off(&mut self) {
        self.power.cancel();
        self.set_ailment(None);
        (self.events, self.subscribers, self.observer) = (Vec::new(), Vec::new(), None);
        for container in self.containers.values_mut().filter(|it| it.is_running()) {
            container.end(255);
        }
    }

    /// Starts the engine, which applies the restart policies.
    pub fn power_on(&mut self) {
        if self.power.is_cancelled() && !std::mem::take(&mut self.has_live_restore) {
            self.stop_leftovers();
            self.started = SystemTime::now();
        }
        self.power = CancellationToken::new();
        let due = self
            .containers
            .values()
            .filter(|it| it.restarts() && it.state == "exited" && it.is_expected);
        for id in Vec::from_iter(due.map(|it| it.id.clone())) {
            self.start(&id);
        }
    }

    fn new_id(&mut self) -> String {
        self.count += 1;
        let number = (self.seed << 32 | self.count).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        format!("{number:016x}").repeat(4)
    }

    fn emit(&mut self, kind: &str, action: &str, id: &str, attributes: &Value) {
        let time = u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos()).unwrap();
        let event = json!({"Type": kind, "Action": action, "Actor": {"ID": id, "Attributes": attributes}, "timeNano": time});
        self.subscribers
            .retain(|subscriber| subscriber.send(event.clone()).is_ok());
        self.events.push(event);
        if let Some(observer) = &mut self.observer {
            observer(&self.containers);
        }
    }
}
