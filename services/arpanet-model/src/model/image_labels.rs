//! Keeps the labels of an image from affecting its containers. An engine merges both, and does not show where a label has come from.
//!
//! An image could otherwise hide a container from its service, add it to another project, give up its data, or make it fail over.

use arpanet_core::label;

use super::{DEFAULT_MODE, Workload, job, policy};
use crate::docker::{Labels, Settings, labels};

/// Gives each label that the container would inherit, and that the endpoint [reads](labels::READ), its default or an empty value.
///
/// `image` is `None` if the engine does not report the labels of the image, which can then have any.
/// The labels of health checks stay, because runtimes ignore inherited ones.
pub fn override_inherited(settings: &mut Settings, image: Option<Labels<'_>>) {
    let serves_own_host = Workload::of(settings.labels()).serves_own_host();
    let with_ports = image.into_iter().flat_map(|image| {
        (image
            .by_port(label::URL)
            .chain(image.by_port(label::PROTOCOL)))
        .map(|(name, _)| name)
    });
    let of_jobs = image.into_iter().flat_map(job::label_names);
    for name in labels::READ
        .iter()
        .copied()
        .chain(with_ports)
        .chain(of_jobs)
    {
        if image.is_none_or(|image| image.has(name)) && settings.labels().setting(name).is_empty() {
            settings.set_label(name, default_of(name, serves_own_host));
        }
    }
}

/// Returns the value with which a label has the same effect as its absence.
pub(crate) fn default_of(name: &str, serves_own_host: bool) -> &'static str {
    match name {
        label::DISPOSABLE | label::SHAREABLE => "false",
        label::MODE => DEFAULT_MODE,
        label::SOCKET if serves_own_host => policy::ENGINE_SOCKET,
        label::SOCKET => policy::CLUSTER_SOCKET,
        label::UNHEALTHY => policy::IGNORE_HEALTH,
        _ => "",
    }
}

/// Appends a space to each label that a runtime would ignore, because the image has the same value.
///
/// The settings must come from a spec. Clients of Docker's API copy the labels of images into their requests, which must grant nothing.
pub fn distinguish_own(settings: &mut Settings, image: Labels<'_>) {
    for (name, value) in settings.labels().to_map() {
        if label::is_parsed(&name) && !value.is_empty() && image.get(&name) == value {
            settings.set_label(&name, format!("{value} "));
        }
    }
}
