//! `arpanet2 push IMAGE [NODE…]`

use std::collections::BTreeMap;

use arpanet_core::roster::NodeRef;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::http::client_builder;
use indicatif::{DecimalBytes, MultiProgress, ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};

use crate::context::{CommandContext, require_root};
use crate::error_output::usage_error;
use crate::output::{print_message, printable, spinner, table};

/// A line of the endpoint's response: the progress of a node, or its result.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PushEvent {
    node: String,
    current: u64,
    total: u64,
    bytes: Option<u64>,
    skipped: Option<String>,
    #[serde(alias = "message")]
    error: Option<String>,
    status: u16,
}

/// A node that has the image now.
#[derive(Debug, Serialize)]
struct PushedImage {
    node: String,
    /// Zero if the node already had the image.
    transferred_bytes: u64,
}

pub(crate) async fn run(context: &CommandContext, image: &str, nodes: &[NodeRef]) -> Result<()> {
    if image.is_empty() {
        let hint = "name an image, such as web:1";
        return Err(usage_error("the name of the image is empty", hint));
    }
    require_root("copy images")?;
    let (mut pushed, mut errors) = (Vec::new(), Vec::new());
    let bars = MultiProgress::new();
    let mut progress = BTreeMap::new();
    let waiting = bars.add(spinner(&format!("pushing {}", printable(image))));
    let result = request_push(context, image, nodes, |event| {
        let node = event.node;
        if let Some(message) = event.error {
            errors.push(to_error(event.status, &message));
        } else if let Some(reason) = event.skipped {
            bars.suspend(|| print_message(format!("warning: skipped {node}: {reason}")));
        } else if let Some(transferred_bytes) = event.bytes {
            pushed.push(PushedImage {
                node,
                transferred_bytes,
            });
        } else {
            let bar = progress
                .entry(node)
                .or_insert_with_key(|node| add_bar(&bars, node, event.total));
            bar.set_length(event.total);
            bar.set_position(event.current);
        }
    })
    .await;
    drop((progress, waiting));
    errors.extend(result.err());
    if !pushed.is_empty() || errors.is_empty() {
        pushed.sort_by(|left, right| left.node.cmp(&right.node));
        context.print(&pushed, |pushed| {
            table(&["NODE", "TRANSFERRED"], pushed.iter().map(row))
        })?;
    }
    errors.dedup_by_key(|error| error.to_string());
    let last = errors.pop();
    for error in errors {
        print_message(format!("warning: {error}"));
    }
    last.map_or(Ok(()), Err)
}

fn row(image: &PushedImage) -> Vec<String> {
    let transferred = match image.transferred_bytes {
        0 => "up to date".to_owned(),
        bytes => DecimalBytes(bytes).to_string(),
    };
    vec![image.node.clone(), transferred]
}

/// Without a terminal, prints a line instead.
fn add_bar(bars: &MultiProgress, node: &str, total: u64) -> ProgressBar {
    if bars.is_hidden() {
        print_message(format!("{node}: copying {}", DecimalBytes(total)));
    }
    let template = "{prefix} [{bar:30}] {decimal_bytes}/{decimal_total_bytes}";
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(total).with_style(style.progress_chars("=> "));
    bars.add(bar.with_prefix(node.to_owned()))
}

async fn request_push(
    context: &CommandContext,
    image: &str,
    nodes: &[NodeRef],
    mut handle: impl FnMut(PushEvent),
) -> Result<()> {
    let socket = context.paths().docker_socket();
    let mut query = vec![("name", image.to_owned())];
    query.extend(nodes.iter().map(|node| ("node", node.to_string())));
    let request = async {
        let client = client_builder().unix_socket(socket.clone()).build()?;
        let request = client.post("http://docker/arpanet2/images/push");
        request.query(&query).send().await
    };
    let mut response = match request.await {
        Ok(response) => response,
        Err(_) => {
            // Without an agent, its client has the better explanation.
            context.client()?.status().await?;
            let message = format!(
                "this node serves no Docker endpoint at {}",
                socket.display()
            );
            return Err(Error::new(ErrorKind::Unavailable, message)
                .with_hint("run this command on a node with Docker"));
        }
    };
    let interrupted = |_| {
        Error::new(ErrorKind::Unavailable, "the agent ended before the push")
            .with_hint("start it with arpanet2 start, and push again")
    };
    let (status, mut buffer) = (response.status(), Vec::new());
    while let Some(chunk) = response.chunk().await.map_err(interrupted)? {
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            let mut event: PushEvent = serde_json::from_slice(&line).map_err(|source| {
                Error::new(ErrorKind::Internal, "invalid response of the endpoint")
                    .with_source(source)
            })?;
            if !status.is_success() {
                event.status = status.as_u16();
            }
            handle(event);
        }
    }
    Ok(())
}

/// Converts an HTTP status and a message of the endpoint, which can end with a hint.
fn to_error(status: u16, message: &str) -> Error {
    let kind = match status {
        400 => ErrorKind::InvalidInput,
        404 => ErrorKind::NotFound,
        503 => ErrorKind::Unavailable,
        507 => ErrorKind::Exhausted,
        _ => ErrorKind::Internal,
    };
    let hint = match kind {
        ErrorKind::InvalidInput => "name an image, such as web:1",
        _ => "arpanet2 doctor checks a node and its Docker engine",
    };
    let message = printable(message);
    let (message, hint) = message.split_once("; hint: ").unwrap_or((&message, hint));
    Error::new(kind, message).with_hint(hint)
}
