//! `arpanet2 drain` and `undrain`

use std::collections::BTreeSet;

use arpanet_client::{DRAINED_REASON, NodeClient};
use arpanet_core::application::{ApplicationService, Applications};
use arpanet_core::discovery::Health;
use arpanet_core::relocation::{MoveEvent, MoveGoal, MoveRequest, MoveState};
use arpanet_core::roster::NodeRef;
use arpanet_core::{ErrorKind, NodeAddr, Result};
use clap::Args;
use itertools::Itertools;
use serde_json::json;

use super::moves;
use super::status::is_built_in;
use crate::applications::is_named;
use crate::context::CommandContext;
use crate::node_lookup;
use crate::output::{print_message, printable};

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// The name or the address of the node
    node: NodeRef,
    /// Also close its ports of ingress until undrain, so that clients use the next address
    #[arg(long)]
    close_ingress: bool,
    /// First move its containers to other nodes
    #[arg(long = "move")]
    moves: bool,
    /// Also move the containers with volumes, which stop briefly at the end of the copy, and the backups that the node stores
    #[arg(long, requires = "moves")]
    volumes: bool,
    /// Accept that these containers, services, groups or volumes stay on the node if they cannot move. Any other one makes the command fail
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "moves")]
    may_stay: Vec<String>,
    /// Retire it as a home node: its published ports open on this node from now on
    #[arg(long, value_name = "NODE", requires = "moves")]
    home: Option<NodeRef>,
    /// Only print the plan of --move
    #[arg(long, requires = "moves")]
    dry_run: bool,
}

/// The containers move first, because a drained node gets no requests. After a failed or refused move, the node is not drained.
pub(crate) async fn run(context: &CommandContext, args: DrainArgs) -> Result<()> {
    if !args.moves {
        return drain(context, &args, None).await;
    }
    let goal = MoveGoal::Evacuate {
        node: node_lookup::resolve(context, &args.node).await?,
        home: node_lookup::resolve_optional(context, args.home.as_ref()).await?,
    };
    let mut request = MoveRequest::new(goal, args.dry_run);
    request.volumes = args.volumes;
    let applications = context.client()?.applications().await?;
    let results = moves::apply(context, &request).await?;
    let mut may_stay = Vec::new();
    for name in &args.may_stay {
        let found = find_names(name, &applications, &results);
        if found.is_empty() {
            print_message(printable(&format!(
                "warning: --may-stay {name} has no effect, because no service, group, container or volume has that name"
            )));
        }
        may_stay.extend(found);
    }
    let outcome = check_moves(&results, &may_stay);
    if outcome.is_ok() && !args.dry_run {
        return drain(context, &args, Some(&results)).await;
    }
    context.print(&*results, moves::render)?;
    if !args.dry_run {
        let node = printable(&args.node.to_string());
        print_message(format!("warning: {node} was not drained"));
    }
    outcome
}

/// Returns the containers and volumes that an argument of `--may-stay` stands for, on any node.
fn find_names(name: &str, applications: &Applications, results: &[MoveEvent]) -> Vec<String> {
    let replicas = applications.services.iter().flat_map(|it| &it.containers);
    let mut known = (replicas.map(|it| &it.name))
        .chain(applications.volumes.values().flatten())
        .chain(
            results
                .iter()
                .filter(|it| it.state != MoveState::Ports)
                .map(|it| &it.name),
        );
    if known.any(|own| own == name) {
        return vec![name.to_owned()];
    }
    let has_group = |service: &ApplicationService| {
        let project = service.project.as_deref().unwrap_or_default();
        service.group.iter().any(|group| {
            name.eq_ignore_ascii_case(group)
                || name.eq_ignore_ascii_case(&format!("{project}/{group}"))
        })
    };
    let all = applications.services.iter();
    let services = all.filter(|service| is_named(service, name) || has_group(service));
    let replicas = services.flat_map(|it| &it.containers);
    replicas.map(|it| it.name.clone()).collect()
}

/// Fails if a move has failed, or something stays on the node without the operator's consent.
fn check_moves(results: &[MoveEvent], may_stay: &[String]) -> Result<()> {
    if let Some(failed) = results.iter().find(|it| it.state == MoveState::Failed) {
        return Err(moves::to_error(failed));
    }
    let refused = results.iter().filter(|it| it.state == MoveState::Refused);
    let mut refused = refused.filter(|it| !may_stay.contains(&it.name)).peekable();
    let Some(&first) = refused.peek() else {
        return Ok(());
    };
    let names = refused.map(|it| &it.name).join(",");
    let remedy = first.hint.as_deref().unwrap_or("correct the cause");
    let hint = format!("{remedy}; or add --may-stay {names} to drain the node nevertheless");
    Err(moves::to_error(first).with_hint(printable(&hint)))
}

pub(crate) async fn undrain(context: &CommandContext, node: &NodeRef) -> Result<()> {
    let address = node_lookup::resolve(context, node).await?;
    context.client()?.undrain(address).await?;
    let node = node_lookup::describe(&context.client()?, node, address).await;
    let result = json!({ "address": address, "drained": false, "last_instances": [] });
    context.print(&result, |_| {
        format!(
            "node {node} is not drained any more: its healthy services return to DNS and ingress"
        )
    })
}

