//! Docker's types. They keep the JSON of an engine or a client, so that unknown fields pass through, and read it for the layers above.

mod container;
pub(crate) mod fields;
mod json;
pub(crate) mod labels;
pub(crate) mod mounts;
mod settings;
mod version;
mod volume;

pub(crate) use self::container::{Container, Status};
pub(crate) use self::json::{Json, add_report};
pub(crate) use self::labels::Labels;
pub(crate) use self::mounts::{Mount, is_anonymous, is_docker_socket};
pub(crate) use self::settings::{Binding, Endpoints, Settings};
pub(crate) use self::version::{ApiVersion, ApiVersions};
pub(crate) use self::volume::{PENDING_SUFFIX, Volume};

/// The name of the network driver of arpanet2, and of its IPAM driver.
pub(crate) const NETWORK_DRIVER: &str = "arpanet";

/// Whether a signal, given by its name or its number, ends a container. Other signals usually make a server reload. The default is SIGKILL.
pub(crate) fn is_stop_signal(signal: &str) -> bool {
    let signal = signal.to_uppercase();
    ["", "2", "INT", "3", "QUIT", "9", "KILL", "15", "TERM"]
        .contains(&signal.trim_start_matches("SIG"))
}
