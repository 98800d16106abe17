//! JSON schemas of the types that are serialized as text or as a number.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::addr::PluginBlock;
use crate::admission::PasswordVerifier;
use crate::cluster::EventId;
use crate::ingress::{IngressPort, PublicPort};
use crate::network::{Destination, NetworkId};
use crate::roster::NodeRef;
use crate::runtime::{Mount, NetRequest, Probe, PublishedPort};
use crate::{
    AppAddr, AppNet, ContainerName, ExactName, HostName, InstanceId, NodeAddr, NodeName,
    ServiceName, Tag,
};

macro_rules! inline_schemas {
    ($($type:ident: $schema:tt),* $(,)?) => {$(
        impl JsonSchema for $type {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    )*};
}

const LABEL: &str = "^[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?$";

inline_schemas! {
    Destination: { "type": "string", "examples": ["192.168.8.0/24", "192.168.8.50:5432"] },
    NodeAddr: { "type": "string", "pattern": "^[0-9]{1,3}\\.[0-9]{1,3}$", "examples": ["0.1"] },
    NodeRef: { "type": "string", "minLength": 1, "examples": ["0.1", "node1"] },
    NodeName: { "type": "string", "pattern": LABEL, "examples": ["node1"] },
    ServiceName: { "type": "string", "pattern": LABEL, "examples": ["web"] },
    Tag: { "type": "string", "pattern": LABEL },
    HostName: { "type": "string" },
    ExactName: { "type": "string" },
    ContainerName: { "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9_.-]{0,99}$", "examples": ["web-1"] },
    InstanceId: { "type": "string", "minLength": 1, "maxLength": 128 },
    AppAddr: { "type": "string", "examples": ["10.1.0.5/16"] },
    AppNet: { "type": "string", "examples": ["10.1.0.0/16"] },
    NetRequest: { "type": "string", "examples": ["shop", "10.1.0.0/16", "10.1.0.5/16"] },
    NetworkId: { "type": "string" },
    EventId: { "type": "string" },
    Probe: { "type": "string", "examples": ["http:/health", "tcp:5432", "cmd:pg_isready"] },
    Mount: { "type": "string", "examples": ["data:/var/lib/data", "/etc/web:/etc/nginx:ro"] },
    PublishedPort: { "type": "string", "examples": ["8080:80", "127.0.0.1:53:53/udp"] },
    IngressPort: { "type": "string", "examples": ["8080:80", "53/udp"] },
    PublicPort: { "type": "string", "examples": ["8080/tcp"] },
    PluginBlock: { "type": "integer", "minimum": 241, "maximum": 252 },
    PasswordVerifier: { "type": "array", "items": { "type": "integer", "minimum": 0, "maximum": 255 } },
}
