//! Removes what an agent changed outside its own process.

use arpanet_core::Result;

use crate::HostConfig;
use crate::descriptor_store::holder;
use crate::{consul, host_dns, network_driver, node_builder, overlay};

/// Undoes all changes that earlier agents made to this host, also those of an agent that crashed: open sockets, Docker networks, Consul, DNS
/// settings of host and containers, links, routes and rules. State files remain, [migrated](crate::migration) if necessary.
///
/// The caller must hold the [agent lock](crate::agent_lock). A second call does nothing.
///
/// # Errors
/// The first step that fails. Later steps are skipped.
pub async fn clean_up(config: &HostConfig) -> Result<()> {
    crate::migration::migrate(&config.paths()).await?;
    drop(holder::take_descriptors(&config.paths()));
    network_driver::remove_driver(config).await?;
    arpanet_consul::agent::stop_process(&config.paths().consul_dir()).await?;
    consul::container::remove_container(config).await?;
    node_builder::restore_container_resolvers(config).await?;
    overlay::undo_host_changes(config).await?;
    host_dns::remove_entry()
}
