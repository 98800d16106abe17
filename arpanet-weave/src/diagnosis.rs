//! Explains from the reports of the weave router why a peer is unreachable, without I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, NodeAddr};

use self::UnreachableReason::{
    ConnectFailed, ConnectionReset, NameCollision, NoResponse, NoRoute, NotConnected, Other,
    SelfConnection, WrongPassword,
};
use crate::PeerName;
use crate::error::backend_error;
use crate::report::{ConnectionState, RouterReport};

/// Why a peer is unreachable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UnreachableReason {
    /// The peer has not connected, and its endpoint is unknown.
    NotConnected,
    /// The routers are connected, but weave has no route yet.
    NoRoute,
    /// The peer does not respond. Weave keeps dialing for minutes and reports no error.
    NoResponse,
    /// The network or the other host rejects the connection.
    ConnectFailed(String),
    /// The other router has another password.
    WrongPassword,
    /// The other side closed the connection: it may have another password, or just have stopped.
    ConnectionReset,
    /// Both routers have the same name.
    NameCollision(String),
    /// The endpoint belongs to this router itself.
    SelfConnection,
    /// Another error, as weave reports it.
    Other(String),
}

/// Checks whether weave can send packets to a peer. An `established` connection is not sufficient.
pub(crate) fn diagnose(
    router: &RouterReport,
    name: PeerName,
    endpoint: Option<SocketAddr>,
) -> Result<(), UnreachableReason> {
    if router.peer_name() == Some(name) {
        return Err(NameCollision(format!("both have the name {name}")));
    }
    if router.has_route(name) {
        return Ok(());
    }
    if router.connection_with(name).is_some() {
        return Err(NoRoute);
    }
    let attempt = endpoint.and_then(|endpoint| router.outbound_connection(endpoint));
    let Some(attempt) = attempt else {
        return Err(NotConnected);
    };
    Err(match attempt.state {
        ConnectionState::Established | ConnectionState::Pending => NoRoute,
        ConnectionState::Connecting if attempt.info.is_empty() => NoResponse,
        _ => parse_connection_info(&attempt.info),
    })
}

/// Parses weave's message about a failed connection.
fn parse_connection_info(info: &str) -> UnreachableReason {
    let info = Error::sanitize(info.split(", retry: ").next().unwrap_or_default());
    let contains = |text: &str| info.contains(text);
    if contains("Unable to decrypt TCP msg") {
        WrongPassword
    } else if contains("peer names collision") {
        NameCollision(info)
    } else if contains("cannot connect to ourself") {
        SelfConnection
    } else if contains("connection reset by peer") || contains("EOF") || contains("broken pipe") {
        ConnectionReset
    } else if contains("i/o timeout") || contains("connection timed out") || info.is_empty() {
        NoResponse
    } else if info.starts_with("dial ") {
        ConnectFailed(info)
    } else {
        Other(info)
    }
}

impl UnreachableReason {
    /// Whether the failure is permanent until a person fixes its cause.
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(self, WrongPassword | NameCollision(_) | SelfConnection)
    }
}

/// The state of a peer over several reports.
#[derive(Debug, Default)]
pub(crate) struct ConnectionHistory {
    last_failure: Option<UnreachableReason>,
    terminations: Option<(u64, u64)>,
    /// The uid of each start of the peer's router, with the name of its host.
    router_starts: BTreeSet<(u64, String)>,
    saw_wrong_password: bool,
}

/// As many starts can't come from a single restarted router.
const MAX_ROUTER_STARTS: usize = 3;

impl ConnectionHistory {
    /// Adds a report.
    pub(crate) fn add(
        &mut self,
        router: &RouterReport,
        name: PeerName,
        endpoint: Option<SocketAddr>,
    ) {
        self.last_failure = diagnose(router, name, endpoint).err();
        self.saw_wrong_password |= self.last_failure == Some(WrongPassword);
        let (first, _) = self
            .terminations
            .unwrap_or((router.termination_count, router.termination_count));
        self.terminations = Some((first, router.termination_count));
        if let Some(peer) = router.peer(name)
            && self.router_starts.len() < MAX_ROUTER_STARTS
        {
            self.router_starts
                .insert((peer.uid, Error::sanitize(&peer.nick_name)));
        }
    }

