//! `arpanet2 move` and `rebalance`, and the moves of `drain --move`

use std::time::{Duration, Instant};

use arpanet_client::NodeClient;
use arpanet_core::relocation::{MoveEvent, MoveGoal, MoveRequest, MoveState};
use arpanet_core::roster::NodeRef;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use clap::Args;
use itertools::Itertools;

use crate::context::CommandContext;
use crate::node_lookup;
use crate::output::{or_dash, print_message, printable, table};
use crate::service_lookup::{self, Replicas};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
const AGENT_ENDED: &str = "the agent has ended before the moves";

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The names or ids of the containers, or services with one replica, such as shop/db
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
    /// Their new node, by name or address [default: the best other node for each]
    #[arg(long, value_name = "NODE")]
    to: Option<NodeRef>,
    /// Move their volumes, too, and the other containers that use those. All run during the copy, and stop briefly at its end
    #[arg(long)]
    volumes: bool,
    /// Move them even if they have written a database or uploads outside of their volumes. These files are lost
    #[arg(long)]
    discard_files: bool,
    /// Only print the plan
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(context: &CommandContext, args: MoveArgs) -> Result<()> {
    let mut containers = Vec::new();
    for name in args.containers {
        if service_lookup::is_full_name(&name) {
            // Moving all replicas to one node would end their redundancy, so the user must choose.
            let replicas = Replicas::fetch(&context.client()?, &name).await?;
            containers.push(replicas.only()?.name.clone());
        } else {
            containers.push(name);
        }
    }
    let goal = MoveGoal::Containers {
        containers,
        to: node_lookup::resolve_optional(context, args.to.as_ref()).await?,
    };
    let mut request = MoveRequest::new(goal, args.dry_run);
    request.volumes = args.volumes;
    request.discard_files = args.discard_files;
    let results = apply(context, &request).await?;
    finish(context, &results)
}

pub(crate) async fn rebalance(context: &CommandContext, dry_run: bool) -> Result<()> {
    let results = apply(context, &MoveRequest::new(MoveGoal::Rebalance, dry_run)).await?;
    finish(context, &results)
}

/// Prints the progress, and returns the last event of each container.
pub(crate) async fn apply(
    context: &CommandContext,
    request: &MoveRequest,
) -> Result<Vec<MoveEvent>> {
    tokio::select! {
        results = follow(context, request) => results,
        _ = tokio::signal::ctrl_c() => Err(unfinished("interrupted")),
    }
}

/// Describes the published ports that open on a node, such as `8080 of shop`. Returns `None` if it has none.
///
/// # Errors
/// If this node has no cluster endpoint, or `home` cannot take the ports over.
pub(super) async fn describe_ports(
    client: &NodeClient,
    node: NodeAddr,
    home: Option<NodeAddr>,
) -> Result<Option<String>> {
    let request = MoveRequest::new(MoveGoal::Ports { node, home }, true);
    let (mut events, mut projects) = (client.move_containers(&request).await?, Vec::new());
    while let Some(event) = events.next().await? {
        projects.push(format!(
            "{} of {}",
            event.detail.unwrap_or_default(),
            event.name
        ));
    }
    Ok((!projects.is_empty()).then(|| printable(&projects.join("; "))))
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
                "warning: the published ports of {name} ({ports}) stay on {from}, and are closed while it reboots; to retire it, add --home NODE"
            )),
            _ => None,
        };
        if let Some(line) = line {
            print_message(printable(&line));
            printed = Instant::now();
        }
        event.add_to(&mut results);
    }
    match !request.dry_run && results.iter().any(|it| it.state.is_under_way()) {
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

/// Prints the results, and fails if a move was refused or has failed.
fn finish(context: &CommandContext, results: &[MoveEvent]) -> Result<()> {
    context.print(results, render)?;
    let mut unmoved = results.iter();
    match unmoved.find(|it| [MoveState::Refused, MoveState::Failed].contains(&it.state)) {
        Some(event) => Err(to_error(event)),
        None => Ok(()),
    }
}

/// Converts the event of a move that was refused or has failed.
pub(super) fn to_error(event: &MoveEvent) -> Error {
    let lines = event.detail.iter().flat_map(|it| it.lines());
    let cause = lines.map(printable).join("\n");
    let general = "it stays on its node; correct the cause, and repeat the command";
    let hint = printable(event.hint.as_deref().unwrap_or(general));
    let message = format!("could not move {}: {cause}", printable(&event.name));
    Error::new(ErrorKind::Conflict, message).with_hint(hint)
}
