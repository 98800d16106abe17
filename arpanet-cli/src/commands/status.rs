//! `arpanet2 status`

pub(super) mod problems;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use arpanet_client::problems::Problem;
use arpanet_client::{ListedInstance, ListedService, Status};
use arpanet_core::Result;
use arpanet_core::application::Applications;
use arpanet_core::discovery::Health;
use arpanet_core::leadership::{GroupMember, MemberRole};
use clap::Args;
use itertools::Itertools;
use serde::Serialize;

use super::setup::contexts;
use super::{nodes, services};
use crate::applications;
use crate::context::CommandContext;
use crate::node_lookup::NodeNames;
use crate::output::{printable, table};

/// Without `--all`, longer lists are cut. Entries with problems are kept.
const MAX_NODES: usize = 20;
const MAX_SERVICES: usize = 10;
const MAX_CONNECTIONS: usize = 3;
/// Each node registers these services with the id `NODE:SERVICE`.
const BUILT_IN_SERVICES: [&str; 2] = ["arpanet2", "docker"];

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// List all nodes and instances, including the built-in services
    #[arg(short, long)]
    all: bool,
    /// Exit with 1 if the cluster is degraded: a node is down, stopped or disconnected, the catalog is unreachable, a container of a
    /// service does not serve, an ingress port has no instance, a group has no leader, or a container or volume exists twice
    #[arg(long)]
    check: bool,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: Status,
    applications: Applications,
    problems: Vec<Problem>,
    /// The problems that do not degrade the cluster yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<Problem>,
}

pub(crate) async fn run(context: &CommandContext, args: &StatusArgs) -> Result<ExitCode> {
    let client = context.client()?;
    let (status, problems, warnings) = problems::fetch(&client).await?;
    let applications = client.applications().await?;
    let report = Report {
        status,
        applications,
        problems,
        warnings,
    };
    let services = &report.status.services;
    let is_unused = report.applications.services.is_empty() && services.iter().all(is_built_in);
    let usage =
        contexts::usage(&context.paths()).filter(|_| is_unused && report.problems.is_empty());
    context.print(&report, |report| {
        [render(report, args.all)]
            .into_iter()
            .chain(usage)
            .join("\n\n")
    })?;
    Ok(match args.check && !report.problems.is_empty() {
        true => ExitCode::FAILURE,
        false => ExitCode::SUCCESS,
    })
}

