//! The settings in `config.toml` for networks without a subnet.

use std::collections::BTreeMap;
use std::path::Path;

use arpanet_core::network::SubnetPool;
use arpanet_core::{Error, ErrorKind, Result};
use ipnet::Ipv4Net;
use serde::Deserialize;
use toml::{Spanned, Value};

use crate::config::{invalid_config, read_config};

const KEYS: [&str; 2] = ["subnet_pool", "subnet_size"];

/// The settings of this host for networks. They are in the same file as those of [`HostConfig`](crate::HostConfig).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// The addresses for networks without a subnet: the keys `subnet_pool` and `subnet_size`.
    pub subnet_pool: SubnetPool,
}

#[derive(Deserialize)]
struct Keys {
    subnet_pool: Option<Value>,
    subnet_size: Option<Value>,
}

fn invalid_value(key: &str, value: &Value, example: &str) -> Error {
    Error::new(
        ErrorKind::InvalidInput,
        format!("{value} is not valid in {key}"),
    )
    .with_hint(format!("write it like this: {key} = {example}"))
}

fn parse_ranges(value: &Value) -> Result<Vec<Ipv4Net>> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let parse = |value: &Value| {
        let range = value.as_str().and_then(|text| text.trim().parse().ok());
        range.ok_or_else(|| invalid_value("subnet_pool", value, r#"["10.64.0.0/10"]"#))
    };
    values.iter().map(parse).collect()
}

fn parse_size(value: &Value) -> Result<u8> {
    let size = match value {
        Value::Integer(size) => u8::try_from(*size).ok(),
        Value::String(text) => text.trim().trim_start_matches('/').parse().ok(),
        _ => None,
    };
    size.ok_or_else(|| invalid_value("subnet_size", value, "24"))
}

impl NetworkConfig {
    /// Reads this file, or [`DEFAULT_CONFIG_FILE`](crate::config::DEFAULT_CONFIG_FILE) if that exists. Ignores its other settings.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for a file that is unreadable or invalid.
    pub fn load(path: Option<&Path>) -> Result<Self> {
        let (path, text) = read_config(path)?;
        Self::parse(path, &text)
    }

    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self> {
        let keys: Keys = toml::from_str(text).map_err(|source| invalid_config(path, source))?;
        let default = SubnetPool::default();
        let subnet_pool = || {
            let ranges = keys.subnet_pool.as_ref().map(parse_ranges).transpose()?;
            let size = keys.subnet_size.as_ref().map(parse_size).transpose()?;
            let ranges = ranges.unwrap_or_else(|| default.ranges().to_vec());
            SubnetPool::new(ranges, size.unwrap_or(default.prefix_len()))
        };
        let context = format!("{} is not a valid configuration", path.display());
        let subnet_pool = subnet_pool().map_err(|error| error.context(context))?;
        Ok(Self { subnet_pool })
    }
}

/// Replaces the settings of [`NetworkConfig`] by spaces. The other settings keep their line numbers.
pub(crate) fn without_network_settings(text: &str) -> String {
    let settings: BTreeMap<Spanned<String>, Spanned<Value>> =
        toml::from_str(text).unwrap_or_default();
    let own = settings
        .iter()
        .filter(|(key, _)| KEYS.contains(&key.get_ref().as_str()));
    let spans: Vec<_> = own
        .map(|(key, value)| key.span().start..value.span().end)
        .collect();
    let is_own = |at: usize| spans.iter().any(|span| span.contains(&at));
    let letters = text.char_indices();
    letters
        .map(|(at, letter)| {
            if is_own(at) && !matches!(letter, '\r' | '\n') {
                ' '
            } else {
                letter
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostConfig;

    fn load(text: &str) -> Result<(HostConfig, SubnetPool)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let path = Some(file.path());
        Ok((
            HostConfig::load(path)?,
            NetworkConfig::load(path)?.subnet_pool,
        ))
    }

    #[test]
    fn reads_the_pool_beside_other_settings() {
        for text in [
            "subnet_pool = [\r\n  \"10.200.0.0/16\", # ours\r\n]\r\nport = 7\r\nsubnet_size = 24\r\n",
            "\u{feff}subnet_size = \"/24\"\nport = 7\nsubnet_pool = '10.200.0.0/16'",
        ] {
            let (host, pool) = load(text).unwrap();
            assert_eq!((host.port, pool.capacity()), (Some(7), 256));
        }
    }

    #[test]
    fn names_the_cause_of_an_error() {
        for (text, expected) in [
            ("subnet_size = 1024", "1024 is not valid in subnet_size"),
            (
                "subnet_pool = ['10.64.0.0']",
                "\"10.64.0.0\" is not valid in subnet_pool",
            ),
            ("subnet_pool = [\n'10.64.0.0/10',\n]\nprot = 7", "line 4"),
        ] {
            let message = load(text).unwrap_err().message_with_causes();
            assert!(message.contains(expected), "{message}");
        }
    }
}
