//! Finds the registry credentials of `docker login`, in the `config.json` of the Docker client or in a credential helper.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use arpanet_core::runtime::RegistryCredentials;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_node::files::{file_error, if_exists};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The key of Docker Hub in `config.json`.
const DEFAULT_REGISTRY_KEY: &str = "https://index.docker.io/v1/";
const DEFAULT_REGISTRY_NAMES: [&str; 2] = ["docker.io", "index.docker.io"];

/// Long enough for helpers that ask the user.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);

/// The user name with which helpers return identity tokens.
const TOKEN_USERNAME: &str = "<token>";

/// The part of `config.json` with credentials.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DockerClientConfig {
    auths: BTreeMap<String, RegistryAuth>,
    creds_store: String,
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct RegistryAuth {
    /// `USER:PASSWORD` in Base64.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

#[derive(PartialEq, Eq)]
enum CredentialSource {
    Missing,
    Stored(RegistryCredentials),
    /// A credential helper with this name.
    Helper(String),
}

/// Returns the credentials for a registry. `None` as the registry stands for Docker Hub.
///
/// # Errors
/// [`ErrorKind::Corrupt`] for an invalid `config.json`, [`ErrorKind::Unavailable`] if a credential helper fails.
pub(crate) async fn find_credentials(
    registry: Option<&str>,
) -> Result<Option<RegistryCredentials>> {
    let Some(file) = docker_config_dir().map(|directory| directory.join("config.json")) else {
        return Ok(None);
    };
    let Some(text) =
        if_exists(input::read(&file, MAX_SETTINGS_BYTES)).map_err(file_error("read", &file))?
    else {
        return Ok(None);
    };
    let config = serde_json::from_slice(&text);
    let config: DockerClientConfig =
        config.map_err(|error| read_error(&file).with_source(error))?;
    let key = registry_key(registry);
    match config.credential_source(key, &file)? {
        CredentialSource::Missing => Ok(None),
        CredentialSource::Stored(credentials) => Ok(Some(credentials)),
        CredentialSource::Helper(helper) => run_helper(&helper, key).await,
    }
}

/// The configuration directory of the Docker client.
pub(crate) fn docker_config_dir() -> Option<PathBuf> {
    let configured = std::env::var_os("DOCKER_CONFIG").filter(|path| !path.is_empty());
    configured.map(PathBuf::from).or_else(|| {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
        Some(PathBuf::from(home).join(".docker"))
    })
}

fn read_error(file: &Path) -> Error {
    let message = format!("could not read Docker's {}", file.display());
    Error::new(ErrorKind::Corrupt, message)
}

/// The key of a registry in `config.json`.
fn registry_key(registry: Option<&str>) -> &str {
    match registry {
        Some(name) if !DEFAULT_REGISTRY_NAMES.contains(&name) => name,
        _ => DEFAULT_REGISTRY_KEY,
    }
}

/// The host of a key. Old clients used URLs as keys.
fn key_host(key: &str) -> &str {
    let key = key.strip_prefix("https://").unwrap_or(key);
    let key = key.strip_prefix("http://").unwrap_or(key);
    key.split('/').next().unwrap_or(key)
}

impl DockerClientConfig {
    fn credential_source(&self, key: &str, file: &Path) -> Result<CredentialSource> {
        let helper = self.cred_helpers.get(key).unwrap_or(&self.creds_store);
        if !helper.is_empty() {
            return Ok(CredentialSource::Helper(helper.clone()));
        }
        let auth = self.auths.get(key).or_else(|| {
            let mut auths = self.auths.iter();
            let auth = auths.find(|(other_key, _)| key_host(other_key) == key);
            auth.map(|(_, auth)| auth)
        });
        match auth {
            Some(auth) => auth.credential_source(file),
            None => Ok(CredentialSource::Missing),
        }
    }
}

impl RegistryAuth {
    fn credential_source(&self, file: &Path) -> Result<CredentialSource> {
        let credentials = if !self.identitytoken.is_empty() {
            RegistryCredentials::IdentityToken(self.identitytoken.clone())
        } else if !self.registrytoken.is_empty() {
            RegistryCredentials::RegistryToken(self.registrytoken.clone())
        } else if !self.auth.is_empty() {
            let decoded = BASE64_STANDARD.decode(&self.auth).ok();
            let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
            let pair = decoded.as_deref().and_then(|text| text.split_once(':'));
            let (user, password) = pair.ok_or_else(|| read_error(file))?;
            // Some clients pad the password with zeros.
            RegistryCredentials::password(user, password.trim_end_matches('\0'))
        } else if !self.username.is_empty() {
            RegistryCredentials::password(&self.username, &self.password)
        } else {
            return Ok(CredentialSource::Missing);
        };
        Ok(CredentialSource::Stored(credentials))
    }
}

/// Requests credentials from a helper (see <https://github.com/docker/docker-credential-helpers>).
async fn run_helper(helper: &str, key: &str) -> Result<Option<RegistryCredentials>> {
    let program = format!("docker-credential-{helper}");
    let failed = |problem: &str| {
        let message = format!("{program} {problem}");
        Error::new(ErrorKind::Unavailable, message)
    };
    if helper.contains('/') {
        return Err(failed("is not the name of a program"));
    }
    let mut child = Command::new(&program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| failed("could not be started").with_source(source))?;
    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            // If the helper does not read its input, its output contains the reason.
            let _ = stdin.write_all(key.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(HELPER_TIMEOUT, run)
        .await
        .map_err(|_| failed("did not respond in time"))?
        .map_err(|source| failed("failed").with_source(source))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        let message = message.trim();
        if message.contains("credentials not found") {
            return Ok(None);
        }
        return Err(failed(&format!("failed: {message}")));
    }
    let response: HelperResponse = serde_json::from_slice(&output.stdout)
        // Without the source, which could quote the secret.
        .map_err(|_| failed("returned an invalid response"))?;
    Ok(Some(match response.username.as_str() {
        TOKEN_USERNAME => RegistryCredentials::IdentityToken(response.secret),
        _ => RegistryCredentials::password(response.username, response.secret),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credential_source(config: &str, registry: Option<&str>) -> Result<CredentialSource> {
        let config: DockerClientConfig = serde_json::from_str(config).unwrap();
        config.credential_source(registry_key(registry), Path::new("config.json"))
    }

    fn jane_credentials() -> CredentialSource {
        CredentialSource::Stored(RegistryCredentials::password("jane", "Pe:ars"))
    }

    /// `jane:Pe:ars`.
    const AUTH: &str = "amFuZTpQZTphcnM=";

    #[test]
    fn finds_credentials_by_all_spellings_of_a_registry() {
        for (key, registry) in [
            ("127.0.0.1:5000", Some("127.0.0.1:5000")),
            ("https://registry.example/v1/", Some("registry.example")),
            ("http://registry.example", Some("registry.example")),
            (DEFAULT_REGISTRY_KEY, None),
            (DEFAULT_REGISTRY_KEY, Some("docker.io")),
        ] {
            let config = format!(r#"{{"auths": {{"{key}": {{"auth": "{AUTH}"}}}}, "other": 1}}"#);
            let source = credential_source(&config, registry).unwrap();
            assert!(source == jane_credentials(), "{key}");
            let other = credential_source(&config, Some("elsewhere.example")).unwrap();
            assert!(other == CredentialSource::Missing, "{key}");
        }
    }

    #[test]
    fn reads_every_kind_of_credentials() {
        let read = |auth: &str| {
            let config = format!(r#"{{"auths": {{"r.io": {auth}}}}}"#);
            credential_source(&config, Some("r.io"))
        };
        let token = RegistryCredentials::IdentityToken("abc".to_owned());
        let source = read(&format!(r#"{{"auth": "{AUTH}", "identitytoken": "abc"}}"#));
        assert!(source.unwrap() == CredentialSource::Stored(token));
        let token = RegistryCredentials::RegistryToken("abc".to_owned());
        let source = read(r#"{"registrytoken": "abc"}"#);
        assert!(source.unwrap() == CredentialSource::Stored(token));
        let source = read(r#"{"username": "jane", "password": "Pe:ars"}"#);
        assert!(source.unwrap() == jane_credentials());
        // `jane:Pe:ars\0\0`.
        let source = read(r#"{"auth": "amFuZTpQZTphcnMAAA=="}"#);
        assert!(source.unwrap() == jane_credentials());
        assert!(read("{}").unwrap() == CredentialSource::Missing);
        for invalid in ["%%%", "amFuZQ=="] {
            let result = read(&format!(r#"{{"auth": "{invalid}"}}"#));
            let error = result.err().unwrap();
            assert_eq!(error.kind(), ErrorKind::Corrupt);
            assert!(!error.to_string().contains(invalid));
        }
    }

    #[test]
    fn prefers_a_helper_to_stored_credentials() {
        let config = format!(
            r#"{{"auths": {{"r.io": {{"auth": "{AUTH}"}}}}, "credsStore": "store", "credHelpers": {{"q.io": "own", "p.io": ""}}}}"#
        );
        let helper = |name: &str| CredentialSource::Helper(name.to_owned());
        assert!(credential_source(&config, Some("r.io")).unwrap() == helper("store"));
        assert!(credential_source(&config, Some("q.io")).unwrap() == helper("own"));
        let disabled = credential_source(&config, Some("p.io")).unwrap();
        assert!(disabled == CredentialSource::Missing);
    }

    #[tokio::test]
    async fn names_a_missing_helper() {
        for helper in ["does-not-exist-here", "../../bin/sh"] {
            let error = run_helper(helper, "r.io").await.err().unwrap();
            assert!(error.to_string().contains(helper), "{error}");
        }
    }
}
