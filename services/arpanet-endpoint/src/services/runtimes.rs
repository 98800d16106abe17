//! Keeps an untrusted container from running on a runtime that bypasses its filter.

use crate::docker::Container;
use crate::error::{Error, Result};
use crate::model::{AnyContainer, runtime};
use crate::transport::Engine;

/// Fails if an inspected container is untrusted, and has a runtime for which [`runtime::is_filtered`] is false.
///
/// An engine stores its default runtime in each new container. So a later change of that default does not affect the container.
pub(super) async fn check(engine: &Engine, inspected: &Container) -> Result<()> {
    let settings = inspected.settings();
    // Docker reserves this name.
    if settings.runtime() == "runc" || settings.egress().is_none() {
        return Ok(());
    }
    let info = engine.get("/info").await?;
    let program = runtime::program(&info, settings.runtime());
    if runtime::is_filtered(program) {
        return Ok(());
    }
    let (name, node) = (inspected.replica(), &engine.name);
    let message = format!(
        "{name} is untrusted, and its runtime {program} on {node} would bypass the filter of its connections"
    );
    Err(Error::conflict(message).with_hint(format!(
        "make runc the default runtime of {node}; then apply a changed spec, which replaces the container"
    )))
}
