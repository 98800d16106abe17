//! JSON state files that older and newer releases can share.
//!
//! A release may add optional fields. Older releases retain them as [`UnknownFields`]. Any other change increases [`FORMAT_VERSION`],
//! and older releases then reject the file.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The format that this release reads and writes. Files without the field `format_version` have format 1.
pub const FORMAT_VERSION: u32 = 1;

/// The hint for a [`NewerFormat`].
pub const NEWER_FORMAT_HINT: &str = "install the newer version of arpanet2 again";

/// The field `format_version` of a file. The default is [`FORMAT_VERSION`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatVersion(u32);

impl Default for FormatVersion {
    fn default() -> Self {
        Self(FORMAT_VERSION)
    }
}

/// A file from a newer release. Its message follows the name of the file.
#[derive(Debug, thiserror::Error)]
#[error(
    "was written by a newer version of arpanet2: it has format {0}, and this version reads format {FORMAT_VERSION}"
)]
pub struct NewerFormat(u32);

/// Checks the version of a JSON object. Accepts invalid JSON, which [`decode`] reports.
///
/// # Errors
/// If this release cannot read the format.
pub fn check_version(json: &[u8]) -> Result<(), NewerFormat> {
    #[derive(Deserialize)]
    struct FileHeader {
        format_version: u32,
    }
    match serde_json::from_slice(json) {
        // Serde would also take the first item of an array for the field.
        Ok(FileHeader { format_version })
            if format_version > FORMAT_VERSION && json.trim_ascii_start().starts_with(b"{") =>
        {
            Err(NewerFormat(format_version))
        }
        _ => Ok(()),
    }
}

/// Parses a file, and returns the fields that `T` does not have.
///
/// # Errors
/// If the file is not a valid `T`.
pub fn decode<T: DeserializeOwned + Serialize>(
    json: &[u8],
) -> serde_json::Result<(T, UnknownFields)> {
    let content: T = serde_json::from_slice(json)?;
    let mut unknown = UnknownFields::default();
    unknown.collect(
        serde_json::from_slice(json)?,
        &serde_json::to_value(&content)?,
        &mut Vec::new(),
    );
    Ok((content, unknown))
}

/// Fields that a newer release has added to the objects of a file. Objects inside of arrays are not covered.
#[derive(Clone, Default)]
pub struct UnknownFields(Vec<UnknownField>);

#[derive(Clone)]
struct UnknownField {
    parents: Vec<String>,
    name: String,
    value: Value,
}

/// Omits the values, which can be secrets.
impl std::fmt::Debug for UnknownFields {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(|field| &field.name))
            .finish()
    }
}

impl UnknownFields {
    fn collect(&mut self, stored: Value, known: &Value, parents: &mut Vec<String>) {
        let Value::Object(stored) = stored else {
            return;
        };
        for (name, value) in stored {
            match known.get(&name) {
                None => self.0.push(UnknownField {
                    parents: parents.clone(),
                    name,
                    value,
                }),
                Some(known) => {
                    parents.push(name);
                    self.collect(value, known, parents);
                    parents.pop();
                }
            }
        }
    }

    /// Serializes new content together with the unknown fields of all objects that still exist.
    ///
    /// # Errors
    /// If the content has no JSON representation.
    pub fn encode(&self, content: &impl Serialize) -> serde_json::Result<Vec<u8>> {
        if self.0.is_empty() {
            return serde_json::to_vec(content);
        }
        let mut json = serde_json::to_value(content)?;
        for field in &self.0 {
            let parent = field
                .parents
                .iter()
                .try_fold(&mut json, |object, name| object.get_mut(name));
            if let Some(Value::Object(parent)) = parent {
                parent
                    .entry(&field.name)
                    .or_insert_with(|| field.value.clone());
            }
        }
        serde_json::to_vec(&json)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Listener {
        port: u16,
    }

    #[test]
    fn retains_unknown_fields_of_remaining_objects() {
        let file = br#"{"a": {"port": 1, "new": [7]}, "b": {"port": 2, "new": [8]}}"#;
        let (mut listeners, unknown) = decode::<BTreeMap<String, Listener>>(file).unwrap();
        listeners.insert("a".to_owned(), Listener { port: 3 });
        listeners.remove("b");
        let written: Value = serde_json::from_slice(&unknown.encode(&listeners).unwrap()).unwrap();
        assert_eq!(written, json!({"a": {"port": 3, "new": [7]}}));
    }

    #[test]
    fn rejects_only_newer_formats() {
        for json in ["{}", "[7]", "{", r#"{"format_version": 1}"#] {
            check_version(json.as_bytes()).unwrap();
        }
        check_version(br#"{"other": 1, "format_version": 2}"#).unwrap_err();
    }
}
