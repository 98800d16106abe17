//! Datacenter, ACL token and TLS certificates of Consul, from the settings of the host.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use arpanet_consul::AclToken;
use arpanet_consul::agent::AgentTls;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::input::{self, MAX_SECRET_BYTES};

use crate::config::HostConfig;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConsulSettings {
    pub(crate) datacenter: Option<String>,
    pub(crate) token: Option<AclToken>,
    pub(crate) tls: Option<AgentTls>,
}

impl ConsulSettings {
    /// Reads the token file. Does not read the certificates.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput), with the setting or the file.
    pub(crate) fn from_config(config: &HostConfig) -> Result<Self> {
        let token = config.consul_token_file.as_deref();
        let token = token.map(read_token).transpose()?;
        let files = [
            &config.consul_ca,
            &config.consul_certificate,
            &config.consul_key,
        ];
        let tls = match files {
            [None, None, None] => None,
            [Some(ca), Some(certificate), Some(key)] => Some(AgentTls::new(ca, certificate, key)),
            _ => {
                return Err(Error::new(
                    ErrorKind::InvalidInput,
                    "consul_ca, consul_certificate and consul_key require each other",
                )
                .with_hint("set all three, or none"));
            }
        };
        Ok(Self {
            datacenter: config.consul_datacenter.clone(),
            token,
            tls,
        })
    }
}

fn read_token(path: &Path) -> Result<AclToken> {
    let invalid = |problem: &str| {
        let message = format!("{} {problem}", path.display());
        Error::new(ErrorKind::InvalidInput, message)
    };
    let read = || {
        let text = input::decode_text(&input::read(path, MAX_SECRET_BYTES)?);
        Ok((std::fs::metadata(path)?, text))
    };
    let (metadata, text) =
        read().map_err(|source: std::io::Error| invalid("is unreadable").with_source(source))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let problem = format!(
            "contains Consul's token and is readable by other users: its mode is {mode:03o}"
        );
        return Err(invalid(&problem).with_hint(format!("chmod 600 {}", path.display())));
    }
    let text = text.trim();
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_graphic()) {
        return Err(invalid("does not contain a token")
            .with_hint("it must contain only the SecretID of a Consul token, which is a UUID"));
    }
    Ok(AclToken::new(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_with_token(directory: &Path, text: &str, mode: u32) -> HostConfig {
        let path = directory.join("token");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        HostConfig {
            consul_token_file: Some(path),
            ..HostConfig::default()
        }
    }

    #[test]
    fn redacts_the_token() {
        let directory = tempfile::tempdir().unwrap();
        let config = config_with_token(directory.path(), "b1gs33cr3t\n", 0o600);
        let settings = ConsulSettings::from_config(&config).unwrap();
        assert_eq!(settings.token, Some(AclToken::new("b1gs33cr3t")));
        assert!(!format!("{settings:?}").contains("b1gs33cr3t"));
        let default = ConsulSettings::from_config(&HostConfig::default()).unwrap();
        assert_eq!(default.token, None);
    }

    #[test]
    fn names_unusable_settings() {
        let directory = tempfile::tempdir().unwrap();
        for (text, mode, expected) in [
            ("s3cr3t", 0o644, "its mode is 644"),
            ("s3cr3t", 0o640, "chmod 600"),
            ("", 0o600, "does not contain a token"),
            ("two words", 0o600, "does not contain a token"),
        ] {
            let config = config_with_token(directory.path(), text, mode);
            let error = ConsulSettings::from_config(&config).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            let shown = format!("{error} {}", error.hint().unwrap());
            assert!(
                shown.contains(expected) && shown.contains("token"),
                "{shown}"
            );
            assert!(!shown.contains("s3cr3t"), "{shown}");
        }
        let missing_file = HostConfig {
            consul_token_file: Some("/nowhere/token".into()),
            ..HostConfig::default()
        };
        let error = ConsulSettings::from_config(&missing_file).unwrap_err();
        assert!(error.to_string().contains("/nowhere/token"), "{error}");
        let incomplete = HostConfig {
            consul_ca: Some("/ca.pem".into()),
            ..HostConfig::default()
        };
        let error = ConsulSettings::from_config(&incomplete).unwrap_err();
        assert!(error.to_string().contains("consul_key"), "{error}");
    }
}
