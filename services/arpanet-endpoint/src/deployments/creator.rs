//! Finds the node that must deploy a stored revision, because its containers use the files of that host.
//!
//! While that host is unreachable, any node can stand in with the last copies of these files.

use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

use crate::files::FileBundle;
use crate::files::bundle::GetBundle;
use crate::model::{AnyContainer, ServiceId, StoredRevision};
use crate::services::Services;
use crate::services::revisions::custody;
use crate::transport::Engine;

pub(super) enum Creator {
    Local,
    Remote(Engine),
    /// This node, with the last copies of the files of an unreachable host.
    StandIn(FileBundle),
}

/// # Errors
/// If the revision needs something of an unreachable host of which no node has a copy.
pub(super) async fn find(
    services: &Services,
    service: &ServiceId,
    revision: &StoredRevision,
) -> Result<Creator> {
    let (site, nodes) = (&services.site, services.site.nodes());
    let Some(creator) = revision.creator.filter(|node| *node != site.local.node) else {
        return Ok(Creator::Local);
    };
    if let Some(engine) = nodes.engine(creator) {
        return Ok(Creator::Remote(engine.clone()));
    }
    let template = custody::load_template(site, service, revision).await?;
    let bundle = last_copies(services, service, revision, creator).await;
    let Some(need) = template.find_unmet_need(&bundle) else {
        return Ok(Creator::StandIn(bundle));
    };
    let (name, number) = (nodes.name(creator), revision.number);
    let message =
        format!("revision {number} of {service} uses {need} of {name}, which is unreachable");
    let hint = format!("start {name}, or deploy that version from a host that has the files");
    Err(Error::new(ErrorKind::Unavailable, message).with_hint(hint))
}

/// Collects the files of the node `source`. Running containers have followed its edits, so their copies precede those of the templates.
async fn last_copies(
    services: &Services,
    service: &ServiceId,
    revision: &StoredRevision,
    source: NodeAddr,
) -> FileBundle {
    let (site, nodes) = (&services.site, services.site.nodes());
    let mut bundle = FileBundle::new(source);
    for (node, known) in Vec::from_iter(nodes.containers_with_nodes()) {
        if known.is_running
            && known.file_source() == Some(source)
            && known.unit().project() == service.project()
            && let Some(engine) = &node.engine
            && let Ok(copies) = engine.ask(GetBundle::with(&known.id)).await
        {
            bundle.add_missing(&copies);
        }
    }
    let desired = services.inventories.desired(service);
    let mut revisions = Vec::from_iter(desired.deployed_revisions().chain([revision]));
    revisions.sort_by_key(|own| own.generation);
    for revision in revisions.into_iter().rev() {
        let template = custody::load_template(site, service, revision).await;
        if let Some(copies) = template.ok().and_then(|template| template.files) {
            bundle.add_missing(&copies);
        }
    }
    bundle
}

/// Returns the warning for a service whose new containers get the files of this bundle.
pub(super) fn warn_about_copies(
    services: &Services,
    service: &ServiceId,
    bundle: &FileBundle,
) -> String {
    let name = services.site.nodes().name(bundle.source);
    format!(
        "{service} gets the last copies of its files, because {name} is unreachable; they follow the originals again when {name} returns"
    )
}
