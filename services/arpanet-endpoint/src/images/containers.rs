//! Translates the image ids in the results and filters of containers, so that they equal those of the images' names.

use futures_util::future::join_all;
use serde_json::Value;

use super::lookup::resolve;
use super::origin::{Identity, identify_on};
use crate::context::Context;
use crate::engine::Engine;
use crate::json::Json;
use crate::query::Query;

const DESCRIPTOR: &str = "ImageManifestDescriptor";

/// Translates the inspection of a container.
pub(crate) async fn translate_container(engine: &Engine, inspected: &mut Value) {
    let image = name_and_id(&inspected["Config"]["Image"], &inspected["Image"]);
    if let Some(identity) = identify_on(engine, vec![image]).await.pop() {
        if inspected["Config"]["Image"] == inspected["Image"] {
            *inspected.field_mut("Config").field_mut("Image") = identity.id.clone().into();
        }
        translate(inspected, "Image", &identity);
    }
}

/// Translates the containers that each engine has listed.
pub(crate) async fn translate_lists(lists: &mut [(Engine, Value)]) {
    let translations = lists.iter_mut().map(|it| translate_list(&it.0, &mut it.1));
    join_all(Vec::from_iter(translations)).await;
}

async fn translate_list(engine: &Engine, list: &mut Value) {
    let image_of = |container: &Value| name_and_id(&container["Image"], &container["ImageID"]);
    let mut images = Vec::from_iter(list.items().iter().map(image_of));
    images.sort();
    images.dedup();
    let identities = identify_on(engine, images.clone()).await;
    for container in list.as_array_mut().into_iter().flatten() {
        let position = images.binary_search(&image_of(container)).ok();
        if let Some(identity) = position.and_then(|it| identities.get(it)) {
            // An engine lists the id in place of a tag that has moved.
            if container["Image"] == container["ImageID"] {
                *container.field_mut("Image") = identity.id.clone().into();
            }
            translate(container, "ImageID", identity);
        }
    }
}

fn name_and_id(name: &Value, id: &Value) -> (String, String) {
    (name.text().to_owned(), id.text().to_owned())
}

fn translate(container: &mut Value, id_field: &str, identity: &Identity) {
    let is_copy = container[id_field] != *identity.id;
    *container.field_mut(id_field) = identity.id.clone().into();
    let own = &container[DESCRIPTOR];
    let Some(origin) = (identity.origin.as_ref()).filter(|_| is_copy && own.is_object()) else {
        return;
    };
    match origin.descriptor_for(own, own["platform"]["architecture"].text()) {
        Some(mut descriptor) => {
            let fields = descriptor.object_mut();
            fields.entry("platform").or_insert(own["platform"].clone());
            container[DESCRIPTOR] = descriptor;
        }
        None => container.object_mut().retain(|name, _| name != DESCRIPTOR),
    }
}

/// Replaces each image in the filter `ancestor` by its ids on all engines. An engine skips the ids that it does not have.
pub(crate) async fn translate_filter(context: &Context, query: &mut Query) {
    let mut filters = query.filters();
    let Some(names) = filters.0.get_mut("ancestor") else {
        return;
    };
    for name in std::mem::take(names) {
        let Ok(Some(named)) = resolve(context, &name).await else {
            names.push(name);
            continue;
        };
        // Other nodes can have the image without this name.
        let unnamed = resolve(context, &named.latest.id).await.ok().flatten();
        for (_, local) in unnamed.into_iter().chain([named]).flat_map(|it| it.copies) {
            names.push(local.local_id);
            names.extend(local.other_local_ids);
        }
    }
    if query.has_valid_filters() {
        query.set_filters(&filters);
    }
}
