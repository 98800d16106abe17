//! Docker's types. They keep the JSON of an engine or a client, so that unknown fields pass through, and read it for the layers above.

mod container;
pub mod fields;
mod ids;
mod json;
pub mod labels;
pub mod mounts;
mod query;
mod settings;
mod version;
mod volume;

pub use self::container::{Container, Status, is_user_network};
pub use self::ids::{
    ContainerId, ContainerIdBuf, ContainerKey, ContainerKeyBuf, ContainerName, ContainerNameBuf,
};
pub use self::json::{Json, add_report};
pub use self::labels::Labels;
pub use self::mounts::{Mount, is_anonymous, is_docker_socket};
pub use self::query::{Filters, Parameters, Query};
pub use self::settings::{Binding, Endpoints, Settings};
pub use self::version::{ApiVersion, ApiVersions};
pub use self::volume::{PENDING_SUFFIX, Volume};

/// The name of the network driver of arpanet2, and of its IPAM driver.
pub const NETWORK_DRIVER: &str = "arpanet";

/// Whether a text has only the characters that Docker allows in the name of a container or a volume.
pub fn is_name(text: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.chars().all(is_allowed)
}

/// Whether a signal, given by its name or its number, ends a container. Other signals usually make a server reload. The default is SIGKILL.
pub fn is_stop_signal(signal: &str) -> bool {
    let signal = signal.to_uppercase();
    ["", "2", "INT", "3", "QUIT", "9", "KILL", "15", "TERM"]
        .contains(&signal.trim_start_matches("SIG"))
}
