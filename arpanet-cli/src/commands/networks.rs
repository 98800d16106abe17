//! `arpanet2 networks [create|rm]`

use arpanet_client::{ListedNetwork, NetworkRequest};
use arpanet_core::{AppNet, Result, ServiceName};
use clap::{Args, Subcommand};

use crate::context::CommandContext;
use crate::output::{or_dash, table};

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
        /// Its addresses, such as 10.1.0.0/16 [default: any free /16]
        net: Option<AppNet>,
    },
    /// Remove a network from all nodes
    Rm {
        /// Its name
        name: ServiceName,
    },
}

pub(crate) async fn run(context: &CommandContext, args: NetworksArgs) -> Result<()> {
    let client = context.client()?;
    match args.command {
        None => {
            let networks = client.networks().await?;
            context.print(&networks, |networks| {
                let row = |network: &ListedNetwork| {
                    let mut driver = or_dash(network.driver.as_ref());
                    if network.removed {
                        driver.push_str(" (removed; exists only where containers use it)");
                    }
                    vec![network.name.clone(), network.net.to_string(), driver]
                };
                table(&["NAME", "NETWORK", "DRIVER"], networks.iter().map(row))
            })
        }
        Some(NetworksCommand::Create { name, net }) => {
            let request = NetworkRequest { name, net };
            let network = client.create_network(&request).await?;
            context.print(&network, |network| network.net.to_string())
        }
        Some(NetworksCommand::Rm { name }) => client.remove_network(&name).await,
    }
}