    /// Returns the error if the failure is permanent.
    pub(crate) fn permanent_error(
        &self,
        node: NodeAddr,
        endpoint: Option<SocketAddr>,
    ) -> Option<Error> {
        let failure = self
            .last_failure
            .as_ref()
            .filter(|failure| failure.is_permanent())?;
        Some(self.describe(failure, node, endpoint, None))
    }

    /// Returns the error for a peer that was unreachable for `limit`.
    pub(crate) fn timeout_error(
        &self,
        node: NodeAddr,
        endpoint: Option<SocketAddr>,
        limit: Duration,
    ) -> Error {
        if self.router_starts.len() >= MAX_ROUTER_STARTS {
            let hosts: BTreeSet<&str> = self
                .router_starts
                .iter()
                .map(|(_, host)| host.as_str())
                .collect();
            let hosts = hosts.into_iter().collect::<Vec<_>>().join(" and ");
            return backend_error(
                ErrorKind::Conflict,
                format!(
                    "several weave routers have the name {} of node {node} and disconnect each other: {hosts}",
                    PeerName::from_node(node)
                ),
            )
            .with_hint("stop the router that does not belong to this node, or change the address of its node");
        }
        match &self.last_failure {
            None => backend_error(
                ErrorKind::Timeout,
                format!(
                    "weave has a route to node {node}, but {} did not respond within {limit:?}",
                    node.overlay()
                ),
            )
            .with_hint(
                "check that arpanet2 runs there, and that firewalls allow UDP between the hosts",
            ),
            // The last failure may only be due to a restart of the router.
            Some(_) if self.saw_wrong_password => {
                self.describe(&WrongPassword, node, endpoint, Some(limit))
            }
            Some(failure) => self.describe(failure, node, endpoint, Some(limit)),
        }
    }

    fn describe(
        &self,
        failure: &UnreachableReason,
        node: NodeAddr,
        endpoint: Option<SocketAddr>,
        limit: Option<Duration>,
    ) -> Error {
        let endpoint = endpoint.map_or_else(String::new, |endpoint| format!(" at {endpoint}"));
        let router = format!("the weave router of node {node}{endpoint}");
        let duration = limit.map_or_else(String::new, |limit| format!(" within {limit:?}"));
        let ports = "check that firewalls allow weave's ports between the hosts (TCP and UDP 6783 and UDP 6784 by default)";
        let passwords = "all routers need the same password: if the cluster has joined an existing weave network, each node needs its --weave-password";
        let error = |kind, problem: &str| backend_error(kind, format!("{router} {problem}"));
        let timeout = |problem: &str| error(ErrorKind::Timeout, &format!("{problem}{duration}"));
        match failure {
            NotConnected => {
                let (first, last) = self.terminations.unwrap_or_default();
                let error = timeout("has not connected");
                // On the listening side, closed connections are the only sign of a wrong password.
                match last.saturating_sub(first) {
                    0 => error.with_hint(ports),
                    closed => {
                        let cause = format!(
                            "{closed} connections of this router were closed meanwhile, which is typical of different passwords"
                        );
                        error.with_source(cause).with_hint(passwords)
                    }
                }
            }
            NoRoute => timeout("is connected, but weave had no route to it").with_hint(ports),
            NoResponse => timeout("did not respond").with_hint(ports),
            ConnectionReset => timeout("closed the connection").with_hint(passwords),
            Other(cause) => timeout("did not connect").with_source(cause.as_str()),
            ConnectFailed(cause) => {
                let message = format!("this node's router could not connect to {router}{duration}");
                backend_error(ErrorKind::Timeout, message)
                    .with_source(cause.as_str())
                    .with_hint("check that the router is running and uses this port")
            }
            WrongPassword => {
                let problem = "has another password than this node";
                error(ErrorKind::Unauthenticated, problem).with_hint(passwords)
            }
            NameCollision(cause) => {
                let problem = "has the same name as this node's router";
                let hint = "names are derived from node addresses: check that no two nodes have the same address";
                error(ErrorKind::Conflict, problem)
                    .with_source(cause.as_str())
                    .with_hint(hint)
            }
            SelfConnection => {
                let message = format!("the endpoint of {router} belongs to this node's own router");
                backend_error(ErrorKind::Conflict, message)
                    .with_hint("check that the node advertises its own underlay address")
            }
        }
    }
}

