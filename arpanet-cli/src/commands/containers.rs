//! `arpanet2 ps`, `rm`, `attach` and `detach`

use std::net::Ipv4Addr;

use arpanet_client::{DRAINED_REASON, ListedContainer};
use arpanet_core::health::ContainerHealth;
use arpanet_core::runtime::{ContainerState, NetRequest};
use arpanet_core::{AppAddr, ContainerName, Result};
use clap::Args;
use itertools::Itertools;

use crate::context::CommandContext;
use crate::output::{or_dash, table};

pub(crate) async fn ps(context: &CommandContext) -> Result<()> {
    let containers = context.client()?.containers().await?;
    context.print(&containers, |containers| {
        let table = table(
            &["NAME", "STATE", "HEALTH", "ADDRESSES", "SERVICE", "COMMAND"],
            containers.iter().map(row),
        );
        let problems = containers
            .iter()
            .flat_map(|ListedContainer { container, .. }| {
                container
                    .problems
                    .iter()
                    .map(|problem| format!("warning: {}: {problem}", container.name))
            });
        std::iter::once(table).chain(problems).join("\n")
    })
}

fn row(listed: &ListedContainer) -> Vec<String> {
    let container = &listed.container;
    let spec = &container.spec;
    vec![
        container.name.to_string(),
        match container.state {
            ContainerState::Created => "created".to_owned(),
            ContainerState::Running => "running".to_owned(),
            ContainerState::Exited { code } => format!("exited ({code})"),
            _ => "?".to_owned(),
        },
        match &listed.combined_health {
            Some(ContainerHealth::Failing { why }) if why == DRAINED_REASON => why.clone(),
            health => or_dash(health.as_ref()),
        },
        addresses(listed),
        or_dash(spec.service.as_ref().map(|service| &service.name)),
        spec.image.iter().chain(&spec.command).join(" "),
    ]
}

fn addresses(listed: &ListedContainer) -> String {
    let is_privileged = |request: &NetRequest| match request {
        NetRequest::Addr(addr) => listed.privileged_addresses.contains(&addr.ip()),
        _ => false,
    };
    let nets = listed.container.spec.nets.iter();
    let ordinary = nets.filter(|request| !is_privileged(request));
    let privileged = listed.privileged_addresses.iter();
    ordinary
        .map(ToString::to_string)
        .chain(privileged.map(|ip| format!("{ip} (privileged)")))
        .join(",")
}

#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Kill the containers, without time to terminate
    #[arg(short, long)]
    force: bool,
    /// The containers
    #[arg(required = true)]
    names: Vec<ContainerName>,
}

pub(crate) async fn rm(context: &CommandContext, args: &RmArgs) -> Result<()> {
    let client = context.client()?;
    for name in &args.names {
        if !args.force {
            client.stop(name).await?;
        }
        client.remove(name).await?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    /// The container
    name: ContainerName,
    /// An address, such as 10.1.0.5/16, or a network for any free address in it, such as 10.1.0.0/16 or its name
    #[arg(value_name = "ADDR")]
    net: NetRequest,
}

pub(crate) async fn attach(context: &CommandContext, args: &AttachArgs) -> Result<()> {
    let addr = context.client()?.attach(&args.name, &args.net).await?;
    context.print(&addr, ToString::to_string)
}

#[derive(Debug, Args)]
pub(crate) struct DetachArgs {
    /// The container
    pub(crate) name: ContainerName,
    /// The address, such as 10.1.0.5 or 10.1.0.5/16
    #[arg(value_name = "ADDR", value_parser = parse_ip)]
    pub(crate) ip: Ipv4Addr,
}

fn parse_ip(text: &str) -> Result<Ipv4Addr> {
    match text.parse() {
        Ok(ip) => Ok(ip),
        Err(_) => text.parse().map(AppAddr::ip),
    }
}
