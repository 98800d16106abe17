//! The records of discovery that carry an inventory.
//!
//! A node can publish only 4,096 records, and a change should publish little data. The items are
//! therefore spread over a few lists, each of which is one record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::application::StuckRemoval;
use arpanet_core::conventions::INVENTORY_PREFIX;
use arpanet_core::discovery::{Record, RecordKey};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::docker::ContainerIdBuf;
use crate::model::{
    AnyContainer, ContainerSummary, DesiredState, DesiredStates, EngineInfo, Inventory, LostData,
    UsedPath, Vanished, VolumeSummary, merge_states, stable_hash,
};

pub(super) const INDEX_KEY: &str = "endpoint/index";
const MAX_RECORD_BYTES: usize = 16 * 1024;
const BUCKETS: u64 = 16;
const EMPTY_LIST: &str = "[]";
/// The kinds of items that each deploy adds and removes.
const VOLATILE_KINDS: [&str; 3] = ["containers", "kept-networks", "tags"];

/// JSON texts by their keys.
pub(super) type Records = BTreeMap<String, String>;

/// The records of all nodes, as discovery has them.
pub(super) type Published = BTreeMap<(NodeAddr, RecordKey), Record>;

/// The parsed parts of a node's records. A deploy changes few of them at a time.
#[derive(Debug, Default)]
pub(super) struct Parsed {
    /// The lists of containers, by their keys.
    containers: BTreeMap<String, Vec<ContainerSummary>>,
    desired: Option<Arc<DesiredStates>>,
}

impl Parsed {
    /// Drops the parts whose records have changed.
    pub(super) fn forget_changes(&mut self, earlier: &Records, current: &Records) {
        (self.containers).retain(|key, _| earlier.get(key) == current.get(key));
        let has_changed = |kind: &&str| !lists(earlier, kind).eq(lists(current, kind));
        if ["desired", "releases"].iter().any(has_changed) {
            self.desired = None;
        }
    }
}

/// The records of some desired states. These are most of an inventory, and change less often than its containers.
#[derive(Debug, Default)]
pub(super) struct EncodedStates {
    states: Arc<DesiredStates>,
    records: Records,
}

impl EncodedStates {
    fn update(&mut self, states: &Arc<DesiredStates>) {
        if Arc::ptr_eq(&self.states, states) {
            return;
        }
        self.states = Arc::clone(states);
        self.records.clear();
        for (name, state) in &**states {
            let (service, releases) = state.split();
            add_lists(&mut self.records, "desired", [(name, service)]);
            let releases = releases.map(|part| (name, part));
            add_lists(&mut self.records, "releases", releases);
        }
    }
}

/// The record that names the other records of a node.
///
/// Discovery deletes all records of a node that stops, so a missing record does not prove that its
/// items were removed. Only the index shows that.
#[derive(Debug, Serialize, Deserialize)]
struct Index {
    info: EngineInfo,
    keys: BTreeSet<String>,
}

/// The steps in which a node publishes its changed records. Each begins when the previous one has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Lists,
    /// It names the lists. Those that it no longer names are ignored.
    Index,
    /// These come last, because the replacement of a removed item can be in a new list, which counts only after the index.
    ShorterLists,
}

impl Step {
    pub(super) const ALL: [Self; 3] = [Self::Lists, Self::Index, Self::ShorterLists];

    /// Returns `None` for a record that has not changed.
    pub(super) fn of(key: &str, earlier: Option<&String>, value: &str) -> Option<Self> {
        let earlier = earlier.map_or("", String::as_str);
        let length = |list| parse::<IgnoredAny>(list).len();
        (value != earlier).then(|| match key {
            INDEX_KEY => Self::Index,
            _ if value == EMPTY_LIST || length(value) < length(earlier) => Self::ShorterLists,
            _ => Self::Lists,
        })
    }
}

