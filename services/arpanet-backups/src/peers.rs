//! The calls between nodes. `docs/contributing/protocols.md` specifies them. A node calls itself in the same way.

use std::io;
use std::time::Duration;

use arpanet_core::backup::{RecoveryRequest, RestoreRequest};
use arpanet_core::cluster::CallStream;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, frame};
use arpanet_endpoint::data::DataAccess;
use futures_util::FutureExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::task::unconstrained;
use tokio::time::timeout;

use crate::catalog::{Change, Repository};
use crate::context::{Context, error, is_up, node_name, while_up};
use crate::group::Vote;
use crate::{backup, restore};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const LOCAL_BUFFER_BYTES: usize = 64 << 10;
/// The only kind of frame.
const JSON: u8 = 0;

pub(crate) type Stream = Box<dyn CallStream>;

/// The first message of a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// Has no reply. The rest of the connection is restic's protocol for the repository with this path.
    Open(String),
    /// Returns the bytes that backups can still use on the node.
    Room,
    /// Returns the node's repository of a service, or else takes this one.
    Prepare(Repository),
    /// Changes the entry of a repository of the node, and returns that.
    Change(Repository, Change),
    /// Deletes the repository with this path if it has no backups.
    Discard(String),
    /// Deletes all repositories that the node has of this service.
    DeleteRepositories(String),
    /// The files of a repository follow.
    Receive(Repository),
    /// Moves the node's repositories to other nodes.
    HandOver,
    /// Publishes which data the node has of this service.
    Observe(String),
    /// Backs this service or project up.
    Create(String),
    /// Makes the node take part in a backup.
    BackUp(backup::Order),
    Restore(RestoreRequest),
    Recover(RecoveryRequest),
    /// Makes the node lead the restore that these nodes carry out.
    Coordinate(Vec<(NodeAddr, restore::Order)>),
    /// Makes the node take part in a restore.
    Replace(restore::Order),
    /// Returns whether the restore with this id replaces the data, or null while that is open.
    Decision(String),
    Check(String),
    Remove(String),
}

/// An error as a message has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Failure(ErrorKind, String, Option<String>);

impl From<&Error> for Failure {
    fn from(error: &Error) -> Self {
        let hint = error.hint().map(str::to_owned);
        Self(error.kind(), error.message_with_causes(), hint)
    }
}

impl From<Failure> for Error {
    fn from(Failure(kind, message, hint): Failure) -> Self {
        hint.into_iter()
            .fold(Self::new(kind, message), Self::with_hint)
    }
}

/// A message of the called node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// It has completed a step of a [group](crate::group), and waits.
    Reached(Vote),
    Ended(Result<Value, Failure>),
}

pub(crate) async fn send(stream: &mut Stream, message: &impl Serialize) -> io::Result<()> {
    stream
        .write_all(&frame::encode(JSON, &serde_json::to_vec(message)?))
        .await?;
    stream.flush().await
}

pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let kind = stream.read_u8().await?;
    let payload = frame::read_payload(stream, MAX_MESSAGE_BYTES)
        .await?
        .filter(|_| kind == JSON);
    Ok(serde_json::from_slice(
        &payload.ok_or(io::ErrorKind::InvalidData)?,
    )?)
}

/// Same as [`receive`], and fails if the other node stays down.
pub(crate) async fn receive_from<T: DeserializeOwned>(
    data: &DataAccess,
    node: NodeAddr,
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<T> {
    let received = while_up(data, node, receive(stream)).await;
    (received.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())))
        .map_err(|source| broken(node, source))
}

/// Ends a call. Its caller can be gone.
pub(crate) async fn reply(stream: &mut Stream, result: Result<impl Serialize>) {
    let result = (result.map(|value| serde_json::json!(value))).map_err(|error| (&error).into());
    if send(stream, &Reply::Ended(result)).await.is_ok() {
        let _ = stream.shutdown().await;
    }
}

pub(crate) fn broken(node: NodeAddr, source: io::Error) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("the connection to node {node} has failed"),
    )
    .with_source(source)
    .with_hint("arpanet2 status shows whether it is up, and arpanet2 backups what it has completed")
}

pub(crate) fn decode<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|source| {
        Error::new(ErrorKind::Internal, "a result is invalid").with_source(source)
    })
}

/// Connects to a node, and sends a call.
pub(crate) async fn open(context: &Context, node: NodeAddr, call: &Call) -> Result<Stream> {
    if node == context.node {
        let (client, server) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
        let stopping = |_| {
            let hint = "repeat the command when arpanet2 status succeeds";
            error(ErrorKind::Unavailable, "the agent is stopping", hint)
        };
        let job = (call.clone(), Box::new(server) as Stream);
        context.jobs.send(job).map_err(stopping)?;
        return Ok(Box::new(client));
    }
    let connected = timeout(CONNECT_TIMEOUT, context.transport.connect(node)).await;
    let mut stream = connected.map_err(|elapsed| broken(node, elapsed.into()))??;
    send(&mut stream, call)
        .await
        .map_err(|source| broken(node, source))?;
    Ok(stream)
}

/// Same as [`open`], and fails at once if the node is down.
pub(crate) async fn open_if_up(
    context: &Context,
    data: &DataAccess,
    node: NodeAddr,
    call: &Call,
) -> Result<Stream> {
    if node != context.node && !is_up(data, node) {
        let message = format!("{} is down, or makes no backups", node_name(data, node));
        let hint = "arpanet2 nodes shows the states of the nodes";
        return Err(error(ErrorKind::Unavailable, message, hint));
    }
    open(context, node, call).await
}

/// Returns the result of an open call.
pub(crate) async fn result<T: DeserializeOwned>(
    data: &DataAccess,
    node: NodeAddr,
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<T> {
    match receive_from(data, node, stream).await? {
        Reply::Ended(result) => decode(result?),
        Reply::Reached(_) => Err(broken(node, io::ErrorKind::InvalidData.into())),
    }
}

/// Sends a call to a node, and returns its result. The node completes it also if the connection ends.
pub(crate) async fn ask<T: DeserializeOwned>(
    context: &Context,
    data: &DataAccess,
    node: NodeAddr,
    call: &Call,
) -> Result<T> {
    let mut stream = open_if_up(context, data, node, call).await?;
    result(data, node, &mut stream).await
}

/// Same as [`ask`], for a node that serves a `caller`. If that leaves, the called node [notices it](has_left), and still replies.
pub(crate) async fn ask_for<T: DeserializeOwned>(
    caller: &mut Stream,
    context: &Context,
    data: &DataAccess,
    node: NodeAddr,
    call: &Call,
) -> Result<T> {
    let (mut reader, mut writer) = tokio::io::split(open_if_up(context, data, node, call).await?);
    let pass_on = async {
        let _ = caller.read_u8().await;
        let _ = writer.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        result = result(data, node, &mut reader) => result,
        never = pass_on => never,
    }
}

/// Whether a caller has closed its side of the connection. It sends nothing else after its call.
pub(crate) fn has_left(caller: &mut Stream) -> bool {
    unconstrained(caller.read_u8()).now_or_never().is_some()
}
