//! Removes what an agent changed outside its own process.

use arpanet_core::Result;

use crate::HostConfig;
use crate::backends::consul;
use crate::backends::overlay;
use crate::backends::runtime;
use crate::dns;
use crate::docker::network_driver;
use crate::process::descriptor_store::holder;

/// Undoes all changes that earlier agents made to this host, also those of an agent that crashed: open sockets, Docker networks, keepers and HTTPS proxies, Consul, DNS
/// settings of host and containers, links, routes and rules. State files remain, [migrated](crate::state::migration) if necessary.
///
/// The caller must hold the [agent lock](crate::process::lock). A second call does nothing.
///
/// # Errors
/// The first step that fails. Later steps are skipped.
pub async fn clean_up(config: &HostConfig) -> Result<()> {
    crate::state::migration::migrate(&config.paths()).await?;
    drop(holder::take_descriptors(&config.paths()));
    network_driver::remove_driver(config).await?;
    let engine_socket = config.docker_config().socket;
    if let Err(error) = arpanet_endpoint::remove_proxy_replicas(&engine_socket).await {
        tracing::warn!(%error, "could not remove the containers arpanet2-https-proxy-* from Docker");
    }
    if let Err(error) = arpanet_endpoint::remove_keepers(&engine_socket).await {
        tracing::warn!(%error, "could not remove the containers arpanet2-keeper-* from Docker");
    }
    consul::remove(config).await?;
    runtime::restore_container_resolvers(config.docker_config()).await?;
    overlay::undo_host_changes(config).await?;
    dns::host::remove_entry()
}
