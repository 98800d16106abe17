//! Reads a request of Docker's API as an engine does. Go's JSON decoder ignores the case of field names, and merges a field that appears twice.
//!
//! The result has each field once. So the caller decides by the same settings that the engine will apply.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// The fields whose keys are no fields, so that their case matters.
const MAPS: [&str; 14] = [
    "Annotations",
    "AuxiliaryAddresses",
    "Config",
    "DriverOpts",
    "EndpointsConfig",
    "ExposedPorts",
    "Labels",
    "Networks",
    "Options",
    "PortBindings",
    "StorageOpt",
    "Sysctls",
    "Tmpfs",
    "Volumes",
];
/// A later `null` removes lists and objects except for these, and among other values only these.
const NULL_EXCEPTIONS: [&str; 9] = [
    "LogConfig",
    "RestartPolicy",
    "Cmd",
    "Entrypoint",
    "Init",
    "MemorySwappiness",
    "OomKillDisable",
    "PidsLimit",
    "StopTimeout",
];

/// JSON with all its keys, in their order.
#[derive(Deserialize)]
#[serde(untagged)]
enum Raw {
    Object(#[serde(deserialize_with = "pairs")] Vec<(String, Raw)>),
    List(Vec<Raw>),
    Other(Value),
}

fn pairs<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<(String, Raw)>, D::Error> {
    struct Pairs;
    impl<'de> Visitor<'de> for Pairs {
        type Value = Vec<(String, Raw)>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }
    input.deserialize_map(Pairs)
}

/// Reads a JSON object.
///
/// # Errors
/// If the input is anything else.
pub fn parse(bytes: &[u8]) -> serde_json::Result<Map<String, Value>> {
    let mut input = serde_json::Deserializer::from_slice(bytes);
    let all = pairs(&mut input)?;
    input.end().map(|()| merge_fields(Map::new(), all))
}

fn merge_fields(mut fields: Map<String, Value>, all: Vec<(String, Raw)>) -> Map<String, Value> {
    for (name, value) in all {
        // In Unicode, the long s and the sign for kelvin are further cases of ASCII letters.
        let name = name.replace('\u{17f}', "s").replace('\u{212a}', "k");
        let earlier = fields.keys().find(|own| own.eq_ignore_ascii_case(&name));
        let field = fields
            .entry(earlier.unwrap_or(&name).clone())
            .or_insert(Value::Null);
        *field = value.merge(field.take(), &name);
    }
    fields
}

impl Raw {
    /// Returns the value of the field `name`, given its earlier one.
    fn merge(self, earlier: Value, name: &str) -> Value {
        let is_among = |names: &[&str]| names.iter().any(|own| own.eq_ignore_ascii_case(name));
        match (self, earlier) {
            (Self::Object(all), Value::Object(mut entries)) if is_among(&MAPS) => {
                entries.extend(
                    all.into_iter()
                        .map(|(key, value)| (key, value.merge(Value::Null, ""))),
                );
                entries.into()
            }
            (Self::Object(all), Value::Object(fields)) => merge_fields(fields, all).into(),
            (object @ Self::Object(_), _) => object.merge(Map::new().into(), name),
            (Self::List(items), Value::Array(earlier)) => {
                let mut earlier = earlier.into_iter();
                items
                    .into_iter()
                    .map(|item| item.merge(earlier.next().unwrap_or_default(), ""))
                    .collect()
            }
            (list @ Self::List(_), _) => list.merge(Value::Array(Vec::new()), name),
            (Self::Other(Value::Null), earlier)
                if !earlier.is_array() && earlier.is_object() == is_among(&NULL_EXCEPTIONS) =>
            {
                earlier
            }
            (Self::Other(value), _) => value,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merges_fields_in_any_case_and_keeps_the_keys_of_maps() {
        let text = r#"{"Image": "a", "image": "b", "IMAGE": null, "Env": ["A=1"], "env": null, "Labels": {"a": "1", "b": "1"}, "labelſ": {"A": "2", "b": "2"},
            "HostConfig": {"Binds": ["a:/a", "b:/b"], "Privileged": true}, "HostConfig": {"binds": ["c:/c"]}}"#;
        let expected = json!({"Image": "b", "Env": null, "Labels": {"a": "1", "b": "2", "A": "2"}, "HostConfig": {"Binds": ["c:/c"], "Privileged": true}});
        assert_eq!(Value::from(parse(text.as_bytes()).unwrap()), expected);
        for invalid in ["[]", "{} {}", r#"{"a": }"#] {
            assert!(parse(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