/// Returns no records before the engine has responded once.
///
/// The [`VOLATILE_KINDS`] keep their `earlier` lists even if these become empty, so that most changes leave the index as it is.
pub(super) fn encode(
    inventory: &Inventory,
    earlier: &Records,
    states: &mut EncodedStates,
) -> Records {
    let Some(info) = inventory.info.clone() else {
        return Records::new();
    };
    states.update(&inventory.desired);
    let mut records = states.records.clone();
    // As in version 0.1.6, containers without the label of a placement have their own lists.
    let containers = inventory.containers.iter();
    let (placed, others): (Vec<_>, _) = containers.partition(|(_, summary)| summary.is_placed());
    add_lists(&mut records, "containers", placed);
    add_lists(&mut records, "other-containers", others);
    add_lists(&mut records, "paths", &inventory.paths);
    add_lists(&mut records, "volumes", &inventory.volumes);
    let tags = inventory.tags.iter().map(|tag| (tag.0, tag));
    add_lists(&mut records, "tags", tags);
    let removals = inventory.removals.iter();
    let removals = removals.map(|removal| (&removal.key, removal));
    add_lists(&mut records, "removals", removals);
    let stops = inventory.stops.iter().map(|stop| (&stop.id, stop));
    add_lists(&mut records, "stops", stops);
    let volumes = inventory
        .volume_removals
        .iter()
        .map(|removal| (&removal.id, removal));
    add_lists(&mut records, "volume-removals", volumes);
    let failures = (inventory.failed_takeovers.iter()).map(|failure| (failure.0, failure));
    add_lists(&mut records, "failed-takeovers", failures);
    let transfers = inventory.transfers.iter();
    let transfers = transfers.map(|transfer| (&transfer.id, transfer));
    add_lists(&mut records, "transfers", transfers);
    add_lists(&mut records, "stuck-removals", &inventory.stuck_removals);
    add_lists(&mut records, "vanished", &inventory.vanished);
    add_lists(&mut records, "lost-data", &inventory.lost_data);
    let holders = (inventory.url_holders.iter()).map(|holder| (holder.0, holder));
    add_lists(&mut records, "url-holders", holders);
    let networks = inventory.kept_networks.iter().map(|name| (name, name));
    add_lists(&mut records, "kept-networks", networks);
    let settled = inventory.settled.iter().map(|id| (id, id));
    add_lists(&mut records, "settled", settled);
    for key in earlier.keys().filter(|key| is_volatile(key)) {
        records.entry(key.clone()).or_insert(EMPTY_LIST.to_owned());
    }
    let keys = records.keys().cloned().collect();
    let index = json!(Index { info, keys }).to_string();
    records.insert(INDEX_KEY.to_owned(), index);
    records
}

fn is_volatile(key: &str) -> bool {
    VOLATILE_KINDS.contains(&key.split('/').nth(1).unwrap_or_default())
}

fn add_lists(
    records: &mut Records,
    kind: &str,
    items: impl IntoIterator<Item = (impl AsRef<str>, impl Serialize)>,
) {
    for (name, item) in items {
        let item = serde_json::to_string(&item).expect("the keys of an inventory's maps are texts");
        let bucket = stable_hash(name.as_ref()) % BUCKETS;
        for part in 0_u32.. {
            let list = records.entry(format!("{INVENTORY_PREFIX}{kind}/{bucket}/{part}"));
            let list = list.or_default();
            if list.is_empty() || list.len() + item.len() < MAX_RECORD_BYTES {
                let separator = if list.pop().is_some() { ',' } else { '[' };
                list.push(separator);
                list.push_str(&item);
                list.push(']');
                break;
            }
        }
    }
}

/// Returns the records that a node's published index names, or `None` while the index is missing. A
/// record that has not arrived yet is taken from `stored`.
fn merge<'a>(stored: &'a Records, published: impl Fn(&str) -> Option<&'a str>) -> Option<Records> {
    let index: Index = serde_json::from_str(published(INDEX_KEY)?).ok()?;
    let keys = index.keys.into_iter().chain([INDEX_KEY.to_owned()]);
    let records = keys.filter_map(|key| {
        let value = published(&key).or_else(|| Some(stored.get(&key)?))?;
        Some((key, value.to_owned()))
    });
    Some(records.collect())
}

/// Selects the records of one node, and [merges](merge) them with the `stored` ones.
pub(super) fn of_node(node: NodeAddr, all: &Published, stored: &Records) -> Option<Records> {
    merge(stored, |key| {
        str::from_utf8(&all.get(&(node, key.to_owned()))?.value).ok()
    })
}

/// Returns the inventory that a node has published, without stored records.
pub(crate) fn published_by(node: NodeAddr, all: &Published) -> Inventory {
    decode(&of_node(node, all, &Records::new()).unwrap_or_default())
}

/// Builds an inventory from its records, and ignores invalid records.
pub(super) fn decode(records: &Records) -> Inventory {
    decode_with(records, &mut Parsed::default())
}

