//! The view of the cluster that `GossipDiscovery` offers: instances, members and records that can be watched.
//!
//! [`DiscoveryView`] applies the engine's events. Instances are stored as records with the prefix `i/`, records of
//! callers with `r/`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use arpanet_core::discovery::{Health, Instance, Member, Record, RecordKey};
use arpanet_core::watch::WatchHub;
use arpanet_core::{
    AppNet, Error, ErrorKind, ExactName, HostName, InstanceId, NodeAddr, Result, ServiceName, Tag,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::engine::GossipEvent;
use crate::wire::encode;

const INSTANCE_PREFIX: &str = "i/";
const RECORD_PREFIX: &str = "r/";
/// The limit of [`Discovery::publish`](arpanet_core::Discovery::publish).
const MAX_RECORD_KEY_BYTES: usize = 128;

/// The value of an instance's record. The id is in the record's key, the node is its owner.
#[derive(Serialize, Deserialize)]
struct EncodedInstance {
    service: ServiceName,
    ip: Ipv4Addr,
    port: u16,
    net: Option<AppNet>,
    tags: Vec<Tag>,
    /// Releases without [`Instance::exact_aliases`] replace the underscores when they decode the names.
    aliases: Vec<ExactName>,
    health: Health,
}

pub(crate) fn instance_key(id: &InstanceId) -> String {
    format!("{INSTANCE_PREFIX}{id}")
}

/// Validates the key of a caller's record and adds the prefix.
pub(crate) fn record_key(key: &str) -> Result<String> {
    let is_valid =
        (1..=MAX_RECORD_KEY_BYTES).contains(&key.len()) && key.split('/').all(is_valid_segment);
    if is_valid {
        return Ok(format!("{RECORD_PREFIX}{key}"));
    }
    Err(Error::new(
        ErrorKind::InvalidInput,
        format!("{key:?} is not a valid record key"),
    )
    .with_hint("a key consists of names and addresses, separated by /, with at most 128 bytes"))
}

/// Whether this is a DNS name, a container name or an address.
fn is_valid_segment(part: &str) -> bool {
    !part.is_empty()
        && part
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
}

/// Appends whether the aliases have their exact spelling. If that flag is missing or false, a hyphen can stand for an underscore.
pub(crate) fn encode_instance(instance: &Instance) -> Bytes {
    let has_exact_aliases = !instance.exact_aliases.is_empty();
    let aliases = instance.spelled_aliases();
    let encoded = EncodedInstance {
        service: instance.service.clone(),
        ip: instance.ip,
        port: instance.port,
        net: instance.net,
        tags: instance.tags.iter().cloned().collect(),
        aliases: aliases.filter_map(|alias| alias.parse().ok()).collect(),
        health: instance.health,
    };
    encode(&(encoded, has_exact_aliases)).into()
}

/// Ignores fields that newer releases have appended. Returns `None` for malformed values.
fn decode_instance(node: NodeAddr, id: &InstanceId, record: &Record) -> Option<Instance> {
    let (encoded, appended) = postcard::take_from_bytes::<EncodedInstance>(&record.value).ok()?;
    let has_exact_aliases = postcard::from_bytes(appended).unwrap_or(false);
    let health = if record.suspended {
        Health::Suspended
    } else {
        encoded.health
    };
    let instance = Instance::new(id.clone(), encoded.service, encoded.ip, encoded.port, node);
    let instance = match has_exact_aliases {
        true => instance.with_exact_aliases(encoded.aliases),
        false => instance.aliases(encoded.aliases.iter().map(HostName::from).collect()),
    };
    Some(
        instance
            .in_net(encoded.net)
            .tagged(encoded.tags)
            .health(health),
    )
}

/// The cluster as this node sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiscoveryView {
    pub(crate) instances: WatchHub<InstanceId, Instance>,
    pub(crate) members: WatchHub<NodeAddr, Member>,
    pub(crate) records: WatchHub<(NodeAddr, RecordKey), Record>,
}

/// Instances by id and by node, and the nodes that the local node does not reach.
#[derive(Debug, Default)]
pub(crate) struct InstanceIndex {
    /// The instances of a node that is down are suspended.
    by_id: BTreeMap<InstanceId, BTreeMap<NodeAddr, Instance>>,
    by_node: BTreeMap<NodeAddr, BTreeSet<InstanceId>>,
    unreachable_nodes: BTreeSet<NodeAddr>,
}

