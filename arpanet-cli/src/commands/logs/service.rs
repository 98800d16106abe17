//! `arpanet2 logs --service NAME`: the output of the existing containers of a service, line by line.
//!
//! This reads what a [search](super::search) cannot: the containers with the label `arpanet.service`, and all on a node without Docker.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use arpanet_client::stdio_frames::{self, StdioFrameKind};
use arpanet_client::{LogQuery, NodeClient};
use arpanet_core::application::{ApplicationService, ServingState};
use arpanet_core::cluster::StateChange;
use arpanet_core::conventions::Suffix;
use arpanet_core::runtime::Container;
use arpanet_core::task::JoinSetExt;
use arpanet_core::{ContainerName, ErrorKind, NodeAddr, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::write_output;
use crate::applications;
use crate::commands::events;
use crate::container_lookup::{check_is_complete, not_found, warn_about_unreachable_nodes};
use crate::node_lookup::NodeNames;
use crate::output::{print_message, printable};

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Retry interval for a node that does not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn provides(container: &Container, service: &str) -> bool {
    let provided = container.spec.service.as_ref();
    provided.is_some_and(|own| own.name.as_str().eq_ignore_ascii_case(service))
}

/// Returns the full name of the service of a project with this name, unless containers have that name in their label `arpanet.service`.
pub(super) async fn find_in_project(client: &NodeClient, name: &str) -> Result<Option<String>> {
    let containers = client.cluster_containers().await?.containers;
    if containers
        .iter()
        .any(|one| provides(&one.listed.container, name))
    {
        return Ok(None);
    }
    let services = client.applications().await?.services;
    let found = applications::find(&services, name)?.map(|service| service.name.clone());
    Ok(found.filter(|name| name.contains('/')))
}

/// Prints the output of the service's containers on one node, or on all nodes.
pub(super) async fn run(
    client: NodeClient,
    service: &str,
    only_on: Option<NodeAddr>,
    query: LogQuery,
) -> Result<()> {
    let is_selected = |node: NodeAddr| only_on.is_none_or(|only| only == node);
    let is_instance =
        |node: NodeAddr, container: &Container| is_selected(node) && provides(container, service);
    if let Some(node) = only_on {
        // Fails for a node that is unknown or unreachable.
        client.on(node).containers().await?;
    }
    let started = SystemTime::now();
    let mut list = client.cluster_containers().await?;
    list.unreachable.retain(|one| is_selected(one.node));
    list.containers
        .retain(|one| is_instance(one.node, &one.listed.container));
    let mut containers = Vec::from_iter(
        list.containers
            .iter()
            .map(|it| (it.node, it.listed.container.clone())),
    );
    // The label `arpanet.service` has precedence over the services of Compose.
    let mut subject = "container";
    let mut compose_name = containers.is_empty().then(|| service.to_owned());
    if let Some(name) = &mut compose_name
        && let Some(found) = applications::find(&client.applications().await?.services, service)?
    {
        name.clone_from(&found.name);
        subject = "reachable container";
        containers = inspect(&client, found, only_on).await;
        let own = found.containers.iter().filter_map(applications::node_of);
        let own = BTreeSet::from_iter(own);
        list.unreachable.retain(|one| own.contains(&one.node));
    }
    let mut nodes = NodeNames::fetch(&client).await;
    let place = only_on.map_or_else(String::new, |node| format!(" on {}", nodes.of(node)));
    let missing = format!("no {subject}{place} provides the service {service}");
    if containers.is_empty() && !query.follow {
        return Err(not_found(&list, &nodes, &missing));
    }
    if !query.follow {
        let mut outcome = check_is_complete(&list, &nodes);
        for (node, container) in &containers {
            let mut reader = LogReader::new(&client, *node, &nodes, container);
            match reader.print(&query).await {
                Ok(true) => {}
                Ok(false) => break,
                // A deploy has removed the container meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    let context = format!("the output of {} is incomplete", reader.label);
                    outcome = outcome.and(Err(error.context(context)));
                }
            }
        }
        return outcome;
    }
    warn_about_unreachable_nodes(&list, &nodes);
    if containers.is_empty() {
        print_message(format!("{missing} yet"));
    }
    let mut changes = client.events(true, None).await?;
    let mut followed = BTreeSet::new();
    let mut readers = JoinSet::new();
    loop {
        // A reader that ends must not cancel the reading of an event.
        let mut next = std::pin::pin!(changes.next());
        let event = loop {
            tokio::select! {
                event = &mut next => break event?.ok_or_else(events::ended)?,
                Some(is_open) = readers.join_next() => if !is_open? {
                    return Ok(());
                },
            }
        };
        let containers = match event.change {
            StateChange::Container {
                node,
                container,
                removed: false,
                ..
            } if is_instance(node, &container) => vec![(node, *container)],
            StateChange::Application {
                service,
                removed: false,
                ..
            } if compose_name
                .as_ref()
                .is_some_and(|name| applications::is_named(&service, name)) =>
            {
                inspect(&client, &service, only_on).await
            }
            _ => continue,
        };
        for (node, container) in containers {
            if followed.insert((node, container.id.clone())) {
                let mut query = query;
                query.tail = query.tail.filter(|_| container.created < started);
                if !nodes.0.contains_key(&node) {
                    nodes = NodeNames::fetch(&client).await;
                }
                readers
                    .spawn_boxed(LogReader::new(&client, node, &nodes, &container).follow(query));
            }
        }
    }
}

