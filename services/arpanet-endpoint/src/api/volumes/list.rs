//! Merges the volumes of all engines, with pending ones and those of unreachable nodes.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{present, present_lost};
use crate::docker::{Json, PENDING_SUFFIX, Volume};
use crate::error::Result;
use crate::transport::{Filters, Nodes, Request, Response, response};

pub(super) async fn list(nodes: &Nodes, mut request: Request) -> Result<Response> {
    let filters = request.query.filters();
    if !filters.get("name").is_empty() {
        let widened = with_pending_names(filters.clone());
        request.query.set_filters(&widened);
    }
    let answers = nodes.ask_all(&request).await?;
    let (mut volumes, mut requests, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    let mut names = BTreeSet::new();
    if filters.selects_unused() {
        // An engine lists a request or a shared copy as unused even if another engine uses the
        // volume. The names that any engine uses are therefore hidden.
        let used = Request::get("/volumes").filter("dangling", ["false"]);
        let used = nodes.ask_all(&used).await?.total();
        let used = used["Volumes"].items().iter();
        names.extend(used.map(|volume| volume["Name"].text().to_owned()));
    }
    for (engine, mut list) in answers.found {
        warnings.extend(list.field_mut("Warnings").take().into_items());
        for volume in Volume::all(list) {
            let name = volume.name().to_owned();
            if let Some(name) = name.strip_suffix(PENDING_SUFFIX) {
                // A filter with plain text can have matched only the suffix, so it is checked again
                // against the name without the suffix.
                let is_special = |letter| r".^$*+?()[]{}|\".contains(letter);
                let is_pattern = |text: &str| text.contains(is_special);
                if filters.allows("name", |text| is_pattern(text) || name.contains(text)) {
                    requests.push(present(volume.json, ""));
                }
            } else if names.insert(name) || !volume.is_shared() {
                volumes.push(present(volume.json, &engine.name));
            }
        }
    }
    for node in &answers.unreachable {
        for volume in node.volumes() {
            if filters.has_only(&["label", "name", "driver"])
                && filters.allows_labels(&volume.labels)
                && filters.allows_name(&volume.name)
                && filters.allows("driver", |driver| driver == "local")
                && names.insert(volume.name.clone())
            {
                volumes.push(present_lost(volume, node));
            }
        }
    }
    requests.retain(|request| names.insert(request["Name"].text().to_owned()));
    volumes.append(&mut requests);
    volumes.sort_by(|left, right| left["Name"].text().cmp(right["Name"].text()));
    let warnings = Some(warnings).filter(|warnings| !warnings.is_empty());
    let list = json!({"Volumes": volumes, "Warnings": warnings});
    Ok(response::ok(&list))
}

/// Changes the `name` filters so that `$` also matches before the suffix of a pending volume.
fn with_pending_names(mut filters: Filters) -> Filters {
    let end = format!(r"(?:\{PENDING_SUFFIX})?$");
    for pattern in filters.0.get_mut("name").into_iter().flatten() {
        *pattern = pattern.replace('$', &end);
    }
    filters
}

/// Gives the pending volumes in the report of `system df` their names.
pub(crate) fn present_usage(mut report: Value) -> Value {
    for list in ["/Volumes", "/VolumeUsage/Items"] {
        let volumes = report.pointer_mut(list).and_then(Value::as_array_mut);
        for volume in volumes.into_iter().flatten() {
            if volume["Name"].text().ends_with(PENDING_SUFFIX) {
                *volume = present(volume.take(), "");
            }
        }
    }
    report
}