impl InstanceIndex {
    /// Returns the instance to show. If several nodes have published the same id, a reachable node takes precedence,
    /// then the lowest address. All nodes choose alike.
    fn visible_instance(&self, id: &InstanceId) -> Option<Instance> {
        let published = self.by_id.get(id)?;
        let reachable = published.values().find(|instance| {
            instance.health != Health::Suspended && !self.unreachable_nodes.contains(&instance.node)
        });
        let suspended = || Some(published.values().next()?.clone().health(Health::Suspended));
        reachable.cloned().or_else(suspended)
    }

    fn update(&mut self, node: NodeAddr, id: &InstanceId, published: Option<Instance>) {
        match published {
            Some(published) => {
                self.by_id
                    .entry(id.clone())
                    .or_default()
                    .insert(node, published);
                self.by_node.entry(node).or_default().insert(id.clone());
            }
            None => {
                if let Some(published) = self.by_id.get_mut(id) {
                    published.remove(&node);
                    if published.is_empty() {
                        self.by_id.remove(id);
                    }
                }
                if let Some(ids) = self.by_node.get_mut(&node) {
                    ids.remove(id);
                    if ids.is_empty() {
                        self.by_node.remove(&node);
                    }
                }
            }
        }
    }

    /// Returns whether this is a change.
    fn set_reachable(&mut self, node: NodeAddr, is_reachable: bool) -> bool {
        if is_reachable {
            self.unreachable_nodes.remove(&node)
        } else {
            self.unreachable_nodes.insert(node)
        }
    }
}

impl DiscoveryView {
    pub(crate) fn apply_event(&self, index: &mut InstanceIndex, event: GossipEvent) {
        match event {
            GossipEvent::Member(member) => {
                let (node, is_reachable) = (member.node, member.reachable);
                self.members.upsert(node, member);
                if index.set_reachable(node, is_reachable) {
                    for id in index.by_node.get(&node).into_iter().flatten() {
                        self.refresh_instance(index, id);
                    }
                }
            }
            GossipEvent::MemberGone(node) => {
                self.members.remove(&node);
                index.set_reachable(node, true);
            }
            GossipEvent::Record { owner, key, record } => {
                if let Some(id) = key.strip_prefix(INSTANCE_PREFIX) {
                    self.apply_instance(index, owner, id, record.as_ref());
                } else if let Some(key) = key.strip_prefix(RECORD_PREFIX) {
                    let key = (owner, key.to_owned());
                    match record {
                        Some(record) => self.records.upsert(key, record),
                        None => self.records.remove(&key),
                    }
                }
            }
            _ => {}
        }
    }

    fn apply_instance(
        &self,
        index: &mut InstanceIndex,
        owner: NodeAddr,
        id: &str,
        record: Option<&Record>,
    ) {
        let Ok(id) = id.parse::<InstanceId>() else {
            return;
        };
        let published = record.and_then(|record| decode_instance(owner, &id, record));
        index.update(owner, &id, published);
        self.refresh_instance(index, &id);
    }

    fn refresh_instance(&self, index: &InstanceIndex, id: &InstanceId) {
        match index.visible_instance(id) {
            Some(instance) => self.instances.upsert(id.clone(), instance),
            None => self.instances.remove(id),
        }
    }

    /// Marks all data as stale or current.
    pub(crate) fn set_stale(&self, stale: bool) {
        self.instances.set_stale(stale);
        self.members.set_stale(stale);
        self.records.set_stale(stale);
    }

    /// Ends all watches: they yield pending changes and then `None`.
    pub(crate) fn close(&self) {
        self.instances.close();
        self.members.close();
        self.records.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_fields_of_newer_releases() {
        let node = "0.1".parse().unwrap();
        let instance = Instance::new(
            "web1".parse().unwrap(),
            "web".parse().unwrap(),
            Ipv4Addr::new(10, 1, 0, 2),
            80,
            node,
        );
        let record = Record::new([&encode_instance(&instance)[..], b"new"].concat().into());
        assert_eq!(decode_instance(node, &instance.id, &record), Some(instance));
    }

    #[test]
    fn distinguishes_exact_aliases_from_those_of_older_releases() {
        let node = "0.1".parse().unwrap();
        let (id, service) = ("db".parse().unwrap(), "aliases".parse().unwrap());
        let plain = Instance::new(id, service, Ipv4Addr::new(10, 1, 0, 2), 0, node);
        let decode = |value: Bytes| decode_instance(node, &plain.id, &Record::new(value));
        for name in ["my_db", "my-db"] {
            let names = vec![name.parse().unwrap()];
            let exact = plain.clone().with_exact_aliases(names);
            assert_eq!(decode(encode_instance(&exact)), Some(exact));
        }
        let inexact = plain.clone().aliases(vec!["my-db".parse().unwrap()]);
        let value = encode_instance(&inexact);
        assert_eq!(decode(value.slice(..value.len() - 1)), Some(inexact));
    }
}
