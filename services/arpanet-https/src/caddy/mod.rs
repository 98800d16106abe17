//! Everything that depends on Caddy: its container, its configuration, and how a running replica gets a new one.

pub(crate) mod check;
pub(crate) mod collector;
pub(crate) mod config;
pub(crate) mod directives;
mod forwarding;
mod input;
mod listener_ids;
mod listeners;
mod log;
mod named_route;
pub(crate) mod replicas;
mod routes;
mod shared_memory;
pub(crate) mod sticky;

use arpanet_core::Error;
use arpanet_core::runtime::ContainerSpec;

/// An abstract socket, which exists only inside the container's network namespace.
const ADMIN_ADDRESS: &str = "unix/@caddy-admin";

/// Returns a container whose Caddy starts with its last configuration. So a restarted replica needs no agent.
pub(crate) fn container(image: &str) -> ContainerSpec {
    let mut container = ContainerSpec::image(image)
        .entrypoint(["caddy"])
        .with_command(["run", "--resume"])
        .env("CADDY_ADMIN", ADMIN_ADDRESS)
        .env("XDG_CONFIG_HOME", "/config")
        .env("XDG_DATA_HOME", "/data")
        // Multipath TCP lacks the socket option of `listeners`.
        .env("GODEBUG", "multipathtcp=0")
        .cap_drop("ALL")
        .cap_add("NET_BIND_SERVICE");
    container.user = Some("0".to_owned());
    container.no_new_privileges = Some(true);
    // `listeners` needs the process id of Caddy itself.
    container.init = Some(false);
    container
}

/// Returns the error in the output of a failed command of Caddy, without its log.
fn error_of(output: &str) -> &str {
    output
        .rsplit_once("Error: ")
        .map_or(output, |(_, error)| error)
        .trim()
}

/// Returns the index of the certificate that an error of Caddy refers to, and the cause.
fn refused_certificate(error: &str) -> Option<(usize, String)> {
    let (_, rest) = error.split_once("loading certificates: PEM pair ")?;
    let (index, cause) = rest.split_once(": ")?;
    // The error of a reload is JSON.
    let cause = Error::sanitize(cause.trim_end().trim_end_matches("\"}"));
    Some((index.parse().ok()?, cause))
}
