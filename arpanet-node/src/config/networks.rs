//! The settings in `config.toml` for networks without a subnet, and for relays.

use std::path::Path;

use arpanet_core::Result;
use arpanet_core::network::SubnetPool;
use toml::Table;

use crate::config::file;

pub(crate) const KEYS: [&str; 3] = ["subnet_pool", "subnet_size", "relay"];

/// The settings of this host for networks. They are in the same file as those of [`HostConfig`](crate::HostConfig).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// The addresses for networks without a subnet: the keys `subnet_pool` and `subnet_size`.
    pub subnet_pool: SubnetPool,
    /// Whether this node forwards packets between members that have no direct path. The default is `true`.
    pub relay: Option<bool>,
}

impl NetworkConfig {
    /// Reads this file, or [`DEFAULT_CONFIG_FILE`](crate::config::DEFAULT_CONFIG_FILE) if that exists. Ignores its other settings.
    ///
    /// # Errors
    /// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) for a file that is unreadable or invalid.
    pub fn load(path: Option<&Path>) -> Result<Self> {
        file::load(
            path,
            |key| KEYS.contains(&key),
            |settings| Self::from_settings(&settings),
        )
    }

    /// Converts normalized settings.
    pub(crate) fn from_settings(settings: &Table) -> Result<Self> {
        let [ranges, size, relay] = KEYS.map(|key| settings.get(key).cloned());
        let default = SubnetPool::default();
        let ranges = ranges.and_then(|ranges| ranges.try_into().ok());
        let size = size.and_then(|size| size.try_into().ok());
        let subnet_pool = SubnetPool::new(
            ranges.unwrap_or_else(|| default.ranges().to_vec()),
            size.unwrap_or(default.prefix_len()),
        )?;
        Ok(Self {
            subnet_pool,
            relay: relay.and_then(|value| value.as_bool()),
        })
    }
}
