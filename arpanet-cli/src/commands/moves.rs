//! `arpanet2 move`, `rebalance` and `failover`, and the moves of `drain --move`

use std::time::{Duration, Instant};

use arpanet_core::relocation::{FailoverSettings, MoveEvent, MoveGoal, MoveRequest, MoveState};
use arpanet_core::roster::NodeRef;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, label};
use clap::{Args, ValueEnum};
use itertools::Itertools;
use serde_json::json;

use crate::context::CommandContext;
use crate::node_lookup;
use crate::output::{or_dash, print_message, printable, table};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
const AGENT_ENDED: &str = "the agent has ended before the moves";

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The names or ids of the containers
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
    /// Their new node, by name or address [default: the best other node for each]
    #[arg(long, value_name = "NODE")]
    to: Option<NodeRef>,
    /// Move their volumes, too, and the other containers that use those. All are stopped during the copy
    #[arg(long)]
    volumes: bool,
    /// Only print the plan
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Whether all containers with the restart policy always or unless-stopped fail over [default: no change]
    setting: Option<Switch>,
    /// The time for which a host must be down, such as 30s or 5m [default: no change; at first 60s]
    #[arg(long, value_name = "DURATION", value_parser = parse_grace)]
    grace: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// A restart of an agent takes a few seconds.
fn parse_grace(text: &str) -> Result<Duration, &'static str> {
    let grace = label::parse_duration(text).ok();
    (grace.filter(|it| it.as_secs() >= 5)).ok_or("use a duration from 5s to 60m")
}

pub(crate) async fn resolve(
    context: &CommandContext,
    node: Option<&NodeRef>,
) -> Result<Option<NodeAddr>> {
    match node {
        Some(node) => node_lookup::resolve(context, node).await.map(Some),
        None => Ok(None),
    }
}

pub(crate) async fn run(context: &CommandContext, args: MoveArgs) -> Result<()> {
    let (containers, to) = (args.containers, resolve(context, args.to.as_ref()).await?);
    let results = apply(
        context,
        MoveGoal::Containers { containers, to },
        args.dry_run,
        args.volumes,
    )
    .await?;
    finish(context, &results, &[MoveState::Refused, MoveState::Failed])
}

pub(crate) async fn rebalance(context: &CommandContext, dry_run: bool) -> Result<()> {
    let results = apply(context, MoveGoal::Rebalance, dry_run, false).await?;
    finish(context, &results, &[MoveState::Failed])
}

/// Prints the progress, and returns the last event of each container.
pub(crate) async fn apply(
    context: &CommandContext,
    goal: MoveGoal,
    dry_run: bool,
    volumes: bool,
) -> Result<Vec<MoveEvent>> {
    let mut request = MoveRequest::new(goal, dry_run);
    request.volumes = volumes;
    tokio::select! {
        results = follow(context, &request) => results,
        _ = tokio::signal::ctrl_c() => Err(unfinished("interrupted")),
    }
}

fn unfinished(message: &'static str) -> Error {
    Error::new(ErrorKind::Unavailable, message)
        .with_hint("the nodes complete the move that has begun; repeat the command for the others")
}

