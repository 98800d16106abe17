//! Creates a container on the node that placement chooses, after that node has its image, networks and volumes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use arpanet_core::{ErrorKind, label};
use futures_util::future::try_join_all;
use hyper::StatusCode;
use serde_json::Value;

use super::creations::{Creation, Occupant};
use super::requirements::Requirements;
use super::survey::Survey;
use super::{ingress, lookup};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{Removal, change_removals};
use crate::json::Json;
use crate::placement::{Placement, place};
use crate::request::ApiRequest;
use crate::response::{self, Response};
use crate::volumes::{self, VolumeLocation};
use crate::{images, labels, locks, mounts, networks};

const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

pub(super) async fn create(context: Arc<Context>, mut request: ApiRequest) -> ApiResult<Response> {
    let mut body = request.take_json().await?;
    networks::translate_creation(&context, &mut body);
    ingress::remove_bindings(&mut body)?;
    let container = Requirements::of(request.query.get("name"), &body)?;
    if container.image.is_empty() {
        return context.local.send(request.json(&body)).await;
    }
    let mut names = BTreeSet::from_iter(container.volumes.iter().map(|it| volumes::lock_name(it)));
    names.extend((!container.name.is_empty()).then(|| lookup::lock_name(&container.name)));
    let _locks = locks::lock(&context, names).await;
    let survey = Survey::take(&context, &container).await?;
    let id = format!("{:016x}", rand::random::<u64>());
    let (placement, target) = {
        let mut creations = context.creations.lock();
        let candidates = survey.candidates(&container, request.version, &creations);
        let placement = place(&survey.needs, &candidates).map_err(|error| {
            match survey.remedy(&container, context.local.node) {
                Some(hint) if error.kind() == ErrorKind::Conflict => error.with_hint(hint),
                _ => error,
            }
        })?;
        let target = survey.nodes.engine(placement.node);
        let target = target.ok_or_else(|| ApiError::internal("the chosen node has no engine"))?;
        creations.push(Creation {
            occupant: Occupant {
                id: id.clone(),
                node: placement.node,
                group: container.group.clone(),
                project: container.project.clone(),
                ports: container.ports.clone(),
            },
            completed: None,
        });
        (placement, target)
    };
    add_labels(&mut body, &container, &placement, target, &id);
    replace_socket(&context, &mut body, &container, &survey, target);
    let request = request.json(&body);
    let created = create_on(&context, target, &container, &survey, &id, request).await;
    context.creations.finish(&id, created.is_ok());
    let mut created = created?;
    if let Some(warning) = warning(&context, &container, &survey, target) {
        let mut warnings = created.field_mut("Warnings").take().into_items();
        warnings.push(warning.into());
        created["Warnings"] = warnings.into();
    }
    Ok(response::json(StatusCode::CREATED, &created))
}

fn add_labels(
    body: &mut Value,
    container: &Requirements,
    placement: &Placement,
    target: &Engine,
    id: &str,
) {
    let ports = Vec::from_iter(container.ports.iter().map(String::as_str)).join(",");
    let all = body.field_mut("Labels").object_mut();
    // Tools copy the labels of a container to its replacement.
    all.retain(|name, _| !name.starts_with(label::PLACEMENT));
    for (name, value) in [
        (label::PLACEMENT, placement.reason.as_str()),
        (labels::ID, id),
        (labels::NODE, &target.name),
        (labels::GROUP, &container.group),
        (labels::PORTS, &ports),
    ] {
        all.extend((!value.is_empty()).then(|| (name.to_owned(), value.into())));
    }
}

/// Gives the container the endpoint of its node in place of a Docker socket, unless its label keeps that of the engine.
fn replace_socket(
    context: &Context,
    body: &mut Value,
    container: &Requirements,
    survey: &Survey,
    target: &Engine,
) {
    let info = survey.nodes.0.get(&target.node).and_then(|it| it.info());
    let socket = info.map_or(&context.config.socket, |info| &info.socket);
    let mut old = vec![context.config.socket.as_path()];
    if !container.keeps_engine_socket {
        old.extend(ENGINE_SOCKETS.map(Path::new));
    }
    if body.field("HostConfig").is_object() {
        mounts::replace_source(body.field_mut("HostConfig"), &old, socket);
    }
}

/// Explains a node that the user may not expect. Compose and `docker run` print this.
fn warning(
    context: &Context,
    container: &Requirements,
    survey: &Survey,
    target: &Engine,
) -> Option<String> {
    let (node, is_local) = (&target.name, target.node == context.local.node);
    let name = match container.predecessor() {
        Some(id) => &container.name[id.len() + 1..],
        None if container.name.is_empty() => "the container",
        None => &container.name,
    };
    match (container.paths.first(), container.ports.first()) {
        _ if survey.nodes.engines().count() < 2 => None,
        (Some(path), _) => Some(format!("{name} runs on {node}, because it mounts {path}")),
        (_, Some(port)) if !is_local => Some(format!("{name} publishes the port {port} on {node}")),
        _ => None,
    }
}

/// After an error, the volumes that this has created are removed again.
async fn create_on(
    context: &Arc<Context>,
    target: &Engine,
    container: &Requirements,
    survey: &Survey,
    id: &str,
    request: ApiRequest,
) -> ApiResult<Value> {
    let copies = container.networks.iter();
    let copies = Vec::from_iter(copies.map(|name| networks::wait_on(context, target, name)));
    tokio::try_join!(
        images::provide(context, &survey.image, target),
        try_join_all(copies)
    )?;
    let mut provided = Vec::new();
    let created = async {
        for volume in &survey.volumes {
            if volume.provide(target).await? {
                provided.push(&volume.name);
            }
        }
        let created = target.json(request).await;
        if created
            .as_ref()
            .is_err_and(|it| it.status == StatusCode::SERVICE_UNAVAILABLE)
        {
            // The engine can have created it.
            let removal = Removal {
                node: target.node,
                placement: id.to_owned(),
                with_volumes: true,
            };
            change_removals(context, |removals| removals.extend([removal])).await?;
        }
        created
    };
    let created = created.await;
    if created.is_err() {
        for name in provided {
            let _ = target
                .json(ApiRequest::delete(format!("/volumes/{name}")))
                .await;
        }
    } else if survey.volumes.iter().any(VolumeLocation::is_new) {
        volumes::announce(target).await?;
        for volume in &survey.volumes {
            let _ = volume.remove_requests().await;
        }
    }
    created
}
