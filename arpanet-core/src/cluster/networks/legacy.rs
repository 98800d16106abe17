//! Translates between the table and the records of the second release, so that both releases work in one cluster.
//!
//! That release has two kinds of records: `network/NAME` for labels and commands, and `docker-network/CIDR` for engines. Each has a
//! number, and the record with the highest one replaces all others of its key. The numbers are the logical times of the table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::table::{NetworkEntry, NetworkTable, Origin};
use crate::cluster::records::{DOCKER_NETWORK_PREFIX, NETWORK_PREFIX, record};
use crate::network::NetworkSettings;
use crate::{AppNet, ServiceName};

#[derive(Deserialize)]
pub(crate) struct NameRecord {
    logical_time: u64,
    removed: bool,
    net: AppNet,
}

#[derive(Deserialize)]
pub(crate) struct DockerRecord {
    number: u64,
    /// `None` if the network was removed.
    spec: Option<DockerSpec>,
    /// The name of a removed network that the publisher's engine keeps for its containers.
    pub(super) retained_as: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct DockerSpec {
    name: String,
    #[serde(flatten)]
    settings: NetworkSettings,
}

/// The field that marks a translation. Nodes with a table ignore such records, and the second release omits the field.
const TRANSLATED_FIELD: &str = "translated";

/// Returns the keys of the records that describe these names and subnets.
pub(crate) fn legacy_keys<'a>(
    names: impl IntoIterator<Item = &'a String>,
    nets: impl IntoIterator<Item = AppNet>,
) -> Vec<String> {
    let names = names
        .into_iter()
        .filter(|name| service_name(name).is_some());
    let names = names.map(|name| format!("{NETWORK_PREFIX}{name}"));
    let nets = nets.into_iter();
    let nets = nets.map(|net| format!("{DOCKER_NETWORK_PREFIX}{net}"));
    names.chain(nets).collect()
}

/// Returns the name if it is a DNS label in lower case.
pub(super) fn service_name(name: &str) -> Option<ServiceName> {
    let parsed: ServiceName = name.parse().ok()?;
    (parsed.as_str() == name).then_some(parsed)
}

fn parse(key: &str, value: &[u8]) -> Option<NetworkEntry> {
    if record::decode::<BTreeMap<String, Value>>(value)?.contains_key(TRANSLATED_FIELD) {
        return None;
    }
    if let Some(name) = key.strip_prefix(NETWORK_PREFIX) {
        let record: NameRecord = record::decode(value)?;
        return Some(NetworkEntry {
            name: service_name(name)?.to_string(),
            net: record.net,
            created: record.logical_time,
            removed: record.removed.then_some(record.logical_time),
            origin: Origin::NameRecord,
            settings: NetworkSettings::permanent(),
        });
    }
    let record: DockerRecord = record::decode(value)?;
    let removed = record.spec.is_none().then_some(record.number);
    let spec = record.spec.map(|spec| (spec.name, spec.settings));
    let (name, settings) = spec.unwrap_or_default();
    Some(NetworkEntry {
        name,
        net: key.strip_prefix(DOCKER_NETWORK_PREFIX)?.parse().ok()?,
        created: record.number,
        removed,
        origin: Origin::DockerRecord,
        settings,
    })
}

impl NetworkTable {
    /// Returns the entries that a record of this kind describes, if it has the name or the subnet of `entry`.
    fn sharing_record(&self, kind: Origin, entry: &NetworkEntry) -> Vec<&NetworkEntry> {
        let mut entries: Vec<&NetworkEntry> = match kind {
            Origin::Table => Vec::new(),
            Origin::DockerRecord => self.at(entry.net).collect(),
            Origin::NameRecord => self.named(&entry.name).collect(),
        };
        // As in the second release, the command that has created a network determines the kind of its record.
        entries.retain(|other| other.settings.permanent == (kind == Origin::NameRecord));
        entries
    }

    /// Adds a record of the second release. Ignores malformed ones, and those that repeat a known change.
    pub(super) fn merge_legacy_record(&mut self, key: &str, value: &[u8]) {
        let Some(entry) = parse(key, value) else {
            return;
        };
        let known = self.sharing_record(entry.origin, &entry);
        let is_same = |other: &&NetworkEntry| {
            other.created == entry.created || other.removed == Some(entry.created)
        };
        if !known.iter().any(is_same) {
            self.merge(entry);
        }
    }

    /// Removes the entries around `entry` that a later record of the second release has replaced.
    pub(super) fn remove_replaced(&mut self, entry: &NetworkEntry) {
        for kind in [Origin::DockerRecord, Origin::NameRecord] {
            let entries = self.sharing_record(kind, entry);
            let imported = entries.iter().filter(|other| other.origin == kind);
            let Some(time) = imported.map(|other| other.created).max() else {
                continue;
            };
            let replaced = entries.iter().filter(|other| other.created < time);
            for id in replaced.map(|other| other.id()).collect::<Vec<_>>() {
                self.remove(id, time);
            }
        }
    }