/// Same as [`decode`], but skips the parts that are `parsed` already, and adds the others.
pub(super) fn decode_with(records: &Records, parsed: &mut Parsed) -> Inventory {
    let index = records.get(INDEX_KEY);
    let index = index.and_then(|index| serde_json::from_str::<Index>(index).ok());
    for (key, list) in lists(records, "containers").chain(lists(records, "other-containers")) {
        if !parsed.containers.contains_key(key) {
            parsed.containers.insert(key.clone(), parse(list));
        }
    }
    let containers = parsed.containers.values().flatten().cloned();
    let paths = items::<UsedPath>(records, "paths");
    let volumes = items::<VolumeSummary>(records, "volumes");
    let stuck_removals = items::<StuckRemoval>(records, "stuck-removals");
    let vanished = items::<Vanished>(records, "vanished");
    let desired = parsed.desired.get_or_insert_with(|| {
        let parts = items::<DesiredState>(records, "desired").chain(items(records, "releases"));
        Arc::new(merge_states(&Vec::from_iter(parts)))
    });
    Inventory {
        info: index.map(|index| index.info),
        containers: by_key(containers, |container| &container.id),
        volumes: by_key(volumes, |volume| &volume.name),
        paths: by_key(paths, |used| &used.path),
        tags: items(records, "tags").collect(),
        removals: items(records, "removals").collect(),
        stops: items(records, "stops").collect(),
        volume_removals: items(records, "volume-removals").collect(),
        failed_takeovers: items::<(ContainerIdBuf, String)>(records, "failed-takeovers").collect(),
        stuck_removals: by_key(stuck_removals, |stuck| &stuck.object),
        transfers: items(records, "transfers").collect(),
        kept_networks: items(records, "kept-networks").collect(),
        vanished: by_key(vanished, |report| &report.id),
        lost_data: by_key(items::<LostData>(records, "lost-data"), |lost| &lost.id),
        url_holders: items(records, "url-holders").collect(),
        settled: items(records, "settled").collect(),
        desired: Arc::clone(desired),
    }
}

fn by_key<K: Ord + Clone, T>(items: impl Iterator<Item = T>, key: fn(&T) -> &K) -> BTreeMap<K, T> {
    items.map(|item| (key(&item).clone(), item)).collect()
}

fn items<T: DeserializeOwned>(records: &Records, kind: &str) -> impl Iterator<Item = T> {
    lists(records, kind).flat_map(|(_, list)| parse(list))
}

fn lists<'a>(records: &'a Records, kind: &str) -> impl Iterator<Item = (&'a String, &'a String)> {
    let prefix = format!("{INVENTORY_PREFIX}{kind}/");
    (records.range(prefix.clone()..)).take_while(move |(key, _)| key.starts_with(&prefix))
}