fn render(
    Report {
        status,
        applications,
        problems,
        warnings,
    }: &Report,
    all: bool,
) -> String {
    let limit = |limit| if all { usize::MAX } else { limit };
    let mut rows = nodes::rows(status);
    let omitted = cut(&mut rows, limit(MAX_NODES), nodes::NodeRow::is_in_service);
    let mut sections = vec![
        render_header(status),
        nodes::render(&rows) + &omitted,
        summarize_projects(applications, limit(MAX_SERVICES)),
        summarize_groups(status, limit(MAX_SERVICES)),
        match all {
            true => services::render(&status.services, &NodeNames::new(status)),
            false => summarize_services(&status.services),
        },
    ];
    if !status.connections.is_empty() {
        let mut lines = status.connections.clone();
        let is_established = |line: &String| line.contains(" established ");
        let omitted = cut(&mut lines, limit(MAX_CONNECTIONS), is_established);
        sections.push(format!("WEAVE CONNECTIONS\n{}{omitted}", lines.join("\n")));
    }
    let problems = [("degraded", problems), ("warning", warnings)].into_iter();
    let problems = problems.flat_map(|(level, problems)| {
        let lines = problems::summarize(problems, all).into_iter();
        lines.map(move |(it, line)| {
            format!(
                "{level}: {}\nhint: {}",
                printable(&line),
                printable(&it.hint)
            )
        })
    });
    let hidden = status.hidden.iter().map(|subnet| {
        format!("the {subnet} address of this node is closed; arpanet2 expose {subnet} opens it")
    });
    let advice = status.advice.iter().map(|text| format!("advice: {text}"));
    sections.push(problems.chain(hidden).chain(advice).join("\n"));
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

fn render_header(status: &Status) -> String {
    let tunnel = status.stack.tunnel.as_ref();
    let tunnel = tunnel.map_or_else(String::new, |kind| format!(" ({kind})"));
    format!(
        "node {} ({}), {}, cluster {}, key {}\nstack {}{tunnel} + {} + {}, DNS by {}, version {}",
        status.node.address,
        status.node.name,
        status.node.role,
        status.cluster,
        status.key,
        status.stack.overlay,
        status.stack.discovery,
        status.stack.runtime,
        status.stack.dns,
        status.version,
    )
}

/// Formats a row for each service of Compose. Returns an empty text if there is none.
fn summarize_projects(all: &Applications, limit: usize) -> String {
    let mut listed = Vec::from_iter(all.services.iter().filter(|it| it.project.is_some()));
    if listed.is_empty() {
        return String::new();
    }
    let omitted = cut(&mut listed, limit, |it| {
        it.running == it.expected && it.deploy.is_none()
    });
    applications::render(&listed) + &omitted
}

/// Formats a row for each group with a leader check. Returns an empty text if there is none.
fn summarize_groups(status: &Status, limit: usize) -> String {
    let mut listed = Vec::from_iter(&status.groups);
    if listed.is_empty() {
        return String::new();
    }
    let omitted = cut(&mut listed, limit, |group| group.leader().is_some());
    let nodes = NodeNames::new(status);
    let rows = listed.iter().map(|group| {
        let others = group
            .members
            .iter()
            .filter(|member| member.role != MemberRole::Leader);
        let mut others = others.map(|member| format!("{} ({})", member.container, member.role));
        vec![
            group.name(),
            describe_leaders(group.passing(), &nodes),
            others.join(", "),
        ]
    });
    table(&["GROUP", "LEADER", "OTHER MEMBERS"], rows) + &omitted
}

/// Formats the members that pass their leader checks.
pub(super) fn describe_leaders<'a>(
    passing: impl Iterator<Item = &'a GroupMember>,
    nodes: &NodeNames,
) -> String {
    let names = passing.map(|member| format!("{} on {}", member.container, nodes.of(member.node)));
    match &Vec::from_iter(names)[..] {
        [] => "none".to_owned(),
        [leader] => leader.clone(),
        several => format!("none, because {} pass", several.join(" and ")),
    }
}

/// Formats a row for each service that is not built in. Returns an empty text if there is none.
fn summarize_services(all: &[ListedService]) -> String {
    let mut listed: Vec<&ListedService> = all.iter().filter(|one| !is_built_in(one)).collect();
    if listed.is_empty() {
        return String::new();
    }
    let is_passing = |instance: &ListedInstance| instance.health == Health::Passing;
    let omitted = cut(&mut listed, MAX_SERVICES, |service| {
        service.instances.iter().all(is_passing)
    });
    let rows = listed.iter().map(|service| {
        let instances = service.instances.iter();
        let ports = instances.clone().map(|instance| instance.port);
        let sorted = instances.sorted_by_key(|one| (!is_passing(one), services::health_name(one)));
        let counts = sorted.map(services::health_name).dedup_with_count();
        vec![
            service.name.to_string(),
            ports.sorted().dedup().join(","),
            counts
                .map(|(count, health)| format!("{count} {health}"))
                .join(", "),
        ]
    });
    table(&["SERVICE", "PORT", "INSTANCES"], rows) + &omitted
}

pub(super) fn is_built_in(service: &ListedService) -> bool {
    let has_built_in_id =
        |one: &ListedInstance| one.id.as_str() == format!("{}:{}", one.node, service.name);
    let name = service.name.as_str();
    // Consul registers its servers itself.
    name == "consul"
        || (BUILT_IN_SERVICES.contains(&name) && service.instances.iter().all(has_built_in_id))
}

/// Shortens a list, and omits healthy entries first. Returns a line about the omitted entries, if any.
fn cut<T>(entries: &mut Vec<T>, limit: usize, is_healthy: impl Fn(&T) -> bool) -> String {
    let omitted = entries.len().saturating_sub(limit);
    if omitted == 0 {
        return String::new();
    }
    entries.sort_by_key(is_healthy);
    entries.truncate(limit);
    format!("\nand {omitted} more; --all lists them")
}
