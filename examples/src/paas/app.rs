//! The desired state of an app, and its record.

use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ContainerName, Error, ErrorKind, Result, ServiceName};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The prefix of the keys of all apps' records.
pub(super) const RECORD_PREFIX: &str = "paas/";
/// The label with the name of a container's app.
pub(super) const APP_LABEL: &str = "paas.app";
/// The label with the [revision](App::revision) of a container.
pub(super) const REVISION_LABEL: &str = "paas.revision";

/// The desired state of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    /// The name, with which the names of its containers start.
    pub name: ServiceName,
    /// The number of containers. 0 removes all of them.
    pub replicas: usize,
    /// The description of each container.
    pub spec: ContainerSpec,
}

impl App {
    /// Returns the key and the value of the record that deploys this app.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the name is too long for the names of containers.
    pub fn to_record(&self) -> Result<(String, String)> {
        self.container_name(self.replicas.saturating_add(1))?;
        Ok((format!("{RECORD_PREFIX}{}", self.name), to_json(self)))
    }

    pub(super) fn from_record(key: &str, value: &str) -> Result<Self> {
        serde_json::from_str(value).map_err(|source| {
            let message = format!("the record {key} does not describe an app");
            Error::new(ErrorKind::Corrupt, message).with_source(source)
        })
    }

    /// Returns a hash of the spec. Replicas with another revision are outdated.
    #[must_use]
    pub fn revision(&self) -> String {
        hex::encode(&Sha256::digest(to_json(&self.spec))[..4])
    }

    pub(super) fn container_name(&self, number: usize) -> Result<ContainerName> {
        format!("{}-{}-{number}", self.name, self.revision()).parse()
    }

    /// Returns the spec of a replica, with the labels by which the controller finds it again.
    pub(super) fn replica_spec(&self, name: ContainerName) -> ContainerSpec {
        let spec = self.spec.clone().named(name);
        spec.label(APP_LABEL, self.name.as_str())
            .label(REVISION_LABEL, self.revision())
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all maps of an app have strings as keys")
}
