//! Knows which runs of Compose are still connected. A run keeps a connection open until it ends, however slow it is.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;

use super::Client;
use crate::services::aside;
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
}

impl Default for Runs {
    fn default() -> Self {
        Self {
            connections: Mutex::default(),
            followers: Mutex::default(),
            active: Recent::new(ACTIVITY_TIME),
            converging: Recent::new(aside::MAX_AGE),
        }
    }
}

impl Runs {
    pub(in crate::api) fn note_request(&self, request: &Request) {
        let (client, connection) = (Client::of(request), &request.connection);
        if client.trace_id().is_some() {
            self.note_activity(client);
            if request.method == Method::GET && request.path.starts_with("/images/") {
                self.converging.insert(client, true);
            }
            let mut all = self.connections.lock();
            all.retain(|_, own| {
                own.retain(|other| other.is_open() && other != connection);
                !own.is_empty()
            });
            all.entry(client).or_default().push(connection.clone());
        }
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
        self.converging.get(&client) == Some(true) && !self.follows(project, client)
    }

    pub(super) fn end_convergence(&self, client: Client) {
        self.converging.insert(client, false);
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