async fn drain(
    context: &CommandContext,
    args: &DrainArgs,
    moved: Option<&[MoveEvent]>,
) -> Result<()> {
    let address = node_lookup::resolve(context, &args.node).await?;
    let client = context.client()?;
    let losing = last_instances(&client, address).await?;
    let drained = match args.close_ingress {
        true => client.drain_and_close_ingress(address).await,
        false => client.drain(address).await,
    };
    match drained {
        // The drain applies nevertheless, and the nodes that have got the containers store it.
        Err(error) if error.kind() == ErrorKind::Exhausted && moved.is_some() => {
            print_message(
                "warning: this host has a full disk, so only the other nodes store the drain",
            );
        }
        result => result?,
    }
    let node = node_lookup::describe(&context.client()?, &args.node, address).await;
    if !losing.is_empty() {
        let names = printable(&losing.iter().join(", "));
        print_message(format!(
            "warning: these services have no instance on another node: {names}"
        ));
    }
    if args.volumes {
        let hint = "the node is drained; correct the cause, and repeat the command";
        let moved = super::backups::hand_over(&client, address).await;
        moved.map_err(|error| error.with_hint(hint))?;
    }
    let services = super::backups::known_services(&client)
        .await
        .unwrap_or_else(|error| {
            print_message(printable(&format!(
                "warning: the node is drained, but the backups on its host are unknown: {error}"
            )));
            Vec::new()
        });
    let stored = printable(&super::backups::stored_on(&services, address).join(", "));
    if !stored.is_empty() {
        print_message(format!(
            "warning: these services have backups on that host, which stay there: {stored}"
        ));
    }
    // `--move` has reported them already.
    if moved.is_none()
        && let Ok(Some(ports)) = moves::describe_ports(&client, address, None).await
    {
        print_message(format!(
            "warning: these published ports are closed while that host reboots: {ports}"
        ));
    }
    let mut result = json!({ "address": address, "drained": true, "last_instances": losing });
    if let Some(moved) = moved {
        result["moves"] = json!(moved);
    }
    // The ports stay closed after an earlier drain with that option.
    let status = client.status().await;
    let ports = match args.close_ingress
        || status.is_ok_and(|it| it.closed_ingress_nodes.contains(&address))
    {
        true => ", and its ports of ingress are closed",
        false => "",
    };
    context.print(&result, |_| match moved {
        Some(moved) => format!("{}\n\nnode {node} is drained{ports}", moves::render(moved)),
        None => format!(
            "node {node} is drained{ports}: its services leave DNS and ingress, and its containers keep running"
        ),
    })
}

/// Returns the services that are served by this node, and by no other node that is not drained.
async fn last_instances(client: &NodeClient, node: NodeAddr) -> Result<BTreeSet<String>> {
    let (status, applications) = tokio::try_join!(client.status(), client.applications())?;
    let is_last = |nodes: Vec<NodeAddr>| {
        let is_drained = |other: &NodeAddr| {
            status
                .nodes
                .iter()
                .any(|it| it.address == *other && it.drained)
        };
        nodes.contains(&node)
            && nodes
                .iter()
                .all(|other| *other == node || is_drained(other))
    };
    let registered = status.services.iter().filter(|service| {
        let serving = service.instances.iter().filter(|it| {
            matches!(it.health, Health::Passing | Health::Starting)
                || it.reason.as_deref() == Some(DRAINED_REASON)
        });
        !is_built_in(service) && is_last(serving.map(|it| it.node).collect())
    });
    let of_engines = applications.services.iter().filter(|service| {
        let serving = service.containers.iter().filter(|it| it.state.is_running());
        is_last(serving.map(|it| it.node).collect())
    });
    let names = registered.map(|service| service.name.to_string());
    Ok(names
        .chain(of_engines.map(|service| service.name.clone()))
        .collect())
}

#[test]
fn only_the_named_containers_may_stay() {
    let event = |name: &str, state| MoveEvent::new(name.into(), "node2".into(), None, state, None);
    let mut results = vec![
        event("web", MoveState::Moved),
        event("db", MoveState::Refused),
        event("queue", MoveState::Refused),
    ];
    let names = ["db", "queue", "elsewhere"].map(str::to_owned);
    for (count, missing) in [(0, "--may-stay db,queue "), (1, "--may-stay queue ")] {
        let error = check_moves(&results, &names[..count]).unwrap_err();
        assert!(error.hint().unwrap().contains(missing), "{error:?}");
    }
    check_moves(&results, &names).unwrap();
    results[1].state = MoveState::Failed;
    check_moves(&results, &names).unwrap_err();
}

#[test]
fn a_service_or_a_group_stands_for_its_containers_and_an_unknown_name_for_nothing() {
    let containers = ["shop-db-1", "shop-db-2"]
        .map(|name| json!({"node": "0.1", "name": name, "state": "running"}));
    let service = json!({"name": "shop/db", "project": "shop", "group": "store", "running": 2, "expected": 2, "containers": containers});
    let mut applications = Applications::default();
    applications.services = vec![serde_json::from_value(service).unwrap()];
    let results = [MoveEvent::new(
        "plain".into(),
        "node2".into(),
        None,
        MoveState::Refused,
        None,
    )];
    let find = |name| find_names(name, &applications, &results).join(" ");
    assert_eq!(
        ["shop/db", "shop-db-2", "plain", "shop/bd"].map(find),
        ["shop-db-1 shop-db-2", "shop-db-2", "plain", ""]
    );
    assert_eq!(
        ["store", "shop/store", "blog/store"].map(find),
        ["shop-db-1 shop-db-2", "shop-db-1 shop-db-2", ""]
    );
}