async fn follow(context: &CommandContext, request: &MoveRequest) -> Result<Vec<MoveEvent>> {
    let mut events = context.client()?.move_containers(request).await?;
    let (mut results, mut printed) = (Vec::<MoveEvent>::new(), Instant::now());
    while let Some(event) = events.next().await.map_err(|_| unfinished(AGENT_ENDED))? {
        let MoveEvent {
            name,
            from,
            to,
            state,
            detail,
            ..
        } = &event;
        let line = match (state, to, detail.as_deref().unwrap_or_default()) {
            (MoveState::Moving, Some(to), order) => {
                Some(format!("moving {name} from {from} to {to} ({order})"))
            }
            (MoveState::Copying, _, amount) if printed.elapsed() >= PROGRESS_INTERVAL => {
                Some(format!("copied {amount} for {name}"))
            }
            (MoveState::Ports, Some(to), ports) => Some(format!(
                "the published ports of {name} ({ports}) pass from {from} to {to}"
            )),
            (MoveState::Ports, None, ports) => Some(format!(
                "warning: the published ports of {name} ({ports}) stay on {from}; to retire it, add --home NODE"
            )),
            _ => None,
        };
        if let Some(line) = line {
            print_message(printable(&line));
            printed = Instant::now();
        }
        let is_same = |it: &&mut MoveEvent| {
            (&it.name, &it.from) == (name, from) && it.state != MoveState::Ports
        };
        match results
            .iter_mut()
            .find(is_same)
            .filter(|_| *state != MoveState::Ports)
        {
            Some(earlier) => *earlier = event,
            None => results.push(event),
        }
    }
    match !request.dry_run
        && results.iter().any(|it| {
            [MoveState::Planned, MoveState::Moving, MoveState::Copying].contains(&it.state)
        }) {
        true => Err(unfinished(AGENT_ENDED)),
        false => Ok(results),
    }
}

pub(crate) fn render(results: &[MoveEvent]) -> String {
    let containers = Vec::from_iter(results.iter().filter(|it| it.state != MoveState::Ports));
    let rows = containers.iter().map(|it| {
        let detail = it.detail.iter().filter(|_| it.state != MoveState::Failed);
        let result = [it.state.to_string()]
            .into_iter()
            .chain(detail.map(|it| printable(it)))
            .join(": ");
        vec![
            printable(&it.name),
            it.from.clone(),
            or_dash(it.to.as_ref()),
            result,
        ]
    });
    match containers.is_empty() {
        true => "no container needs to move".to_owned(),
        false => table(&["CONTAINER", "FROM", "TO", "RESULT"], rows),
    }
}

/// Prints the results, and fails if a container is in one of these states.
pub(crate) fn finish(
    context: &CommandContext,
    results: &[MoveEvent],
    failures: &[MoveState],
) -> Result<()> {
    context.print(results, render)?;
    let Some(failed) = results.iter().find(|it| failures.contains(&it.state)) else {
        return Ok(());
    };
    let lines = failed.detail.iter().flat_map(|it| it.lines());
    let cause = lines.map(printable).join("\n");
    let general = "it stays on its node; correct the cause, and repeat the command";
    let hint = printable(failed.hint.as_deref().unwrap_or(general));
    let message = format!("could not move {}: {cause}", printable(&failed.name));
    Err(Error::new(ErrorKind::Conflict, message).with_hint(hint))
}

pub(crate) async fn failover(context: &CommandContext, args: FailoverArgs) -> Result<()> {
    let client = context.client()?;
    let record = client
        .records(FailoverSettings::KEY)
        .await?
        .remove(FailoverSettings::KEY);
    let earlier: FailoverSettings =
        serde_json::from_str(&record.unwrap_or_default()).unwrap_or_default();
    let mut settings = earlier;
    settings.by_restart_policy = args
        .setting
        .map_or(earlier.by_restart_policy, |it| it == Switch::On);
    let seconds = args.grace.and_then(|it| it.as_secs().try_into().ok());
    settings.grace_seconds = seconds.unwrap_or(earlier.grace_seconds);
    if settings != earlier {
        client
            .put_record(FailoverSettings::KEY, &json!(settings).to_string())
            .await?;
    }
    if client.nodes().await?.len() < 3 {
        print_message(
            "warning: nothing fails over, because a majority remains only in a cluster of at least 3 nodes",
        );
    }
    context.print(&settings, |it| {
        let further = match it.by_restart_policy {
            true => ", or with the restart policy always or unless-stopped,",
            false => "",
        };
        let seconds = it.grace_seconds;
        format!("containers with the label arpanet.failover=true{further} fail over when their host has been down for {seconds} s")
    })
}