    /// Returns the value of a record for the second release, and whether it describes a removal.
    pub(crate) fn legacy_record(&self, key: &str) -> Option<(String, bool)> {
        let (kind, latest) = match key.strip_prefix(NETWORK_PREFIX) {
            Some(name) => (Origin::NameRecord, self.named(name).next()?),
            None => {
                let net = key.strip_prefix(DOCKER_NETWORK_PREFIX)?.parse().ok()?;
                (Origin::DockerRecord, self.at(net).next()?)
            }
        };
        let entries = self.sharing_record(kind, latest);
        let latest = entries.iter().max_by_key(|entry| entry.changed())?;
        let current = entries.iter().filter(|entry| match kind {
            Origin::NameRecord => {
                self.find(&entry.name)
                    .is_some_and(|found| found.net == entry.net)
                    && entry.is_live()
            }
            _ => self.for_engines(&entry.name) == Some(**entry),
        });
        let current = current.min_by_key(|entry| entry.created);
        let mut value = match kind {
            Origin::NameRecord => json!({
                "logical_time": latest.changed(),
                "removed": current.is_none(),
                "net": current.unwrap_or(latest).net,
            }),
            _ => json!({
                "number": latest.changed(),
                "spec": current.map(|entry| DockerSpec { name: entry.name.clone(), settings: entry.settings.clone() }),
            }),
        };
        value[TRANSLATED_FIELD] = true.into();
        Some((value.to_string(), current.is_none()))
    }
}

#[cfg(test)]
mod tests {
    use itertools::{Itertools, izip};

    use super::*;

    const SHOP: &str = "docker-network/10.1.0.0/16";

    fn table_of<'a>(records: impl IntoIterator<Item = &'a (&'a str, &'a str)>) -> NetworkTable {
        let mut table = NetworkTable::default();
        for (key, value) in records {
            table.merge_legacy_record(key, value.as_bytes());
        }
        table
    }

    fn current(table: &NetworkTable) -> Vec<String> {
        let entries = table.live_nets().flat_map(|net| table.current_at(net));
        let describe = |entry: &NetworkEntry| format!("{} {}", entry.name, entry.net);
        entries.map(describe).sorted().collect()
    }

    #[test]
    fn the_highest_number_wins_in_any_order() {
        let records = [
            (SHOP, r#"{"number":1,"spec":{"name":"old","gateway":null}}"#),
            (SHOP, r#"{"number":2,"spec":null,"retained_as":"old"}"#),
            (
                SHOP,
                r#"{"number":3,"spec":{"name":"shop","gateway":"10.1.0.1","internal":true}}"#,
            ),
            (
                "network/db",
                r#"{"logical_time":1,"removed":false,"net":"10.2.0.0/16"}"#,
            ),
            (
                "network/db",
                r#"{"logical_time":2,"removed":true,"net":"10.2.0.0/16"}"#,
            ),
        ];
        for order in records.iter().permutations(records.len()) {
            let table = table_of(order);
            assert_eq!(current(&table), ["shop 10.1.0.0/16"]);
            assert!(table.winner("shop").unwrap().settings.internal);
        }
    }

    #[test]
    fn both_kinds_of_names_keep_their_meaning() {
        let table = table_of(&[
            (SHOP, r#"{"number":1,"spec":{"name":"shop"}}"#),
            (
                "network/shop",
                r#"{"logical_time":1,"removed":false,"net":"10.2.0.0/16"}"#,
            ),
            (
                "network/alias",
                r#"{"logical_time":2,"removed":false,"net":"10.1.0.0/16"}"#,
            ),
        ]);
        let net = |entry: Option<&NetworkEntry>| entry.map(|entry| entry.net.to_string());
        assert_eq!(net(table.for_engines("shop")).unwrap(), "10.1.0.0/16");
        assert_eq!(net(table.find("shop")).unwrap(), "10.2.0.0/16");
        assert_eq!(net(table.find("alias")).unwrap(), "10.1.0.0/16");
        assert_eq!(table.for_engines("alias"), None);
    }

    #[test]
    fn a_repeated_translation_changes_nothing_and_the_next_number_removes() {
        let created = NetworkTable::default().next_time("0.2".parse().unwrap());
        let removals = [
            json!({"number": created + 1, "spec": null}),
            json!({"logical_time": created + 1, "removed": true, "net": "10.1.0.0/16"}),
        ];
        let settings = [NetworkSettings::default(), NetworkSettings::permanent()];
        let keys = [(SHOP, "network/shop"), ("network/shop", SHOP)];
        for ((key, other_key), settings, removal) in izip!(keys, settings, removals) {
            let mut table = NetworkTable::default();
            table.merge(NetworkEntry {
                name: "shop".to_owned(),
                net: "10.1.0.0/16".parse().unwrap(),
                created,
                removed: None,
                origin: Origin::Table,
                settings,
            });
            table.take_changes();
            assert_eq!(table.legacy_record(other_key), None);
            let (value, is_removal) = table.legacy_record(key).unwrap();
            assert!(!is_removal);
            table.merge_legacy_record(key, value.replace(TRANSLATED_FIELD, "other").as_bytes());
            assert!(table.take_changes().records.is_empty());
            table.merge_legacy_record(key, removal.to_string().as_bytes());
            assert_eq!(table.winner("shop"), None);
            assert!(table.legacy_record(key).unwrap().1);
        }
    }
}
