//! Responses with fields that had other names in the first release. They are sent under both names.

use serde::ser::{Serialize, SerializeStruct, Serializer};

use super::{Diagnosis, KeyRotation, ListedContainer, ListedInstance};

impl Serialize for Diagnosis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_struct("Diagnosis", 5)?;
        object.serialize_field("from", &self.from)?;
        object.serialize_field("to", &self.to)?;
        object.serialize_field("steps", &self.steps)?;
        object.serialize_field("is_reachable", &self.is_reachable)?;
        object.serialize_field("arrives", &self.is_reachable)?;
        object.end()
    }
}

impl Serialize for KeyRotation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_struct("KeyRotation", 5)?;
        object.serialize_field("key_id", &self.key_id)?;
        object.serialize_field("unacknowledged", &self.unacknowledged)?;
        object.serialize_field("down", &self.down)?;
        object.serialize_field("key", &self.key_id)?;
        object.serialize_field("unconfirmed", &self.unacknowledged)?;
        object.end()
    }
}

impl Serialize for ListedInstance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let length = if self.reason.is_some() { 7 } else { 5 };
        let mut object = serializer.serialize_struct("ListedInstance", length)?;
        object.serialize_field("id", &self.id)?;
        object.serialize_field("ip", &self.ip)?;
        object.serialize_field("port", &self.port)?;
        object.serialize_field("node", &self.node)?;
        object.serialize_field("health", &self.health)?;
        if self.reason.is_some() {
            object.serialize_field("reason", &self.reason)?;
            object.serialize_field("why", &self.reason)?;
        }
        object.end()
    }
}

impl Serialize for ListedContainer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(serde::Serialize)]
        struct Object<C, H, A, N> {
            #[serde(flatten)]
            container: C,
            combined_health: H,
            privileged_addresses: A,
            verdict: H,
            #[serde(skip_serializing_if = "Option::is_none")]
            names: Option<N>,
        }
        let names = &self.container.names_by_ip;
        let object = Object {
            container: &self.container,
            combined_health: &self.combined_health,
            privileged_addresses: &self.privileged_addresses,
            verdict: &self.combined_health,
            names: (!names.is_empty()).then_some(names),
        };
        object.serialize(serializer)
    }
}
