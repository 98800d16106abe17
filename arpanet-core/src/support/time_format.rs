//! Durations and times in JSON.

use std::time::{Duration, SystemTime};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};

/// A time span: a text such as `30s`, `500ms` or `1m30s`, or an object with `secs` and `nanos`. Responses have the object.
#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged, expecting = r#"a duration is a text such as "30s""#)]
pub(crate) enum DurationInput {
    Parts(Duration),
    Text(#[cfg_attr(feature = "schema", schemars(pattern("^[0-9]+(ms|s|m|h)")))] String),
}

/// Reads an optional [`DurationInput`].
pub(crate) fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let parse = |input| match input {
        DurationInput::Parts(duration) => Ok(duration),
        DurationInput::Text(text) => humantime::parse_duration(&text)
            .map_err(|_| D::Error::custom(format!(r#"{text:?} is not a duration such as "30s""#))),
    };
    Option::deserialize(input)?.map(parse).transpose()
}

/// An optional time as a text of RFC 3339, in UTC.
pub(crate) mod rfc3339 {
    use super::*;

    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(crate) fn serialize<S: Serializer>(
        time: &Option<SystemTime>,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        // The format has no earlier times.
        match time.map(|time| time.max(SystemTime::UNIX_EPOCH)) {
            Some(time) => output.collect_str(&humantime::format_rfc3339_nanos(time)),
            None => output.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        let parse = |text: String| humantime::parse_rfc3339(&text).map_err(D::Error::custom);
        Option::deserialize(input)?.map(parse).transpose()
    }
}
