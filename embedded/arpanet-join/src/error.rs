//! Errors between the two sides of a join, and their messages for the operator.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::admission::Seed;
use arpanet_core::{Error, ErrorKind, NodeAddr};

use crate::wire::{PROTOCOL_VERSION, ProtocolVersion};

pub(crate) const BACKEND: &str = "arpanet-join";

/// An error on a connection, on either side.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("the connection failed")]
    Io(#[from] io::Error),
    #[error("the other side closed the connection")]
    Closed,
    #[error("a message of {0} bytes exceeds the limit")]
    TooLong(usize),
    #[error("a message can't be parsed")]
    Malformed(#[source] serde_json::Error),
    #[error("the key exchange received an invalid message")]
    InvalidPakeMessage,
    #[error("an encrypted message was modified")]
    Tampered,
    #[error("it does not use the join protocol")]
    BadMagic,
    #[error("it speaks version {0} of the join protocol")]
    IncompatibleVersion(ProtocolVersion),
    #[error("the password was wrong")]
    WrongPassword,
    #[error("timed out")]
    Timeout,
    #[error(transparent)]
    Rejected(#[from] Error),
}

pub(crate) fn join_error(kind: ErrorKind, message: String) -> Error {
    Error::new(kind, message).operation("join").backend(BACKEND)
}

pub(crate) fn tcp_endpoint(endpoint: SocketAddr) -> String {
    format!("{} port {}/tcp", endpoint.ip(), endpoint.port())
}

pub(crate) fn connectivity_hint(endpoint: SocketAddr) -> String {
    format!(
        "test the connection with: nc -vz -w 3 {} {}",
        endpoint.ip(),
        endpoint.port()
    )
}

/// Another cluster considers this host a member.
pub(crate) fn existing_cluster(sender: SocketAddr) -> Error {
    join_error(
        ErrorKind::Conflict,
        format!("the node at {sender} takes this host for a member of its cluster, which is alive"),
    )
    .operation("boot")
    .with_hint(format!(
        "join that cluster again: arpanet2 server A.B PASSWORD SEED-ADDR {}, with --replace if this host was A.B; or \
         remove it from that cluster first: arpanet2 forget A.B",
        sender.ip()
    ))
}

/// Another cluster considers this host a member, and has no server that could admit or remove it.
pub(crate) fn existing_cluster_without_server(sender: SocketAddr, client: NodeAddr) -> Error {
    existing_cluster(sender).with_hint(format!(
        "that cluster has no running server; {}; then join it: arpanet2 server A.B {client} {}",
        recovery_hint(client),
        sender.ip()
    ))
}

fn recovery_hint(client: NodeAddr) -> String {
    format!(
        "if all servers are lost for good, run on each remaining node: arpanet2 promote {client} --recover"
    )
}

/// The connection failed.
pub(crate) fn connect_failed(seed: Seed, source: io::Error) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let is_refused = source.kind() == io::ErrorKind::ConnectionRefused;
    let (message, hint) = if is_refused {
        let family = match seed.endpoint {
            SocketAddr::V4(_) => "",
            SocketAddr::V6(_) => " (with Weave or a release without IPv6, use its IPv4 address)",
        };
        (
            format!("nothing listens at {endpoint}"),
            format!(
                "check that arpanet2 is running on the seed {}{family}; {}",
                seed.node,
                connectivity_hint(seed.endpoint)
            ),
        )
    } else {
        (
            format!("the seed at {endpoint} can't be reached"),
            format!(
                "check the IP address and the route to it; {}",
                connectivity_hint(seed.endpoint)
            ),
        )
    };
    join_error(ErrorKind::Unavailable, message)
        .with_hint(hint)
        .with_source(source)
}

/// There was no response to the connection attempt.
pub(crate) fn connect_timeout(seed: Seed, timeout: Duration) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let seconds = timeout.as_secs_f32();
    let message = format!("no answer from {endpoint} within {seconds} s");
    join_error(ErrorKind::Timeout, message).with_hint(format!(
        "check the address, and whether a firewall drops TCP port {}; {}",
        seed.endpoint.port(),
        connectivity_hint(seed.endpoint)
    ))
}

/// The connection was established, but the seed did not respond in time.
pub(crate) fn no_response(seed: Seed, timeout: Duration) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let seconds = timeout.as_secs_f32();
    let message = format!("{endpoint} accepts connections, but did not answer within {seconds} s");
    join_error(ErrorKind::Timeout, message)
        .with_hint(format!("run arpanet2 status on the seed {}", seed.node))
}

