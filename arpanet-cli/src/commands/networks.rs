//! `arpanet2 networks [create|rm]`

use arpanet_client::{NetworkDetails, NetworkRequest};
use arpanet_core::{AppNet, Error, Result, ServiceName};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use itertools::Itertools;

use crate::context::CommandContext;
use crate::output::{or_dash, print_message, table};

#[derive(Debug, Args)]
pub(crate) struct NetworksArgs {
    #[command(subcommand)]
    command: Option<NetworksCommand>,
}

#[derive(Debug, Subcommand)]
enum NetworksCommand {
    /// Create a network on all nodes
    Create {
        /// Its name
        name: ServiceName,
        /// Its addresses, such as 10.1.0.0/16 [default: a free subnet of subnet_pool]
        net: Option<AppNet>,
    },
    /// Remove a network from all nodes
    Rm {
        /// Its name or id
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
}

/// Returns the name of the network with this name, this name in lower case, or this id.
fn find<'a>(networks: &'a [NetworkDetails], text: &str) -> Option<&'a String> {
    let named = |name: &str| networks.iter().find(|network| network.listed.name == name);
    let has_id = |network: &&NetworkDetails| network.id.is_some_and(|id| id.to_string() == text);
    let network = named(text).or_else(|| named(&text.to_ascii_lowercase()));
    Some(
        &network
            .or_else(|| networks.iter().find(has_id))?
            .listed
            .name,
    )
}

/// Returns the table of the networks, followed by their problems.
fn describe(networks: &[NetworkDetails]) -> String {
    let row = |network: &NetworkDetails| {
        let NetworkDetails {
            listed, settings, ..
        } = network;
        let notes = [
            listed
                .driver
                .is_none()
                .then(|| "only for labels and commands".to_owned()),
            settings.internal.then(|| "internal".to_owned()),
            settings.ip_range.map(|range| format!("range {range}")),
            listed
                .removed
                .then(|| "(removed; exists only where containers use it)".to_owned()),
        ];
        vec![
            Error::sanitize(&listed.name),
            listed.net.to_string(),
            or_dash(listed.driver.as_ref()),
            or_dash(network.id.as_ref()),
            notes.into_iter().flatten().join(", "),
        ]
    };
    let table = table(
        &["NAME", "NETWORK", "DRIVER", "ID", "NOTES"],
        networks.iter().map(row),
    );
    let problems = networks.iter().flat_map(|network| {
        network.problems.iter().map(|problem| {
            let lines = [
                format!(
                    "warning: network {}: {}",
                    network.listed.name, problem.message
                ),
                format!("hint: {}", problem.hint),
            ];
            lines.map(|line| Error::sanitize(&line)).join("\n")
        })
    });
    std::iter::once(table.trim_end().to_owned())
        .chain(problems)
        .join("\n")
}

pub(crate) async fn run(context: &CommandContext, args: NetworksArgs) -> Result<()> {
    let client = context.client()?;
    match args.command {
        None => context.print(client.network_details().await?.as_slice(), describe),
        Some(NetworksCommand::Create { name, net }) => {
            let request = NetworkRequest { name, net };
            let network = client.create_network(&request).await?;
            context.print(&network, |network| network.net.to_string())
        }
        Some(NetworksCommand::Rm { name }) => {
            let mut networks = client.network_details().await?;
            networks.retain(|network| !network.listed.removed);
            let found = find(&networks, &name);
            if found.is_none() {
                print_message(format!("there is no network {name:?}; nothing was removed"));
            }
            client.remove_network_named(found.unwrap_or(&name)).await
        }
    }
}
