//! A volume of one engine.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Json, Labels};

/// Marks the empty volume that stores the request for another one, until a container uses that.
pub const PENDING_SUFFIX: &str = ".arpanet2-pending";

/// A volume, as an engine has listed or inspected it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Volume {
    pub json: Value,
}

impl Volume {
    /// Reads the response to a request for a list.
    pub fn all(mut list: Value) -> Vec<Self> {
        let items = list.field_mut("Volumes").take().into_items();
        items.into_iter().map(|json| Self { json }).collect()
    }

    pub fn name(&self) -> &str {
        self.json["Name"].text()
    }

    pub fn labels(&self) -> Labels<'_> {
        Labels(&self.json["Labels"])
    }

    /// Whether each node can mount the same data, from a file server or a plugin.
    pub fn is_shared(&self) -> bool {
        self.json["Scope"] == "global"
            || ["nfs", "nfs4", "cifs"].contains(&self.json["Options"]["type"].text())
    }

    /// Returns why its files are not in the engine's directory, as the end of a sentence about the volume.
    pub fn obstacle(&self) -> Option<String> {
        let has_options = self.json["Options"].entries().next().is_some();
        match self.json["Driver"].text() {
            "local" => has_options.then(|| "has driver options".to_owned()),
            driver => Some(format!("has the driver {driver}")),
        }
    }

    /// Returns a volume with the same settings and another name.
    pub fn named(&self, name: &str) -> Self {
        let mut json = self.json.clone();
        json["Name"] = name.into();
        Self { json }
    }
}