fn parse<T: DeserializeOwned>(list: &str) -> Vec<T> {
    serde_json::from_str(list).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::{ApiVersion, ApiVersions};
    use crate::model::ServiceId;

    fn encode(inventory: &Inventory, earlier: &Records) -> Records {
        super::encode(inventory, earlier, &mut EncodedStates::default())
    }

    fn inventory(volumes: usize) -> Inventory {
        let volume = |number| VolumeSummary {
            name: format!("volume-{number}"),
            is_shared: false,
            is_private: false,
            labels: json!({"com.docker.compose.project": "shop"}),
        };
        let (min, max) = (ApiVersion(1, 24), ApiVersion(1, 51));
        Inventory {
            info: Some(EngineInfo {
                version: "28.5.2".to_owned(),
                api: ApiVersions { min, max },
                architecture: "amd64".to_owned(),
                is_podman: false,
                socket: "/run/arpanet2/docker.sock".into(),
                restricted_sockets: BTreeMap::new(),
                joined: 1,
                is_stopped: false,
                probed_fault: None,
                disk_users: Vec::new(),
                standby_losses: 0,
                is_hidden: false,
                forwards_ports: true,
                serves_urls: true,
                makes_backups: true,
                replaces_containers: true,
                files: None,
                runtimes: BTreeSet::new(),
                default_runtime: String::new(),
                lacks_userland_proxy: false,
                binding_ip: None,
                has_unlimited_logs: false,
                reserved_ports: Default::default(),
                published_capability: Some(crate::model::Capability::LATEST),
            }),
            volumes: by_key((0..volumes).map(volume), |volume| &volume.name),
            ..Inventory::default()
        }
    }

    #[test]
    fn fits_many_volumes_into_few_records() {
        let records = encode(&inventory(5_000), &Records::new());
        assert!(records.len() < 50, "{}", records.len());
        assert!(records.values().all(|list| list.len() <= MAX_RECORD_BYTES));
        assert_eq!(decode(&records), inventory(5_000));
    }

    #[test]
    fn a_volatile_item_leaves_and_returns_without_a_change_of_the_index() {
        let mut keeping = inventory(0);
        keeping.kept_networks.insert("shop_default".to_owned());
        let with_item = encode(&keeping, &Records::new());
        let without_item = encode(&inventory(0), &with_item);
        assert_eq!(without_item[INDEX_KEY], with_item[INDEX_KEY]);
        assert_eq!(decode(&without_item), inventory(0));
        assert_eq!(encode(&keeping, &without_item), with_item);
    }

    #[test]
    fn a_list_loses_an_item_only_after_the_others_have_got_theirs() {
        let step = |earlier: &str, value| Step::of("list", Some(&earlier.to_owned()), value);
        assert_eq!(step("[1]", "[1]"), None);
        assert_eq!(step("[1]", "[1,2]"), Some(Step::Lists));
        assert_eq!(step("[100]", "[1]"), Some(Step::Lists));
        assert_eq!(step("[1,2]", "[1]"), Some(Step::ShorterLists));
        // After a failed write, the earlier value is unknown.
        assert_eq!(step("", "[1]"), Some(Step::Lists));
        assert_eq!(step("", "[]"), Some(Step::ShorterLists));
    }

    #[test]
    fn a_reading_that_reuses_lists_has_the_result_of_a_full_one() {
        let list = |containers: &[(&str, &str)]| {
            let summary = |(id, name): &(&str, &str)| json!({"id": id, "name": name, "image": "web", "created": 0, "is_running": true, "labels": {}});
            json!(Vec::from_iter(containers.iter().map(summary))).to_string()
        };
        let keys = ["containers/0/0", "containers/0/1", "kept-networks/0/0"];
        let [first, second, networks] = &keys.map(|key| format!("{INVENTORY_PREFIX}{key}"));
        let empty = [first, second, networks].map(|key| (key.clone(), String::new()));
        let (mut stored, mut parsed) = (encode(&inventory(1), &empty.into()), Parsed::default());
        decode_with(&stored, &mut parsed);
        for (key, text, count) in [
            (first, list(&[("1", "web"), ("2", "db")]), 2),
            (second, list(&[("2", "moved")]), 2),
            (first, list(&[("1", "renamed")]), 2),
            (networks, json!(["shop_default"]).to_string(), 2),
            (second, "invalid".to_owned(), 1),
        ] {
            let earlier = stored.clone();
            stored.insert(key.clone(), text);
            parsed.forget_changes(&earlier, &stored);
            let inventory = decode_with(&stored, &mut parsed);
            assert_eq!(inventory, decode(&stored));
            assert_eq!(inventory.containers.len(), count);
        }
    }

    #[test]
    fn desired_states_are_parsed_again_only_after_their_change() {
        let (mut own, mut records) = (inventory(0), Records::new());
        let (mut encoded, mut parsed) = (EncodedStates::default(), Parsed::default());
        let mut transmit = |own: &Inventory| {
            let current = super::encode(own, &records, &mut encoded);
            parsed.forget_changes(&records, &current);
            records = current;
            let received = decode_with(&records, &mut parsed);
            assert_eq!(received, *own);
            received.desired
        };
        for name in ["shop/web", "shop/db"] {
            let state = DesiredState::new(&ServiceId::from_name(name));
            Arc::make_mut(&mut own.desired).insert(name.to_owned(), state);
            let first = transmit(&own);
            own.kept_networks.insert(name.to_owned());
            assert!(Arc::ptr_eq(&first, &transmit(&own)));
        }
    }

    #[test]
    fn keeps_the_volumes_of_a_node_whose_records_disappear() {
        let stored = encode(&inventory(3), &Records::new());
        let mut published = stored.clone();
        while let Some((key, _)) = published.pop_last() {
            let merged = merge(&stored, |key| Some(published.get(key)?));
            let merged = merged.unwrap_or_else(|| stored.clone());
            assert_eq!(decode(&merged), inventory(3), "without {key}");
        }
        let published = encode(&inventory(0), &stored);
        let merged = merge(&stored, |key| Some(published.get(key)?)).unwrap();
        assert_eq!(decode(&merged), inventory(0));
    }
}
