//! Refuses the changes that would choose between two containers with different data.

use arpanet_core::NodeAddr;
use arpanet_core::application::{Applications, DuplicateKind};

use crate::docker::ContainerName;
use crate::error::{Error, Result};
use crate::model::{Link, Nodes};

/// Fails if a container has a duplicate. Compose would otherwise take one of them for a surplus replica, and remove it.
pub fn check_unique(
    applications: &Applications,
    nodes: &Nodes<impl Link>,
    node: NodeAddr,
    name: &ContainerName,
) -> Result<()> {
    let copy = (node, name.to_string());
    let mut all =
        (applications.duplicates.iter()).filter(|found| found.kind == DuplicateKind::Data);
    let Some(duplicate) = all.find(|found| found.copies.contains(&copy)) else {
        return Ok(());
    };
    let places =
        Vec::from_iter(duplicate.copies.iter().map(|(node, _)| nodes.name(*node))).join(" and ");
    let message = format!(
        "{name} exists with different data on {places}, and clients reach only the first one"
    );
    Err(Error::conflict(message).with_hint(format!(
        "remove the one that you do not need, which keeps its volumes: arpanet2 docker NODE rm -f {name}"
    )))
}
