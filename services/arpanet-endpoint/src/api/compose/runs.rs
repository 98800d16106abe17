//! Knows which runs of Compose are still connected. A run keeps a connection open until it ends, however slow it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;

use super::Client;
use crate::docker::ContainerIdBuf;
use crate::error::Error;
use crate::model::ServiceId;
use crate::services::aside;
use crate::services::preparations::Preparations;
use crate::transport::{ClientConnection, Recent, Request};

/// The time in which a run sends its next request, unless it only waits for events or logs.
const ACTIVITY_TIME: Duration = Duration::from_secs(5);

/// The runs of this node's clients.
#[derive(Debug)]
pub(in crate::api) struct Runs {
    /// The open connections of each run with a trace id. The other runs look alike, so a `compose logs` would keep them all alive.
    connections: Mutex<BTreeMap<Client, Vec<ClientConnection>>>,
    /// The project and the client of each open stream of events, as for an attached `up`.
    followers: Mutex<Vec<Weak<(String, Client)>>>,
    active: Recent<Client>,
    /// See [`is_converging`](Self::is_converging).
    converging: Recent<Client, bool>,
    /// The runs that have requested a container, and have not begun their starts.
    container_requests: Recent<Client>,
    /// See [`has_prepared_creation`](Self::has_prepared_creation).
    preceding_requests: Recent<Client>,
    /// The containers that were not ready at the last inspection by a run that has not begun its starts.
    pub(super) awaited: Recent<Client, BTreeSet<ContainerIdBuf>>,
    /// The probes whose start a run has yet to request.
    pub(super) probes: Recent<(Client, ContainerIdBuf)>,
    /// For each run that has got probes, whether it has requested the start of one.
    pub(super) has_answered_probe: Recent<Client, bool>,
    preparations: Arc<Preparations>,
    /// The runs that have reached their project, so that a later inspection of an image is no preparation.
    prepared: Recent<Client>,
    /// The revisions that each service has had during a list, by the run and the project.
    pub(super) lists: Recent<(Client, String), BTreeSet<(ServiceId, String)>>,
    /// The errors of the runs whose command was undone while they were silent.
    pub(super) undone: Recent<Client, Error>,
    /// The missing members that a run has not got, because no host is free. It must neither remove nor start them.
    pub(in crate::api) skipped_members: Recent<(Client, String)>,
}

impl Default for Runs {
    fn default() -> Self {
        Self::new(Arc::default())
    }
}

impl Runs {
    pub(super) fn new(preparations: Arc<Preparations>) -> Self {
        Self {
            preparations,
            prepared: Recent::new(aside::MAX_AGE),
            lists: Recent::new(aside::MAX_AGE),
            undone: Recent::new(aside::MAX_AGE),
            skipped_members: Recent::new(aside::MAX_AGE),
            connections: Mutex::default(),
            followers: Mutex::default(),
            active: Recent::new(ACTIVITY_TIME),
            converging: Recent::new(aside::MAX_AGE),
            container_requests: Recent::new(aside::MAX_AGE),
            preceding_requests: Recent::new(aside::MAX_AGE),
            awaited: Recent::new(aside::MAX_AGE),
            probes: Recent::new(aside::MAX_AGE),
            has_answered_probe: Recent::new(aside::MAX_AGE),
        }
    }

    pub(in crate::api) fn note_request(&self, request: &Request) {
        let (client, connection) = (Client::of(request), &request.connection);
        if let Some(trace_id) = client.trace_id() {
            self.note_activity(client);
            if request.method == Method::GET && request.path.starts_with("/images/") {
                self.converging.insert(client, true);
                // `compose watch` deploys several times in one run.
                self.undone.remove(&client);
            }
            let path = request.path.as_str();
            if path == "/containers/create" {
                self.container_requests.insert(client, ());
            } else if ["/networks/create", "/volumes/create"].contains(&path)
                || path.ends_with("/exec")
            {
                self.preceding_requests.insert(client, ());
            } else if let Some(id) = path.strip_circumfix("/containers/", "/stop") {
                // Compose stops a container to replace its network. The start that follows is a real one.
                self.probes.remove(&(client, ContainerIdBuf(id.to_owned())));
            }
            if self.has_inspected_images(client) && self.prepared.get(&client).is_none() {
                self.preparations.note_request(trace_id, connection);
            }
            let mut all = self.connections.lock();
            all.retain(|_, own| {
                own.retain(|other| other.is_open() && other != connection);
                !own.is_empty()
            });
            all.entry(client).or_default().push(connection.clone());
        }
    }

    /// Whether a run has skipped the missing member with this id or temporary name.
    pub(in crate::api) fn has_skipped(&self, client: Client, id: &str) -> bool {
        client.is_compose() && self.skipped_members.get(&(client, id.to_owned())).is_some()
    }

    pub(super) fn note_activity(&self, client: Client) {
        self.active.insert(client, ());
    }

    pub(super) fn is_active(&self, client: Client) -> bool {
        self.active.get(&client).is_some()
    }

    /// Whether a run is in the first half of `up`, in which it creates and removes containers to match its file.
    ///
    /// That half begins with the inspection of the images. `down`, `rm` and `stop` inspect none before they stop containers.
    pub(super) fn is_converging(&self, project: &str, client: Client) -> bool {
        self.has_inspected_images(client) && !self.follows(project, client)
    }

    /// Same as [`is_converging`](Self::is_converging), also for a run that follows events.
    pub(super) fn has_inspected_images(&self, client: Client) -> bool {
        self.converging.get(&client) == Some(true)
    }

    /// Notes that a run has reached its project, whose history then gets its failure.
    pub(super) fn end_preparation(&self, client: Client) {
        if let Some(trace_id) = client
            .trace_id()
            .filter(|_| self.has_inspected_images(client))
        {
            self.prepared.insert(client, ());
            self.preparations.end(trace_id);
        }
    }

    pub(super) fn end_convergence(&self, client: Client) {
        self.end_preparation(client);
        self.converging.insert(client, false);
        self.container_requests.remove(&client);
        self.preceding_requests.remove(&client);
    }

    pub(super) fn has_requested_container(&self, client: Client) -> bool {
        self.container_requests.get(&client).is_some()
    }

    /// Whether a run has requested a network, a volume or a hook, and has not begun its starts. A creation can follow these at any time.
    pub(super) fn has_prepared_creation(&self, client: Client) -> bool {
        self.preceding_requests.get(&client).is_some()
    }

    pub(super) fn is_connected(&self, client: Client) -> bool {
        (self.connections.lock().get(&client))
            .is_some_and(|own| own.iter().any(ClientConnection::is_open))
    }

    /// Notes a stream of a project's events, which lasts as long as the result.
    pub(in crate::api) fn note_follower(
        &self,
        project: &str,
        client: Client,
    ) -> Arc<(String, Client)> {
        let mut followers = self.followers.lock();
        let stream = Arc::new((project.to_owned(), client));
        followers.retain(|other| other.strong_count() > 0);
        followers.push(Arc::downgrade(&stream));
        stream
    }

    /// Whether a client follows the events of a project. It then inspects containers at any time, and stays after its last start.
    pub(super) fn follows(&self, project: &str, client: Client) -> bool {
        (self.followers.lock().iter().filter_map(Weak::upgrade))
            .any(|other| other.0 == project && other.1 == client)
    }
}
