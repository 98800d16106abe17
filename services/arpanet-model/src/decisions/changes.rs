//! Finds the names of everything that differs between two revisions of a service.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::deployment::Changes;
use arpanet_core::label;
use serde_json::{Value, json};

use crate::docker::{Json, Settings, labels};
use crate::model::{Workload, image_labels};

/// The limit of all names together, in JSON. A record has several revisions.
const MAX_BYTES: usize = 400;
/// The fields that are compared separately.
const SEPARATE_FIELDS: [&str; 5] = ["Image", "Env", "Labels", "HostConfig", "NetworkingConfig"];

/// The content of a revision.
#[derive(Debug)]
pub struct Content<'a> {
    pub image_id: &'a str,
    pub settings: Settings,
    /// The digests of its uploaded files, by their paths.
    pub files: BTreeMap<String, String>,
}

impl Content<'_> {
    pub fn changes_since(&self, earlier: &Self) -> Changes {
        let (mut changes, name) = (Changes::default(), earlier.settings.image());
        if (name, earlier.image_id) != (self.settings.image(), self.image_id) {
            changes.earlier_image = Some(name.to_owned());
        }
        changes.files = differing(&earlier.files, &self.files);
        changes.variables = differing(&earlier.variables(), &self.variables());
        let inherited =
            BTreeSet::from_iter(self.inherited_volumes().chain(earlier.inherited_volumes()));
        changes.settings = differing(&earlier.fields(&inherited), &self.fields(&inherited));
        changes
    }

    /// Returns the targets of the anonymous volumes that Compose has passed on from the container before, also those of the image.
    ///
    /// A template has an empty source for them, while Compose sends no source for a new volume.
    fn inherited_volumes(&self) -> impl Iterator<Item = &str> {
        let mounts = self.settings.json.field("HostConfig").field("Mounts");
        let is_inherited = |mount: &&Value| {
            mount.field("Type") == "volume"
                && mount.field("Source") == ""
                && !self.settings.labels().is_applied()
        };
        let inherited = mounts.items().iter().filter(is_inherited);
        inherited.map(|mount| mount.field("Target").text())
    }

    fn variables(&self) -> BTreeMap<String, String> {
        let items = self.settings.json.field("Env").texts();
        let pairs = items.filter_map(|item| item.split_once('='));
        pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// Returns its settings in each network. Clients differ in the empty fields that they send, and in the order of fields and aliases.
    fn networks(&self) -> Value {
        // Engines add the host name. Its default is the start of an id, which a moved container keeps.
        let is_requested = |alias: &&str| {
            let is_id = alias.len() == 12 && alias.bytes().all(|byte| byte.is_ascii_hexdigit());
            !is_id && *alias != self.settings.host_name()
        };
        let normalize = |(network, endpoint): (String, Value)| {
            let set = endpoint.entries().filter(|(_, value)| value.has_value());
            let mut fields = Value::from_iter(set.map(|(name, value)| (name, value.clone())));
            let aliases = endpoint["Aliases"].texts().filter(is_requested);
            fields["Aliases"] = json!(BTreeSet::from_iter(aliases));
            fields.sort_all_objects();
            (network, fields)
        };
        Value::from_iter(self.settings.endpoints().into_iter().map(normalize))
    }

    /// Returns its labels, without those that Compose and the cluster set.
    fn user_labels(&self) -> BTreeMap<String, String> {
        let serves_own_host = Workload::of(self.settings.labels()).serves_own_host();
        let mut all = self.settings.labels().to_map();
        all.retain(|name, value| {
            if label::is_parsed(name) {
                value.truncate(value.trim_end().len());
            }
            !name.starts_with(labels::COMPOSE_PREFIX)
                && name != label::REVISION
                && !["", image_labels::default_of(name, serves_own_host)].contains(&value.as_str())
        });
        all
    }

    /// Whether an engine reports this value if its client has requested none.
    fn is_default(&self, name: &str, value: &Value) -> bool {
        let memory = self.settings.json.field("HostConfig").field("Memory");
        match name {
            "RestartPolicy" => !self.settings.has_restart_policy(),
            "MemorySwap" => value.as_i64() == memory.as_i64().map(|bytes| bytes.saturating_mul(2)),
            _ => false,
        }
    }

    /// Returns the other settings that have a value, by their names in Docker's API. Skips the anonymous volumes with an `inherited` target.
    fn fields(&self, inherited: &BTreeSet<&str>) -> BTreeMap<String, String> {
        let mut settings = self.settings.clone();
        if let Value::Array(mounts) = settings.json.field_mut("HostConfig").field_mut("Mounts") {
            mounts.retain(|mount| {
                mount.field("Source").has_value()
                    || !inherited.contains(mount.field("Target").text())
            });
        }
        let derived = json!({"Labels": self.user_labels(), "NetworkingConfig": self.networks()});
        let general = settings
            .json
            .entries()
            .filter(|(name, _)| !SEPARATE_FIELDS.contains(&name.as_str()));
        let all = general
            .chain(settings.json.field("HostConfig").entries())
            .chain(derived.entries());
        let to_text = |(name, value): (&String, &Value)| {
            // Compose lists mounts in a random order.
            let text = match name.as_str() {
                "Binds" | "Mounts" | "ExtraHosts" | "Ulimits" => String::from_iter(
                    BTreeSet::from_iter(value.items().iter().map(Value::to_string)),
                ),
                _ => value.to_string(),
            };
            (name.clone(), text)
        };
        all.filter(|(name, value)| value.has_value() && !self.is_default(name, value))
            .map(to_text)
            .collect()
    }
}

