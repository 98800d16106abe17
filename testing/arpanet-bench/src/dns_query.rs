//! Measures when a name appears in DNS, and when it disappears.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_netlink::Namespace;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::failure::{Failure, Outcome};

const QUERY_INTERVAL: Duration = Duration::from_micros(500);
/// All servers respond from memory, except for unknown names that they forward. There is no server to forward to.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Time limit of a query that is not repeated.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for a name to appear or disappear.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A DNS query for the addresses of a service.
#[derive(Debug)]
pub(crate) struct DnsQuery {
    /// The network namespace that sends the query.
    pub(crate) client: Namespace,
    pub(crate) server: SocketAddr,
    /// A fully qualified name.
    pub(crate) name: String,
}

/// Returns a query for the A records of a name.
pub(crate) fn encode_query(name: &str) -> Outcome<Vec<u8>> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    Ok(message.to_vec()?)
}

impl DnsQuery {
    pub(crate) fn encode(&self) -> Outcome<Vec<u8>> {
        encode_query(&self.name)
    }

    /// Returns the first address in a response. The calling thread must be in the client's namespace.
    pub(crate) fn resolve(&self) -> Outcome<Ipv4Addr> {
        let (socket, mut buffer) = (UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?, [0; 4096]);
        socket.set_read_timeout(Some(RESOLVE_TIMEOUT))?;
        socket.send_to(&self.encode()?, self.server)?;
        let length = socket.recv(&mut buffer)?;
        let missing = || Failure::new(format!("{} has no address", self.name));
        first_address(&buffer[..length]).ok_or_else(missing)
    }

    /// Returns the milliseconds from the start of an action to the first response with an address.
    pub(crate) fn time_until_published(
        &self,
        action: impl FnOnce() -> Outcome<()>,
    ) -> Outcome<f64> {
        let times = time_until([self], true, action);
        times.into_iter().sum()
    }

    /// Repeats the query until the response has an address, or until it has none.
    ///
    /// Returns when the first response with an address was received, or when the first query without such a response was sent.
    fn wait_until(&self, expect_address: bool, is_cancelled: &AtomicBool) -> Outcome<Instant> {
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
        let socket = self.client.run(bind)??;
        socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
        socket.connect(self.server)?;
        let query = self.encode()?;
        let started = Instant::now();
        let mut buffer = [0; 4096];
        let mut unanswered_since = None;
        while started.elapsed() < TIMEOUT && !is_cancelled.load(Ordering::Relaxed) {
            let sent = Instant::now();
            // Fails while the server is not running.
            let _ = socket.send(&query);
            match socket.recv(&mut buffer) {
                Ok(length) if has_address(&buffer[..length]) == expect_address => {
                    return Ok(if expect_address { Instant::now() } else { sent });
                }
                Ok(_) => unanswered_since = None,
                // A single response can be lost.
                Err(_) => match unanswered_since {
                    Some(first) if !expect_address => return Ok(first),
                    _ => unanswered_since = Some(sent),
                },
            }
            thread::park_timeout(QUERY_INTERVAL);
        }
        let state = if expect_address { "not" } else { "still" };
        let seconds = TIMEOUT.as_secs();
        let message = format!("{} was {state} in DNS after {seconds} s", self.name);
        Err(Failure::new(message))
    }
}

/// Returns for each query the milliseconds from the start of an action until the response has an address, or until it has none.
pub(crate) fn time_until<'a>(
    queries: impl IntoIterator<Item = &'a DnsQuery>,
    expect_address: bool,
    action: impl FnOnce() -> Outcome<()>,
) -> Vec<Outcome<f64>> {
    let is_cancelled = &AtomicBool::new(false);
    thread::scope(|scope| {
        let wait = |query: &'a DnsQuery| {
            scope.spawn(move || query.wait_until(expect_address, is_cancelled))
        };
        let waiting: Vec<_> = queries.into_iter().map(wait).collect();
        let started = Instant::now();
        let result = action();
        is_cancelled.store(result.is_err(), Ordering::Relaxed);
        let times = waiting.into_iter().map(|thread| {
            let finished = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            result.clone()?;
            Ok(finished?.saturating_duration_since(started).as_secs_f64() * 1e3)
        });
        times.collect()
    })
}

/// Whether a DNS message is a response with an IPv4 address.
pub(crate) fn has_address(message: &[u8]) -> bool {
    first_address(message).is_some()
}

fn first_address(message: &[u8]) -> Option<Ipv4Addr> {
    let message = Message::from_vec(message).ok()?;
    message.answers.iter().find_map(|record| match record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    })
}