/// Returns the endpoints that must be added to weave's targets, and those that must be removed.
pub(crate) fn diff_targets(
    current_targets: &[String],
    desired: &BTreeSet<SocketAddr>,
    port: u16,
) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    let current_targets: BTreeSet<SocketAddr> = current_targets
        .iter()
        .filter_map(|target| {
            // Targets without a port use the default one.
            let with_default_port = || Some(SocketAddr::new(target.parse().ok()?, port));
            target.parse().ok().or_else(with_default_port)
        })
        .collect();
    (
        desired.difference(&current_targets).copied().collect(),
        current_targets.difference(desired).copied().collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::WeaveReport;

    fn recording(name: &str) -> RouterReport {
        let text = std::fs::read_to_string(format!("tests/recordings/{name}.json")).unwrap();
        serde_json::from_str::<WeaveReport>(&text).unwrap().router
    }

    fn failure(name: &str) -> RouterReport {
        recording(&format!("failures/{name}.report"))
    }

    fn name(number: u8) -> PeerName {
        format!("0a:00:00:00:00:0{number}").parse().unwrap()
    }

    fn at(number: u8) -> Option<SocketAddr> {
        Some(SocketAddr::from(([192, 168, 77, number], 6783)))
    }

    fn node() -> NodeAddr {
        "0.2".parse().unwrap()
    }

    const LIMIT: Duration = Duration::from_secs(5);

    fn history_of(reports: &[RouterReport], number: u8) -> ConnectionHistory {
        let mut history = ConnectionHistory::default();
        for router in reports {
            history.add(router, name(number), at(number));
        }
        history
    }

    #[test]
    fn reports_peers_with_a_route_as_routed() {
        let router = recording("three-peers/report");
        for number in [2, 3] {
            assert_eq!(diagnose(&router, name(number), at(number)), Ok(()));
        }
        assert_eq!(diagnose(&router, name(9), at(9)), Err(NotConnected));
        assert_eq!(
            diagnose(&failure("lone-peer"), name(2), None),
            Err(NotConnected)
        );
    }

    #[test]
    fn established_connections_are_not_routed_yet() {
        let router = failure("established-no-routes-yet");
        // Also if the peer has opened the connection, from another port than its listening port.
        for endpoint in [at(2), None] {
            assert_eq!(diagnose(&router, name(2), endpoint), Err(NoRoute));
        }
        let error = history_of(&[router], 2).timeout_error(node(), at(2), LIMIT);
        assert_eq!(error.kind(), ErrorKind::Timeout);
        assert!(error.to_string().contains("no route"), "{error}");
    }

    #[test]
    fn detects_a_wrong_password_on_the_dialing_side() {
        let history = history_of(&[failure("wrong-password-dialler")], 1);
        let error = history.permanent_error(node(), at(1)).unwrap();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
        assert!(error.to_string().contains("another password"), "{error}");
        // A connection reset can have other causes, so it is not reported as a wrong password.
        let mut reset = failure("wrong-password-dialler");
        reset.connections[0].info =
            "read tcp 192.168.77.2:41170->192.168.77.1:6783: read: connection reset by peer, retry: soon".to_owned();
        let history = history_of(&[reset], 1);
        assert!(history.permanent_error(node(), at(1)).is_none());
        let error = history.timeout_error(node(), at(1), LIMIT);
        assert!(error.hint().unwrap().contains("password"));
        // Unless another report has shown the wrong password.
        let mut down = failure("wrong-password-dialler");
        down.connections.clear();
        let history = history_of(&[failure("wrong-password-dialler"), down], 1);
        let error = history.timeout_error(node(), at(1), LIMIT);
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    }

    #[test]
    fn suspects_a_wrong_password_on_the_listening_side() {
        let before = failure("wrong-password-listener");
        let mut after = before.clone();
        after.termination_count += 3;
        let error = history_of(&[before.clone(), after], 2).timeout_error(node(), None, LIMIT);
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(cause.contains("3 connections"), "{cause}");
        assert!(error.hint().unwrap().contains("password"));
        let error = history_of(&[before.clone(), before], 2).timeout_error(node(), None, LIMIT);
        assert!(!error.hint().unwrap().contains("password"));
    }

    #[test]
    fn distinguishes_network_failures_from_wrong_passwords() {
        let connecting = failure("refused-and-connecting");
        assert_eq!(diagnose(&connecting, name(9), at(99)), Err(NoResponse));
        for router in [
            connecting,
            failure("refused-and-noroute"),
            failure("retrying"),
        ] {
            let Err(ConnectFailed(words)) = diagnose(&router, name(2), at(2)) else {
                panic!("{:?}", diagnose(&router, name(2), at(2)));
            };
            assert!(words.ends_with("connection refused"), "{words}");
            let error = history_of(&[router], 2).timeout_error(node(), at(2), LIMIT);
            assert_eq!(error.kind(), ErrorKind::Timeout);
            assert!(!error.hint().unwrap().contains("password"));
        }
    }

    #[test]
    fn reports_a_peer_that_never_responds() {
        let router = failure("refused-and-connecting");
        let unresponsive: Option<SocketAddr> = at(99);
        let mut history = ConnectionHistory::default();
        history.add(&router, name(9), unresponsive);
        let error = history.timeout_error(node(), unresponsive, LIMIT);
        assert_eq!(error.kind(), ErrorKind::Timeout);
        assert!(error.to_string().contains("did not respond"), "{error}");
    }

    #[test]
    fn reports_name_collisions() {
        let mut collision = ConnectionHistory::default();
        collision.add(&failure("name-collision"), name(2), at(1));
        // Also if the peer's expected name is this router's own.
        for history in [collision, history_of(&[failure("lone-peer")], 1)] {
            let error = history.permanent_error(node(), at(1)).unwrap();
            assert_eq!(error.kind(), ErrorKind::Conflict);
            assert!(error.to_string().contains("same name"), "{error}");
        }
        let mut itself = ConnectionHistory::default();
        itself.add(&failure("connect-to-self"), name(2), at(1));
        let error = itself.permanent_error(node(), at(1)).unwrap();
        assert!(error.to_string().contains("own router"), "{error}");
    }

    #[test]
    fn distinguishes_name_collisions_from_restarts() {
        let restarts = |count: u64| -> Vec<RouterReport> {
            (0..count)
                .map(|start| {
                    let mut router = failure("established-no-routes-yet");
                    for peer in &mut router.peers {
                        peer.uid += start;
                        peer.nick_name = format!("h{}", start % 2 + 2);
                    }
                    router
                })
                .collect()
        };
        let error = history_of(&restarts(2), 2).timeout_error(node(), at(2), LIMIT);
        assert_eq!(error.kind(), ErrorKind::Timeout);
        let error = history_of(&restarts(3), 2).timeout_error(node(), at(2), LIMIT);
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(error.to_string().contains("h2 and h3"), "{error}");
    }

    #[test]
    fn diff_targets_keeps_unchanged_targets() {
        let endpoints = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| text.parse().unwrap())
                .collect::<BTreeSet<_>>()
        };
        let current = [
            "192.168.77.2".to_owned(),
            "192.168.77.3:7000".to_owned(),
            "a-name".to_owned(),
        ];
        let desired = endpoints(&["192.168.77.2:6783", "192.168.77.4:6783"]);
        let (new, old) = diff_targets(&current, &desired, 6783);
        assert_eq!(new, ["192.168.77.4:6783".parse().unwrap()]);
        assert_eq!(old, ["192.168.77.3:7000".parse().unwrap()]);
    }
}