/// Returns the changes with only as many names as a record can store.
pub fn abbreviate(mut changes: Changes) -> Changes {
    let mut bytes = 0;
    for list in [
        &mut changes.files,
        &mut changes.variables,
        &mut changes.settings,
    ] {
        list.retain(|name| {
            bytes += json!(name).to_string().len() + 1;
            changes.omitted += usize::from(bytes > MAX_BYTES);
            bytes <= MAX_BYTES
        });
    }
    changes
}

fn differing(earlier: &BTreeMap<String, String>, later: &BTreeMap<String, String>) -> Vec<String> {
    let names = BTreeSet::from_iter(earlier.keys().chain(later.keys())).into_iter();
    names
        .filter(|name| earlier.get(*name) != later.get(*name))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_restart_policy_only_if_it_has_another_effect() {
        let content = |name: &str| Content {
            image_id: "sha256:1",
            settings: Settings {
                json: json!({"HostConfig": {"RestartPolicy": {"Name": name}}}),
            },
            files: BTreeMap::new(),
        };
        let changes = |name| content(name).changes_since(&content("no")).settings;
        assert!(changes("").is_empty());
        assert_eq!(changes("always"), ["RestartPolicy"]);
    }

    #[test]
    fn omits_what_the_cluster_and_the_engine_have_added() {
        let content = |user_labels: Value, aliases: &[&str], swap: i64| Content {
            image_id: "sha256:1",
            settings: Settings {
                json: json!({
                    "Hostname": "shop", "Labels": user_labels, "HostConfig": {"Memory": 64, "MemorySwap": swap},
                    "NetworkingConfig": {"EndpointsConfig": {"shop": {"Aliases": aliases}}},
                }),
            },
            files: BTreeMap::new(),
        };
        let requested = content(json!({label::PORT: "80"}), &["web"], 0);
        let added = json!({label::PORT: "80 ", label::DISPOSABLE: "false", label::URL: ""});
        let created = content(added, &["web", "shop", "0123456789ab"], 128);
        assert_eq!(created.changes_since(&requested), Changes::default());
        let changed = json!({label::PORT: "80", label::DISPOSABLE: "true"});
        let changes = content(changed, &["web", "www"], 64).changes_since(&created);
        assert_eq!(
            changes.settings,
            ["Labels", "MemorySwap", "NetworkingConfig"]
        );
    }

    #[test]
    fn names_a_new_volume_but_none_that_compose_has_passed_on() {
        let content = |mounts: Value| Content {
            image_id: "sha256:1",
            settings: Settings {
                json: json!({"HostConfig": {"Mounts": mounts}}),
            },
            files: BTreeMap::new(),
        };
        let none = content(Value::Null);
        let new = content(json!([{"Type": "volume", "Target": "/data"}]));
        let passed_on = content(json!([{"Type": "volume", "Source": "", "Target": "/data"}]));
        let named = content(json!([{"Type": "volume", "Source": "db", "Target": "/data"}]));
        for (earlier, later) in [(&none, &passed_on), (&passed_on, &none), (&new, &passed_on)] {
            assert_eq!(later.changes_since(earlier), Changes::default());
        }
        for (earlier, later) in [(&none, &new), (&passed_on, &named)] {
            assert_eq!(later.changes_since(earlier).settings, ["Mounts"]);
        }
    }

    #[test]
    fn names_the_networks_only_if_a_setting_in_them_differs() {
        let content = |endpoint: Value| Content {
            image_id: "sha256:1",
            settings: Settings {
                json: json!({"NetworkingConfig": {"EndpointsConfig": {"shop": endpoint}}}),
            },
            files: BTreeMap::new(),
        };
        let earlier = content(json!({"GwPriority": 1, "Aliases": ["web", "www"]}));
        let same = json!({"Aliases": ["www", "web", "web"], "IPAMConfig": null, "MacAddress": "", "GwPriority": 1});
        assert!(content(same).changes_since(&earlier).settings.is_empty());
        let other = content(json!({"GwPriority": 1, "Aliases": ["web"]}));
        assert_eq!(other.changes_since(&earlier).settings, ["NetworkingConfig"]);
    }
}
