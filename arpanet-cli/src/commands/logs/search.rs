//! `arpanet2 logs PROJECT[/SERVICE]`: the lines of all existing and removed containers, in the order of time.

use std::time::{Duration, SystemTime};

use arpanet_client::stdio_frames::StdioFrameKind;
use arpanet_core::deployment::{LogEvent, LogGap, LogLine, LogSearch};
use arpanet_core::runtime::OutputStream;
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::TryStreamExt;

use super::write_output;
use crate::context::CommandContext;
use crate::node_lookup::NodeNames;
use crate::output::{print_message, printable};

/// How often `--follow` looks for a service that does not exist.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The parts that a search lacks.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    failure: Option<LogGap>,
}

impl Gaps {
    /// Prints a gap as a warning.
    pub(super) fn add(&mut self, gap: LogGap) {
        print_message(format!("warning: {}", printable(&gap.message)));
        if !gap.is_expected {
            self.failure.get_or_insert(gap);
        }
    }

    /// Fails unless limits have caused all gaps.
    pub(super) fn check(self) -> Result<()> {
        let Some(first) = self.failure else {
            return Ok(());
        };
        let message = format!("the output is incomplete: {}", printable(&first.message));
        Err(Error::new(ErrorKind::Unavailable, message).with_hint(
            "to search without that part, select a node with --node, or a later time with --since",
        ))
    }
}

/// Prints the result of a search. With `follow`, it waits for a service that does not exist, or no longer does.
pub(super) async fn run(
    context: &CommandContext,
    name: &str,
    mut search: LogSearch,
    has_times: bool,
) -> Result<()> {
    let client = &context.client()?;
    let (api, mut nodes) = (client.deployments(), NodeNames::fetch(client).await);
    // A name without a slash can be that of a mistyped container.
    let (mut gaps, mut can_wait, mut is_waiting) = (Gaps::default(), name.contains('/'), false);
    loop {
        let mut events = match api.search_logs(name, &search).await {
            Err(error) if search.follow && can_wait && error.kind() == ErrorKind::NotFound => {
                if !std::mem::replace(&mut is_waiting, true) {
                    print_message(format!("{name} has no containers yet"));
                }
                search.tail = None;
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            events => events.map_err(|error| for_operators(error, name))?,
        };
        if search.tail.take().is_some() {
            search.since = search.since.max(Some(SystemTime::now()));
        }
        while let Some(event) = events.try_next().await? {
            let line = match event {
                LogEvent::Line(line) => line,
                LogEvent::Gap(gap) => {
                    gaps.add(gap);
                    continue;
                }
            };
            if search.follow && !nodes.0.contains_key(&line.node) {
                nodes = NodeNames::fetch(client).await;
            }
            search.since = search
                .since
                .max(line.time.map(|time| time + Duration::from_nanos(1)));
            let kind = match line.stream {
                OutputStream::Stderr if !context.global.json => StdioFrameKind::Stderr,
                _ => StdioFrameKind::Stdout,
            };
            let text = match context.global.json {
                true => format!("{}\n", serde_json::json!(line)),
                false => format(&line, &nodes, has_times),
            };
            if !write_output(kind, text.as_bytes())? {
                return Ok(());
            }
        }
        if !search.follow {
            return gaps.check();
        }
        (can_wait, is_waiting) = (true, false);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Replaces a hint that names a route of the API.
fn for_operators(error: Error, name: &str) -> Error {
    match error.hint() {
        Some(hint) if hint.starts_with("GET /v1/nodes") => {
            error.with_hint("arpanet2 nodes lists the nodes")
        }
        Some(hint) if hint.contains("/history") => {
            error.with_hint(format!("arpanet2 history {name} lists its revisions"))
        }
        Some(hint) if hint.starts_with("GET ") => {
            error.with_hint("arpanet2 status lists the services, such as shop/web")
        }
        _ => error,
    }
}

fn format(line: &LogLine, nodes: &NodeNames, has_time: bool) -> String {
    let time = line.time.filter(|_| has_time);
    let time = time.map_or_else(String::new, |time| {
        format!("{} ", humantime::format_rfc3339_nanos(time))
    });
    let version = match line.revision {
        Some(number) => format!("v{number}"),
        None if line.has_failed => "failed".to_owned(),
        None => "-".to_owned(),
    };
    let (node, replica, text) = (nodes.of(line.node), &line.replica, &line.text);
    format!("{time}{node}/{replica} {version} | {text}\n")
}
