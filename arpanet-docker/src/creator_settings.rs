//! Separates the settings that a container's creator passed from those of its image. Without I/O.

use std::collections::BTreeMap;

use arpanet_core::label::{self, WEAVE_CIDR};
use bollard::models::ContainerInspectResponse;

use crate::image::ImageDefaults;
use crate::spec::SPEC_LABEL;

/// Labels and variables that request addresses and services, without those of the image.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CreatorSettings {
    /// All labels of the container, except `arpanet.` labels that can come from the image.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) weave_cidr: Option<String>,
    /// One sentence for each kind of ignored settings, with the reason.
    pub(crate) problems: Vec<String>,
}

/// Whether a container has settings that can come from its image.
pub(crate) fn needs_image_defaults(container: &ContainerInspectResponse) -> bool {
    let Some(config) = &container.config else {
        return false;
    };
    let mut labels = config.labels.iter().flatten();
    labels.any(|(name, _)| label::is_for_runtime(name))
        || env_value(config.env.as_deref().unwrap_or_default(), WEAVE_CIDR).is_some()
}

/// Selects a container's settings that do not come from its image. If the image is unknown, all settings of arpanet2 are
/// ignored.
pub(crate) fn from_container(
    container: &ContainerInspectResponse,
    image: Option<&ImageDefaults>,
) -> CreatorSettings {
    let config = container.config.clone().unwrap_or_default();
    let mut labels: BTreeMap<String, String> =
        config.labels.unwrap_or_default().into_iter().collect();
    let is_inherited = |name: &str, value: &str| {
        label::is_for_runtime(name) && image.is_none_or(|image| image.sets_label(name, value))
    };
    let inherited = labels.extract_if(.., |name, value| is_inherited(name, value));
    let mut ignored: Vec<String> = inherited.map(|(name, _)| name).collect();
    // Labels that only arpanet2 writes are not reported: an image that was committed from a container has them.
    ignored.retain(|name| image.is_none() || label::is_parsed(name));
    ignored.retain(|name| name != label::FORMER_ADDRESSES);

    // A PaaS passes the variables of its customers to `apply` and to `run`, so none of them may grant an address.
    let is_set = |name: &&str| labels.get(*name).is_some_and(|value| !value.is_empty());
    let is_from_spec = [label::REVISION, SPEC_LABEL].iter().any(is_set);
    let mut weave_cidr = env_value(&config.env.unwrap_or_default(), WEAVE_CIDR)
        .filter(|_| !is_from_spec)
        .map(str::to_owned);
    if let Some(value) = &weave_cidr
        && image.is_none_or(|image| image.sets_weave_cidr(value))
    {
        weave_cidr = None;
        ignored.push(WEAVE_CIDR.to_owned());
    }
    // The image of a customer must not cause a problem in the status of the cluster.
    if image.is_some() && is_set(&label::REVISION) {
        ignored.clear();
    }
    let mut problems = Vec::new();
    if !ignored.is_empty() {
        let names = ignored.join(", ");
        problems.push(match image {
            Some(_) => format!(
                "{names} of its image has no effect (set it when you start the container; to use the same value, add a space after it)"
            ),
            None => format!(
                "{names} has no effect: it can come from the image, which was removed or cannot be inspected (recreate the container; with the containerd image store, Docker 28.1 or later is needed)"
            ),
        });
    }
    // Docker's classic builder passes the arguments of a Dockerfile (`ARG`) as variables. Its containers name their image by
    // its id.
    let is_build = config
        .image
        .is_some_and(|name| name.starts_with("sha256:") && container.image.as_ref() == Some(&name));
    if is_build && weave_cidr.take().is_some() {
        problems.push(format!(
            "{WEAVE_CIDR} has no effect if the container names its image by the id, as builds do (use the label {})",
            label::IP
        ));
    }
    CreatorSettings {
        labels,
        weave_cidr,
        problems,
    }
}

/// Returns the value of an environment variable.
pub(crate) fn env_value<'a>(env: &'a [String], name: &str) -> Option<&'a str> {
    env.iter()
        .filter_map(|entry| entry.split_once('='))
        .find_map(|(key, value)| (key == name).then_some(value))
}
