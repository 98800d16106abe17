//! Saves and restores the data of Consul through the agent of this host.

use arpanet_consul::ConsulConfig;
use arpanet_core::Result;
use bytes::Bytes;

use super::container;
use crate::backends::consul::settings::ConsulSettings;
use crate::config::HostConfig;

const TIMEOUT_MS: u32 = 120_000;

fn client_config(config: &HostConfig) -> Result<ConsulConfig> {
    let socket = match container::exists(config) {
        true => container::container_socket(config),
        false => config.paths().consul_socket(),
    };
    let mut client = ConsulConfig::default().address(format!("unix:{}", socket.display()));
    client.token = ConsulSettings::from_config(config)?.token;
    client.request_timeout_ms = TIMEOUT_MS;
    Ok(client)
}

pub(crate) async fn save(config: &HostConfig) -> Result<Bytes> {
    arpanet_consul::save_snapshot(&client_config(config)?).await
}

pub(crate) async fn restore(config: &HostConfig, snapshot: Bytes) -> Result<()> {
    arpanet_consul::restore_snapshot(&client_config(config)?, snapshot).await
}