/// Converts an error of the protocol.
pub(crate) fn to_error(seed: Seed, error: JoinError) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    match error {
        JoinError::Rejected(error) => error.operation("join").backend(BACKEND),
        JoinError::BadMagic => join_error(ErrorKind::Incompatible, format!("the service at {endpoint} is not arpanet2"))
            .with_hint("check the port; arpanet2 uses 51820 by default"),
        JoinError::IncompatibleVersion(version) => join_error(
            ErrorKind::Incompatible,
            format!("the seed at {endpoint} speaks version {version} of the join protocol, and this node {PROTOCOL_VERSION}"),
        )
        .with_hint("install the same release of arpanet2 on both nodes"),
        JoinError::WrongPassword => wrong_password(seed),
        JoinError::Closed | JoinError::Io(_) => {
            join_error(ErrorKind::Unavailable, format!("the seed at {endpoint} closed the connection"))
                .with_hint(format!(
                    "check the port, and run arpanet2 status on the seed {}: it may be stopping or overloaded",
                    seed.node
                ))
                .with_source(error)
        }
        error => join_error(ErrorKind::Incompatible, format!("the seed at {endpoint} sent an invalid message"))
            .with_source(error),
    }
}

fn wrong_password(seed: Seed) -> Error {
    let seed_node = seed.node;
    let endpoint = tcp_endpoint(seed.endpoint);
    let message =
        format!("the password is wrong: node {seed_node} at {endpoint} does not accept it");
    join_error(ErrorKind::Unauthenticated, message)
        .with_hint("use the password of the first boot command, or the one set by arpanet2 passwd; if an earlier release has read it from a file, use that file, because invisible characters count there")
}

/// The seed accepted the password's proof, but can't prove the password itself.
pub(crate) fn unauthenticated_seed(seed: Seed) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let message =
        format!("the service at {endpoint} does not know the cluster's password or token");
    join_error(ErrorKind::Unauthenticated, message)
        .with_hint("check the seed's address; someone may be intercepting the connection")
}

/// The seed has no token with this id.
pub(crate) fn unknown_token(seed: Seed) -> Error {
    let (node, endpoint) = (seed.node, tcp_endpoint(seed.endpoint));
    let message = format!("node {node} at {endpoint} does not know this token");
    join_error(ErrorKind::Unauthenticated, message).with_hint(
        "check that it was copied correctly and is for this cluster, or create another one on that node: arpanet2 token create",
    )
}

/// The seed has ignored the token in the hello.
pub(crate) fn seed_without_tokens(seed: Seed) -> Error {
    let (node, endpoint) = (seed.node, tcp_endpoint(seed.endpoint));
    let message = format!("node {node} at {endpoint} runs a release without join tokens");
    join_error(ErrorKind::Incompatible, message).with_hint(
        "use the server that has created the token as the seed, or join with the password",
    )
}

/// Another node than the seed responded.
pub(crate) fn wrong_node(seed: Seed, node: NodeAddr) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let seed_node = seed.node;
    let message = format!("node {node} answers at {endpoint}, not {seed_node}");
    join_error(ErrorKind::InvalidInput, message).with_hint(format!(
        "use {node} as the seed, or the IP address of {}",
        seed.node
    ))
}

/// The seed is a client, which can't admit nodes.
pub(crate) fn not_admitting(seed: Seed, servers: &[(NodeAddr, SocketAddr)]) -> Error {
    let mut hint = String::from("use a boot or server node as the seed");
    for (index, (node, endpoint)) in servers.iter().enumerate() {
        let separator = if index == 0 { ": " } else { ", " };
        let _ = write!(hint, "{separator}{node} at {endpoint}");
    }
    let _ = write!(hint, "; {}", recovery_hint(seed.node));
    let seed_node = seed.node;
    let endpoint = tcp_endpoint(seed.endpoint);
    let message = format!("node {seed_node} at {endpoint} is a client and admits nobody");
    join_error(ErrorKind::PermissionDenied, message).with_hint(hint)
}

/// The seed has become a server without receiving a password hash.
pub(crate) fn seed_without_password(seed: Seed) -> Error {
    let (node, endpoint) = (seed.node, tcp_endpoint(seed.endpoint));
    let message = format!("the server {node} at {endpoint} has no password yet");
    join_error(ErrorKind::PermissionDenied, message)
        .with_hint(format!("set one on {node}: arpanet2 passwd"))
}

/// The seed has rejected the proof because of too many wrong guesses.
pub(crate) fn too_many_guesses(seed: Seed, retry_after: Duration) -> Error {
    let seconds = retry_after.as_secs().clamp(1, 3600);
    let endpoint = tcp_endpoint(seed.endpoint);
    let message = format!(
        "the seed at {endpoint} received too many wrong passwords and accepts no more for {seconds} s"
    );
    join_error(ErrorKind::Unavailable, message).with_hint(format!("try again in {seconds} s"))
}

/// The seed requires a password hash outside of the allowed cost.
pub(crate) fn invalid_kdf_params(seed: Seed, source: Error) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let message = format!(
        "the seed at {endpoint} requires a password hash with a cost outside of the allowed range"
    );
    join_error(ErrorKind::Incompatible, message).with_source(source)
}

/// The seed's response contradicts itself.
pub(crate) fn invalid_admission(seed: Seed, problem: &str) -> Error {
    let endpoint = tcp_endpoint(seed.endpoint);
    let message = format!("the seed at {endpoint} admitted this node, but {problem}");
    join_error(ErrorKind::Incompatible, message)
}
