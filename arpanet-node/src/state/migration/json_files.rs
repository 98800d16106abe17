//! The [conversion](super::Conversion) of each JSON file.
//!
//! Signatures stay valid, because they cover a binary encoding without the names of fields.

use arpanet_util::state_format::FormatVersion;
use serde_json::{Value, json};

use super::{ranges, rename_fields};

const ROSTER_ENTRY_FIELDS: [(&str, &str); 3] = [
    ("identity", "public_key"),
    ("epoch", "logical_time"),
    ("forgotten", "removed"),
];

/// Converts the JSON of a [`Membership`](arpanet_core::admission::Membership) that version 0.1.0 has serialized.
///
/// A program with its own [`MembershipStore`](arpanet_core::admission::MembershipStore) calls this before it deserializes.
/// Returns any other value unchanged, also a converted one.
#[must_use]
pub fn migrate_membership(stored: Value) -> Value {
    let mut converted = stored.clone();
    match membership(&mut converted) {
        Some(()) => converted,
        None => stored,
    }
}

fn membership(membership: &mut Value) -> Option<()> {
    let node = membership.get("me")?.get("node")?.as_str()?.to_owned();
    let entries = membership.pointer_mut("/roster/entries")?.as_object_mut()?;
    for entry in entries.values_mut() {
        rename_fields(entry, &ROSTER_ENTRY_FIELDS);
    }
    let local_entry = entries.get(&node).cloned().unwrap_or_default();
    rename_fields(
        membership,
        &[
            ("me", "local_node"),
            ("identity", "public_key"),
            ("holdings", "ipam"),
            ("credential", "password_verifier"),
        ],
    );
    rename_fields(
        membership.get_mut("key")?,
        &[("covers", "removal_count"), ("password", "password_key_id")],
    );
    let ipam = membership.get_mut("ipam")?;
    rename_fields(ipam, &[("kept", "container_addrs")]);
    let deeds = ipam.get_mut("ranges")?;
    *deeds = json!({"owned": ranges::owned_addresses(deeds, &local_entry)?});
    Some(())
}

pub(super) fn node(file: &mut Value) -> Option<()> {
    membership(file.get_mut("membership")?)?;
    file["format_version"] = json!(FormatVersion::default());
    Some(())
}

pub(super) fn gossip(file: &mut Value) -> Option<()> {
    file.get("layout").filter(|layout| **layout == 1)?;
    rename_fields(
        file,
        &[("layout", "format_version"), ("identity", "public_key")],
    );
    let state = file.get_mut("state")?;
    rename_fields(state, &[("generation", "start_count")]);
    for signed in state.get_mut("roster")?.as_array_mut()? {
        rename_fields(signed, &[("by", "signer")]);
        rename_fields(signed.get_mut("entry")?, &ROSTER_ENTRY_FIELDS);
    }
    Some(())
}

pub(super) fn driver(file: &mut Value) -> Option<()> {
    if file.get("leases").is_some() {
        return None;
    }
    for lease in file.get_mut("addresses")?.as_object_mut()?.values_mut() {
        rename_fields(lease, &[("since", "requested_at")]);
    }
    rename_fields(file, &[("addresses", "leases")]);
    for network in file.get_mut("networks")?.as_object_mut()?.values_mut() {
        rename_fields(network, &[("aux", "reserved")]);
        // The engine and `docker-networks.json` have this setting, too.
        network.as_object_mut()?.remove("internal");
    }
    Some(())
}

pub(super) fn docker_networks(file: &mut Value) -> Option<()> {
    let revisions = file.as_object_mut().filter(|all| !all.is_empty())?;
    for revision in revisions.values_mut() {
        revision.get("epoch")?;
        rename_fields(revision, &[("epoch", "number"), ("shape", "spec")]);
        let spec = revision.get_mut("spec")?;
        rename_fields(spec, &[("aux", "aux_addresses")]);
        if spec["gateway"] == "" {
            spec["gateway"] = Value::Null;
        }
    }
    Some(())
}

pub(super) fn consul_process(file: &mut Value) -> Option<()> {
    file.get("began")?;
    rename_fields(file, &[("began", "start_time")]);
    Some(())
}

pub(super) fn weave_router(file: &mut Value) -> Option<()> {
    file.get("found_bridge")?;
    rename_fields(
        file,
        &[
            ("found_bridge", "bridge_existed"),
            ("container", "is_container"),
        ],
    );
    rename_fields(
        file.get_mut("process")?,
        &[
            ("id", "pid"),
            ("started", "start_time"),
            ("boot", "boot_id"),
        ],
    );
    Some(())
}
