//! Parses responses of engines that have values which Docker's API does not define, such as Podman's health state `reset`.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

/// Parses a value. Fields and elements that do not fit the type are omitted.
pub(crate) fn from_value<T: DeserializeOwned>(mut value: Value) -> serde_json::Result<T> {
    loop {
        let error = match serde_path_to_error::deserialize(&value) {
            Ok(parsed) => return Ok(parsed),
            Err(error) => error,
        };
        if remove(&mut value, error.path()).is_none() {
            return Err(error.into_inner());
        }
        tracing::debug!(%error, "ignored a value in a response of the engine");
    }
}

/// Removes the value at a path. Returns `None` for the root.
fn remove(mut value: &mut Value, path: &Path) -> Option<Value> {
    let mut segments = path.iter();
    let last = segments.next_back()?;
    for segment in segments {
        value = match segment {
            Segment::Seq { index } => value.get_mut(index)?,
            Segment::Map { key } => value.get_mut(key)?,
            Segment::Enum { .. } | Segment::Unknown => return None,
        };
    }
    match (last, value) {
        (Segment::Seq { index }, Value::Array(list)) if *index < list.len() => {
            Some(list.remove(*index))
        }
        (Segment::Map { key }, Value::Object(fields)) => fields.remove(key),
        _ => None,
    }
}
