//! Checks that Consul runs, in addition to the health that arpanet2 reports.

use std::time::Duration;

use serde_json::{Value, json};

use crate::wire::ConsulCheckStatus;

/// TTL of checks that are not refreshed one by one, because the node's heartbeat replaces that.
/// Consul stores a reported status for the TTL, so ten years let it survive restarts of Consul.
const UNREFRESHED_TTL: &str = "87600h";

/// A check that the Consul agent runs for an instance. An instance is critical while one of its checks is.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServiceCheck {
    /// Sends an HTTP GET request from the agent's host. Any 2xx status passes.
    Http {
        /// The complete URL.
        url: String,
        /// Time between checks.
        interval: Duration,
        /// Time limit for the response.
        timeout: Duration,
    },
    /// Opens a TCP connection from the agent's host.
    Tcp {
        /// `HOST:PORT`.
        address: String,
        /// Time between checks.
        interval: Duration,
        /// Time limit for the connection.
        timeout: Duration,
    },
    /// Expects the application to report its health to Consul (`/v1/agent/check/pass/ID`) at least once per `ttl`. The
    /// check is critical until the first report.
    Ttl {
        /// ID of the check.
        id: String,
        /// Time without a report after which the check is critical.
        ttl: Duration,
    },
    /// Runs a command in a container through the agent's access to Docker. The agent must allow scripts
    /// (`enable_local_script_checks`).
    Docker {
        /// ID or name of the container.
        container: String,
        /// The command and its arguments.
        command: Vec<String>,
        /// Time between checks.
        interval: Duration,
    },
}

/// Formats a duration for Go.
pub(crate) fn go_duration(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

/// Returns the ID of the check that reports an instance's health.
pub(crate) fn health_check_id(service_id: &str) -> String {
    format!("service:{service_id}")
}

/// Returns the check that reports an instance's health.
pub(crate) fn health_check(service_id: &str, status: ConsulCheckStatus) -> Value {
    let id = health_check_id(service_id);
    json!({ "CheckID": id, "Name": "arpanet2", "Status": status, "TTL": UNREFRESHED_TTL })
}

impl ServiceCheck {
    /// Converts the check with this number, among those of a service, to Consul's format.
    pub(crate) fn to_wire(&self, service_id: &str, number: usize) -> Value {
        let check_id = format!("service:{service_id}:{number}");
        match self {
            Self::Http {
                url,
                interval,
                timeout,
            } => json!({
                "CheckID": check_id,
                "Name": format!("http {url}"),
                "HTTP": url,
                "Interval": go_duration(*interval),
                "Timeout": go_duration(*timeout),
            }),
            Self::Tcp {
                address,
                interval,
                timeout,
            } => json!({
                "CheckID": check_id,
                "Name": format!("tcp {address}"),
                "TCP": address,
                "Interval": go_duration(*interval),
                "Timeout": go_duration(*timeout),
            }),
            Self::Ttl { id, ttl } => {
                json!({ "CheckID": id, "Name": format!("ttl {id}"), "TTL": go_duration(*ttl) })
            }
            Self::Docker {
                container,
                command,
                interval,
            } => json!({
                "CheckID": check_id,
                "Name": format!("docker {container}"),
                "DockerContainerID": container,
                "Shell": "/bin/sh",
                "Args": command,
                "Interval": go_duration(*interval),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serializes_checks_for_consul() {
        let check = ServiceCheck::Http {
            url: "http://10.1.0.5:80/health".to_owned(),
            interval: Duration::from_secs(2),
            timeout: Duration::from_millis(500),
        };
        assert_eq!(
            check.to_wire("w1", 0),
            json!({
                "CheckID": "service:w1:0",
                "Name": "http http://10.1.0.5:80/health",
                "HTTP": "http://10.1.0.5:80/health",
                "Interval": "2000ms",
                "Timeout": "500ms",
            })
        );
        let check = ServiceCheck::Docker {
            container: "w1".to_owned(),
            command: vec!["test".to_owned(), "-f".to_owned(), "/ready".to_owned()],
            interval: Duration::from_secs(1),
        };
        let check = check.to_wire("w1", 1);
        assert_eq!(check["DockerContainerID"], "w1");
        assert_eq!(check["Args"], json!(["test", "-f", "/ready"]));
    }
}
