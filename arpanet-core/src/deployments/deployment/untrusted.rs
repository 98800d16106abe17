//! What a service with the code of a customer may have, and what it gets by default.

use super::ServiceSpec;
use crate::runtime::{ContainerSpec, NetRequest, capability_name};
use crate::{Error, ErrorKind, Result, label};

/// The capabilities with which images prepare their files, change to another user, and listen on port 80.
///
/// The filter of connections is in the container's own network namespace. `NET_ADMIN` could remove it, and `NET_RAW` could bypass it.
const CAPABILITIES: [&str; 7] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "KILL",
    "NET_BIND_SERVICE",
    "SETGID",
    "SETUID",
];
/// The labels of arpanet2 that grant nothing, by the starts of their names. A label of a later version is refused until it is listed here.
const HARMLESS_LABELS: [&str; 11] = [
    ServiceSpec::WITHHELD_LABEL,
    label::CHECK,
    label::DISPOSABLE,
    label::FAILOVER,
    label::GROUP,
    label::JOB_PREFIX,
    label::LEADER,
    label::NODE,
    label::SHAREABLE,
    label::UNHEALTHY,
    label::UPDATE,
];
const MEMORY_BYTES: u64 = 512 << 20;
const MAX_PROCESSES: u32 = 512;
const MAX_OPEN_FILES: u32 = 16_384;

impl ServiceSpec {
    /// Returns the container of each replica, with the defaults of an [untrusted](field@Self::untrusted) service.
    #[must_use]
    pub fn effective_container(&self) -> ContainerSpec {
        let mut container = self.container.clone();
        if self.untrusted {
            let dropped = Vec::from_iter(container.cap_drop.iter().map(|own| capability_name(own)));
            let is_dropped = |name: &&str| dropped.iter().any(|own| own == name || own == "ALL");
            let kept = CAPABILITIES.into_iter().filter(|name| !is_dropped(name));
            container.cap_add.extend(kept.map(str::to_owned));
            container.cap_drop = vec!["ALL".to_owned()];
            container.no_new_privileges = Some(true);
            container.init.get_or_insert(true);
            container.memory_bytes.get_or_insert(MEMORY_BYTES);
            container.swap_bytes.get_or_insert(0);
            container.max_processes.get_or_insert(MAX_PROCESSES);
            container.max_open_files.get_or_insert(MAX_OPEN_FILES);
        }
        container
    }

    pub(super) fn validate_untrusted(&self) -> Result<()> {
        let Some((field, hint)) = self.untrusted.then(|| privilege(&self.container)).flatten()
        else {
            return Ok(());
        };
        let field = Error::sanitize(&field);
        let message = format!(
            "{} is untrusted, so its container cannot have {field}",
            self.name
        );
        Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint))
    }
}

/// Returns the first setting that leads out of a container or its project, and a hint.
fn privilege(container: &ContainerSpec) -> Option<(String, String)> {
    let is_privilege = |name: &&String| {
        name.starts_with("arpanet") && !HARMLESS_LABELS.iter().any(|own| name.starts_with(own))
    };
    let is_unsafe = |name: &&String| !CAPABILITIES.contains(&&*capability_name(name));
    let is_address = |net: &&NetRequest| !matches!(net, NetRequest::Named(_));
    let by_router = "set urls, or open_to for a router of your own";
    let (field, hint) = if let Some(mount) = container.mounts.iter().find(|own| !own.is_volume()) {
        let field = format!("the path {} of a host in mounts", mount.source());
        (field, "use a volume, or the field files")
    } else if let Some(net) = container.nets.iter().find(is_address) {
        (format!("{net} in nets"), "list networks by their names")
    } else if let Some(name) = container.labels.keys().find(is_privilege) {
        (format!("{name} in labels"), "remove it")
    } else if let Some(name) = container.cap_add.iter().find(is_unsafe) {
        let hint = format!("it can have {}", CAPABILITIES.join(", "));
        return Some((format!("{name} in cap_add"), hint));
    } else {
        let fields = [
            (!container.ports.is_empty(), "ports", by_router),
            (!container.ingress.is_empty(), "ingress", by_router),
            (
                container.service.is_some(),
                "the field service",
                "use aliases, which exist only in its own networks",
            ),
            (container.plugin.is_some(), "the field plugin", "remove it"),
            (
                container.no_new_privileges == Some(false),
                "false as no_new_privileges",
                "remove it",
            ),
        ];
        let (_, field, hint) = fields.into_iter().find(|(is_set, ..)| *is_set)?;
        (field.to_owned(), hint)
    };
    Some((field, hint.to_owned()))
}
