//! Finds the node that must deploy a stored revision, because its containers use the files of that host.

use arpanet_core::{Error, ErrorKind, Result};

use crate::model::{ServiceId, StoredRevision};
use crate::services::Services;
use crate::transport::Engine;

/// Returns `None` if this node can deploy the revision.
pub(super) fn find(
    services: &Services,
    service: &ServiceId,
    revision: &StoredRevision,
) -> Result<Option<Engine>> {
    let (local, nodes) = (services.site.local.node, services.site.nodes());
    let Some(creator) = revision.creator.filter(|node| *node != local) else {
        return Ok(None);
    };
    if let Some(engine) = nodes.engine(creator) {
        return Ok(Some(engine.clone()));
    }
    let (name, number) = (nodes.name(creator), revision.number);
    let message =
        format!("revision {number} of {service} mounts files of {name}, which is unreachable");
    let hint = format!("start {name}, or deploy that version from a host that has the files");
    Err(Error::new(ErrorKind::Unavailable, message).with_hint(hint))
}
