//! Translates the image ids in the responses and filters of container calls. Clients then see the
//! same id for a container's image as for the image's name.

use futures_util::future::join_all;
use serde_json::Value;

use crate::docker::{Container, Json};
use crate::images::origin::{Identity, identify_on};
use crate::images::{ImageCatalog, ImageCopy, resolve};
use crate::transport::{Engine, Filters, Query};

const DESCRIPTOR: &str = "ImageManifestDescriptor";

/// Translates the inspection of a container.
pub(crate) async fn translate_inspected(engine: &Engine, inspected: &mut Value) {
    let image = name_and_id(&inspected["Config"]["Image"], &inspected["Image"]);
    if let Some(identity) = identify_on(engine, vec![image]).await.pop() {
        if inspected["Config"]["Image"] == inspected["Image"] {
            *inspected.field_mut("Config").field_mut("Image") = identity.id.clone().into();
        }
        translate(inspected, "Image", &identity);
    }
}

/// Translates the containers that each engine has listed.
pub(crate) async fn translate_lists(lists: &mut [(Engine, Vec<Container>)]) {
    let lists = lists.iter_mut();
    let translations = lists.map(|(engine, list)| translate_list(engine, list));
    join_all(Vec::from_iter(translations)).await;
}

async fn translate_list(engine: &Engine, list: &mut [Container]) {
    let image_of = |container: &Value| name_and_id(&container["Image"], &container["ImageID"]);
    let mut images = Vec::from_iter(list.iter().map(|listed| image_of(&listed.json)));
    images.sort();
    images.dedup();
    let identities = identify_on(engine, images.clone()).await;
    for Container { json: container } in list {
        let position = images.binary_search(&image_of(container)).ok();
        if let Some(identity) = position.and_then(|index| identities.get(index)) {
            // If a tag has moved to another image, an engine lists the container's image id in
            // place of the tag.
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
pub(crate) async fn translate_ancestors(catalog: &ImageCatalog, query: &mut Query) {
    let mut filters = query.filters();
    let Filters(by_name) = &mut filters;
    let Some(names) = by_name.get_mut("ancestor") else {
        return;
    };
    for name in std::mem::take(names) {
        let Ok(Some(named)) = resolve(catalog, &name).await else {
            names.push(name);
            continue;
        };
        // Other nodes can have the image without this name, so it is also looked up by id.
        let unnamed = resolve(catalog, &named.latest.id).await.ok().flatten();
        let images = unnamed.into_iter().chain([named]);
        for ImageCopy { local, .. } in images.flat_map(|image| image.copies) {
            names.push(local.local_id);
            names.extend(local.other_local_ids);
        }
    }
    if query.has_valid_filters() {
        query.set_filters(&filters);
    }
}
