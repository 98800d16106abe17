//! `arpanet2 events`

use std::time::SystemTime;

use arpanet_core::application::ServingState;
use arpanet_core::cluster::StateChange;
use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;

use super::{containers, label, status};
use crate::applications;
use crate::context::CommandContext;
use crate::node_lookup::NodeNames;
use crate::output::{printable, write_bytes};

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Start with the current state
    #[arg(long)]
    state: bool,
}

pub(crate) async fn run(context: &CommandContext, args: &EventsArgs) -> Result<()> {
    let client = context.client()?;
    let mut nodes = NodeNames::fetch(&client).await;
    let mut events = client.events(args.state, None).await?;
    while let Some(event) = events.next().await? {
        if let StateChange::Member { address, name, .. } = &event.change {
            nodes.0.insert(*address, name.to_string());
        }
        let line = match context.global.json {
            true => serde_json::to_string(&event).map_err(|source| {
                let message = "could not convert an event to JSON";
                Error::new(ErrorKind::Internal, message).with_source(source)
            })?,
            false => {
                let time = humantime::format_rfc3339_seconds(SystemTime::now());
                format!("{time} {}", describe(&event.change, &nodes))
            }
        };
        if !write_bytes(std::io::stdout(), (printable(&line) + "\n").as_bytes())? {
            return Ok(());
        }
    }
    Err(ended())
}

/// Creates the error for the end of the events.
pub(super) fn ended() -> Error {
    Error::new(ErrorKind::Unavailable, "the agent has ended")
        .with_hint("run the command again when arpanet2 status succeeds")
}

/// Formats the type of an event, its subject, and the subject's new state.
fn describe(change: &StateChange, nodes: &NodeNames) -> String {
    let (subject, removed, state) = match change {
        StateChange::Resync => return "resync: the current state follows".to_owned(),
        StateChange::Synced => return "synced: the current state is complete".to_owned(),
        StateChange::Member {
            address,
            name,
            role,
            state,
            drained,
            labels,
            removed,
            ..
        } => {
            let drained = if *drained { ", drained" } else { "" };
            let state = format!("{role}, {state}{drained} {}", label::render(labels, ","));
            let subject = format!("member {address} ({name})");
            (subject, removed, state.trim_end().to_owned())
        }
        StateChange::Service {
            instance, removed, ..
        } => {
            let (name, node) = (&instance.service, nodes.of(instance.node));
            let subject = format!("service {name} {}:{} on {node}", instance.ip, instance.port);
            (subject, removed, instance.health.to_string())
        }
        StateChange::Container {
            node,
            container,
            removed,
            ..
        } => {
            let subject = format!("container {} on {}", container.name, nodes.of(*node));
            let state = [containers::state_name(container.state)];
            (
                subject,
                removed,
                [&state[..], &container.problems].concat().join("; "),
            )
        }
        StateChange::Health {
            node,
            container,
            health,
            removed,
            ..
        } => (
            format!("health {container} on {}", nodes.of(*node)),
            removed,
            health.to_string(),
        ),
        StateChange::Network {
            name, net, removed, ..
        } => (format!("network {name}"), removed, net.to_string()),
        StateChange::Record {
            key,
            value,
            removed,
            ..
        } => (format!("record {key}"), removed, value.clone()),
        StateChange::Application {
            service, removed, ..
        } => {
            let failed = service
                .containers
                .iter()
                .filter(|it| it.state.is_failure() || it.state == ServingState::Hidden);
            let failed = failed.map(|it| match applications::node_of(it) {
                Some(node) => format!("; {} on {} is {}", it.name, nodes.of(node), it.state),
                None => format!("; {} is missing", it.name),
            });
            let exits = service.containers.iter().filter_map(|it| {
                Some(format!(
                    "; last exit: {} {}",
                    it.name,
                    it.last_exit.filter(|exit| exit.code != 0)?
                ))
            });
            let failed = failed
                .chain(exits)
                .chain(service.deploy.map(|it| format!("; {it}")));
            let state = format!(
                "{} of {} running{}",
                service.running,
                service.expected,
                String::from_iter(failed)
            );
            (format!("application {}", service.name), removed, state)
        }
        StateChange::Leader {
            group,
            passing,
            removed,
            ..
        } => (
            format!("leader {group}"),
            removed,
            status::describe_leaders(passing.iter(), nodes),
        ),
        _ => return "unknown".to_owned(),
    };
    format!("{subject}: {}", if *removed { "removed" } else { &state })
}
