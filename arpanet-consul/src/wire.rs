//! Request and response bodies of Consul's HTTP API (<https://developer.hashicorp.com/consul/api-docs>).
//!
//! Fields are optional if any version since 1.8 omits them or sends `null`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Deserializer, Serialize, de};

/// Deserializes `null` as an empty value. Consul sends it for empty lists and maps.
fn nullable<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Response of `/v1/agent/self`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentSelf {
    pub(crate) config: AgentConfig,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentConfig {
    pub(crate) datacenter: String,
    pub(crate) node_name: String,
    #[serde(default)]
    pub(crate) version: String,
}

/// Item of `/v1/agent/members`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SerfMember {
    pub(crate) name: String,
    pub(crate) status: u8,
}

impl SerfMember {
    /// Serf's number for live members (`serf/serf.go`, `MemberStatus`).
    const ALIVE: u8 = 1;

    /// Whether a live member has this name.
    pub(crate) fn is_alive(members: &[Self], name: &str) -> bool {
        members
            .iter()
            .any(|member| member.name == name && member.status == Self::ALIVE)
    }
}

/// Node of a [`ServiceEntry`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogNode {
    pub(crate) node: String,
    #[serde(default)]
    pub(crate) address: String,
}

/// Service of a [`ServiceEntry`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogService {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) service: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) tags: Vec<String>,
    #[serde(default)]
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) port: u16,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) meta: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ConsulCheckStatus {
    Passing,
    Warning,
    Critical,
    #[serde(other)]
    Maintenance,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ConsulCheck {
    #[serde(rename = "CheckID")]
    pub(crate) id: String,
    pub(crate) status: ConsulCheckStatus,
    #[serde(rename = "ServiceID", default)]
    pub(crate) service_id: String,
}

/// Item of `/v1/health/service/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceEntry {
    pub(crate) node: CatalogNode,
    pub(crate) service: CatalogService,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) checks: Vec<ConsulCheck>,
}

/// Item of `/v1/kv/KEY`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct KvPair {
    pub(crate) key: String,
    #[serde(default, deserialize_with = "base64_bytes")]
    pub(crate) value: Vec<u8>,
    pub(crate) session: Option<String>,
    #[serde(default)]
    pub(crate) lock_index: u64,
    pub(crate) create_index: u64,
    /// Never 0, which stands for a missing entry.
    #[serde(deserialize_with = "positive")]
    pub(crate) modify_index: u64,
}

fn positive<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let number = NonZeroU64::deserialize(deserializer)?;
    Ok(number.get())
}

fn base64_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text: String = nullable(deserializer)?;
    BASE64_STANDARD.decode(text).map_err(de::Error::custom)
}

/// Item of `/v1/session/info/ID`.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct ConsulSession {
    #[serde(rename = "ID")]
    pub(crate) id: String,
}

/// Body of `/v1/agent/service/register`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NewService {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) tags: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) checks: Vec<serde_json::Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_lists_may_be_null_or_missing() {
        let entry: ServiceEntry = serde_json::from_str(
            r#"{"Node":{"Node":"n1"},"Service":{"ID":"w","Service":"web","Tags":null,"Meta":null},"Checks":null}"#,
        )
        .unwrap();
        assert_eq!((entry.service.port, entry.checks.len()), (0, 0));
        let pair: KvPair = serde_json::from_str(
            r#"{"Key":"a","Value":null,"CreateIndex":1,"ModifyIndex":2,"Flags":18446744073709551615}"#,
        )
        .unwrap();
        assert_eq!((pair.value.len(), pair.session), (0, None));
    }

    #[test]
    fn rejects_entries_without_a_revision() {
        let pair = r#"{"Key":"a","Value":null,"CreateIndex":1,"ModifyIndex":0}"#;
        assert!(serde_json::from_str::<KvPair>(pair).is_err());
    }

    #[test]
    fn unknown_check_statuses_are_not_passing() {
        let status: ConsulCheckStatus = serde_json::from_str("\"maintenance\"").unwrap();
        assert_eq!(status, ConsulCheckStatus::Maintenance);
    }
}
