//! The route that creates a container.

use std::sync::Arc;

use serde_json::Value;

use crate::api::networks::ids;
use crate::api::{DockerApi, compose};
use crate::decisions::request::ContainerRequest;
use crate::docker::{Json, Settings, add_report};
use crate::error::Result;
use crate::services::creation;
use crate::transport::Parameters;

/// Returns the response of the engine, with the id and all warnings.
pub(crate) async fn create(
    api: Arc<DockerApi>,
    parameters: Parameters,
    mut json: Value,
) -> Result<Value> {
    let (site, name) = (&api.services.site, parameters.query.get("name").to_owned());
    ids::translate_creation(site, &mut json);
    let mut request = ContainerRequest::new(&name, Settings { json }, parameters)?;
    if request.settings.image().is_empty() {
        // The engine has the usual error.
        let settings = &request.settings;
        let creation = site.local.create(&name, &request.parameters, settings);
        return Ok(creation.await?.json);
    }
    request.predecessor = compose::predecessor_of(&request);
    let created = creation::create(&api.services, request).await?;
    compose::expect_end(&api, &created.plan.predecessor).await?;
    let mut response = created.container.json;
    if !created.plan.warnings.is_empty() {
        add_report(response.field_mut("Warnings"), created.plan.warnings.into());
    }
    Ok(response)
}
