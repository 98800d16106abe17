//! Selects the connections that the server closes when too many are open.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use arpanet_util::dual_stack::rate_limit_key;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of open connections.
pub(crate) const MAX_CONNECTIONS: usize = 128;

/// Progress of a connection. Those with the least progress are closed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JoinProgress {
    /// The server has not received a valid message, or has finished.
    Idle,
    /// The client's hello was valid.
    Introduced,
    /// The client has proven the password. The connection is not closed for another one.
    Authenticated,
}

#[derive(Debug)]
struct ConnectionEntry {
    source: IpAddr,
    progress: JoinProgress,
    /// Dropped with the entry, which makes the server close the connection.
    _closed: oneshot::Sender<()>,
}

/// Open connections in the order of their arrival.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: BTreeMap<u64, ConnectionEntry>,
    next_id: u64,
}

impl Connections {
    /// Registers a connection. The receiver resolves when it must be closed for another one. Returns `None` if the
    /// limit is reached and all clients have proven the password.
    pub(crate) fn open(
        table: &Arc<Mutex<Self>>,
        source: IpAddr,
    ) -> Option<(ConnectionPermit, oneshot::Receiver<()>)> {
        let mut connections = table.lock();
        if connections.open.len() >= MAX_CONNECTIONS {
            let dispensable = connections.connection_to_close()?;
            connections.open.remove(&dispensable);
        }
        connections.next_id += 1;
        let id = connections.next_id;
        let (sender, closed) = oneshot::channel();
        let connection = ConnectionEntry {
            source: rate_limit_key(source),
            progress: JoinProgress::Idle,
            _closed: sender,
        };
        connections.open.insert(id, connection);
        let table = Arc::clone(table);
        Some((ConnectionPermit { table, id }, closed))
    }

    /// Selects a connection of the source with the most connections: the oldest one with the least progress. So an
    /// attacker only closes its own connections, however many it opens.
    fn connection_to_close(&self) -> Option<u64> {
        let mut connections_of: HashMap<IpAddr, usize> = HashMap::new();
        for connection in self.open.values() {
            *connections_of.entry(connection.source).or_default() += 1;
        }
        self.open
            .iter()
            .filter(|(_, connection)| connection.progress < JoinProgress::Authenticated)
            .min_by_key(|(id, connection)| {
                let most_first = MAX_CONNECTIONS - connections_of[&connection.source];
                (most_first, connection.progress, **id)
            })
            .map(|(id, _)| *id)
    }
}

/// Permit for an open connection. Dropping it allows another one.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    table: Arc<Mutex<Connections>>,
    id: u64,
}

impl ConnectionPermit {
    pub(crate) fn set_progress(&self, progress: JoinProgress) {
        if let Some(connection) = self.table.lock().open.get_mut(&self.id) {
            connection.progress = progress;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.table.lock().open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 168, 8, last])
    }

    fn open(table: &Arc<Mutex<Connections>>, last: u8) -> ConnectionPermit {
        Connections::open(table, address(last)).unwrap().0
    }

    fn is_open(connection: &ConnectionPermit) -> bool {
        connection.table.lock().open.contains_key(&connection.id)
    }

    #[test]
    fn closes_the_oldest_idle_connection_of_the_busiest_source() {
        let table = Arc::default();
        let single = open(&table, 1);
        let introduced = open(&table, 2);
        introduced.set_progress(JoinProgress::Introduced);
        let mut idle: Vec<ConnectionPermit> =
            (2..MAX_CONNECTIONS).map(|_| open(&table, 2)).collect();
        for _ in 0..300 {
            idle.push(open(&table, 2));
        }
        assert!(is_open(&single) && is_open(&introduced));
        assert_eq!(table.lock().open.len(), MAX_CONNECTIONS);
        assert!(!is_open(&idle[299]) && is_open(&idle[300]));
        // Dropping the permit of a closed connection must not remove another entry.
        drop(idle);
        assert_eq!(table.lock().open.len(), 2);
    }

    #[test]
    fn never_closes_authenticated_connections() {
        let table = Arc::default();
        let all: Vec<ConnectionPermit> = (0..MAX_CONNECTIONS).map(|_| open(&table, 1)).collect();
        for connection in &all {
            connection.set_progress(JoinProgress::Authenticated);
        }
        assert!(Connections::open(&table, address(2)).is_none());
        all[5].set_progress(JoinProgress::Idle);
        let _new = Connections::open(&table, address(2)).unwrap();
        assert!(!is_open(&all[5]) && is_open(&all[4]));
    }
}