/// Returns the containers of a service that can have output. A successor counts when it has its final name, because a reader needs that.
async fn inspect(
    client: &NodeClient,
    service: &ApplicationService,
    only_on: Option<NodeAddr>,
) -> Vec<(NodeAddr, Container)> {
    let mut containers = Vec::new();
    for container in &service.containers {
        if only_on.is_none_or(|only| only == container.node)
            && ![
                ServingState::Created,
                ServingState::Standby,
                ServingState::Lost,
            ]
            .contains(&container.state)
            && Suffix::split(&container.name).1 != Some(Suffix::Next)
            && let Ok(name) = container.name.parse()
            && let Ok(listed) = client.on(container.node).container(&name).await
        {
            containers.push((container.node, listed.container));
        }
    }
    containers
}

/// Prints the output of one container.
struct LogReader {
    client: NodeClient,
    name: ContainerName,
    id: String,
    label: String,
    /// When the last output arrived, or else the first request succeeded.
    last_output: Option<Instant>,
}

impl LogReader {
    fn new(client: &NodeClient, node: NodeAddr, nodes: &NodeNames, container: &Container) -> Self {
        Self {
            client: client.on(node),
            name: container.name.clone(),
            id: container.id.clone(),
            label: format!("{}/{}", nodes.of(node), container.name),
            last_output: None,
        }
    }

    fn warn(&self, reason: &str) {
        print_message(format!("warning: {}: {}", self.label, printable(reason)));
    }

    /// Prints the output until it ends. Returns false if the reader of this process has closed the pipe.
    async fn print(&mut self, query: &LogQuery) -> Result<bool> {
        let mut logs = self.client.logs(&self.name, query).await?;
        self.last_output = Some(Instant::now());
        let prefix = format!("{} | ", self.label);
        let mut streams = [StdioFrameKind::Stdout, StdioFrameKind::Stderr]
            .map(|kind| (kind, LinePrefixer::new(&prefix)));
        let end = loop {
            let (kind, payload) = match stdio_frames::read(&mut logs).await {
                Ok(Some(frame)) => frame,
                end => break end,
            };
            self.last_output = Some(Instant::now());
            let (_, lines) = &mut streams[usize::from(kind == StdioFrameKind::Stderr)];
            if !write_output(kind, &lines.push(&payload))? {
                return Ok(false);
            }
        };
        for (kind, lines) in streams {
            write_output(kind, &lines.finish())?;
        }
        end.map(|_| true)
    }

    /// Prints the output until the container is removed, and resumes after a lost connection. Returns as [`print`](Self::print).
    async fn follow(mut self, mut query: LogQuery) -> bool {
        loop {
            match self.print(&query).await {
                Ok(false) => return false,
                Err(error) if error.kind() == ErrorKind::NotFound => return true,
                Err(error) if !error.is_retryable() => {
                    self.warn(&error.to_string());
                    return true;
                }
                _ => {}
            }
            if !self.wait_for_container().await {
                return true;
            }
            if let Some(last_output) = self.last_output {
                // `since` has whole seconds. Rounding it would repeat or omit lines.
                let seconds = last_output.elapsed().as_secs() + 1;
                sleep_until(last_output + Duration::from_secs(seconds)).await;
                (query.tail, query.since, query.since_time) = (None, Some(seconds), None);
            } else {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Waits until the node responds. Returns whether it still has the container.
    async fn wait_for_container(&self) -> bool {
        let mut has_warned = false;
        loop {
            match self.client.container(&self.name).await {
                Err(error) if error.is_retryable() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        self.warn(&format!("{error}; retrying"));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return result.is_ok_and(|listed| listed.container.id == self.id),
            }
        }
    }
}

/// Converts chunks of output to complete lines with a prefix.
struct LinePrefixer<'a> {
    prefix: &'a str,
    incomplete: Vec<u8>,
}

impl<'a> LinePrefixer<'a> {
    const fn new(prefix: &'a str) -> Self {
        Self {
            prefix,
            incomplete: Vec::new(),
        }
    }

    /// Returns the lines that a chunk completes.
    fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut lines = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.incomplete.extend_from_slice(part);
            if part.ends_with(b"\n") || self.incomplete.len() >= MAX_LINE_BYTES {
                lines.extend(self.take_line());
            }
        }
        lines
    }

    /// Returns the last line if it has no line break.
    fn finish(mut self) -> Vec<u8> {
        match self.incomplete.is_empty() {
            true => Vec::new(),
            false => self.take_line(),
        }
    }

    fn take_line(&mut self) -> Vec<u8> {
        let line = std::mem::take(&mut self.incomplete);
        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        [self.prefix.as_bytes(), text, b"\n"].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_only_complete_lines_of_a_limited_length() {
        let mut lines = LinePrefixer::new("> ");
        assert_eq!(lines.push(b"on"), b"");
        assert_eq!(lines.push(b"e\n\ntw"), b"> one\n> \n");
        assert_eq!(lines.push(&[b'o'; MAX_LINE_BYTES]).last(), Some(&b'\n'));
        assert_eq!(lines.push(b"end"), b"");
        assert_eq!(lines.finish(), b"> end\n");
    }
}
