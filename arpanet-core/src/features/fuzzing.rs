//! Entry points of the fuzz targets. This crate's unit tests run them with the stored inputs. Compiled with `--cfg
//! fuzzing` or `test` only.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets and tests only"
)]

use std::fmt::{Debug, Display};
use std::str::FromStr;

pub use crate::cluster::fuzzing::records;
use crate::unstructured::Unstructured;
use crate::{Claim, label};

/// Checks that parsed addresses, names and probes round-trip through text.
pub fn addresses(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    assert_round_trip::<crate::NodeAddr>(text);
    assert_round_trip::<crate::AppNet>(text);
    assert_round_trip::<crate::AppAddr>(text);
    assert_round_trip::<crate::NodeName>(text);
    assert_round_trip::<crate::ServiceName>(text);
    assert_round_trip::<crate::Tag>(text);
    assert_round_trip::<crate::ContainerName>(text);
    assert_round_trip::<crate::InstanceId>(text);
    assert_round_trip::<crate::EndpointId>(text);
    assert_round_trip::<crate::kv::Key>(text);
    assert_round_trip::<crate::runtime::NetRequest>(text);
    assert_round_trip::<crate::runtime::Probe>(text);
}

fn assert_round_trip<T: FromStr + Display + PartialEq + Debug>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        let written = value.to_string();
        let Ok(read) = written.parse::<T>() else {
            panic!("{text:?} is formatted as {written:?}, which cannot be parsed");
        };
        assert_eq!(read, value, "{text:?} is formatted as {written:?}");
    }
}

/// Parses the labels and the environment of a container. Checks that no interval or timeout is zero.
pub fn labels(bytes: &[u8]) {
    let mut input = Unstructured::new(bytes);
    let weave = input.bool().then(|| input.text());
    let mut labels = std::collections::BTreeMap::new();
    while !input.is_empty() {
        labels.insert(
            input
                .choose(&Vec::from_iter(label::parsed_labels()))
                .to_owned(),
            input.text().to_owned(),
        );
    }
    let config = label::parse(&labels, weave);
    for check in &config.checks {
        let times = [check.interval, check.timeout];
        assert!(times.iter().flatten().all(|time| !time.is_zero()));
    }
}

/// Checks that parsed claims round-trip through JSON.
pub fn claim(bytes: &[u8]) {
    if let Ok(claim) = serde_json::from_slice::<Claim>(bytes) {
        let text = serde_json::to_vec(&claim).unwrap();
        assert_eq!(serde_json::from_slice::<Claim>(&text).unwrap(), claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn parses_any_text_as_an_address_or_rejects_it() {
        check_inputs(seed_directory("addresses"), 20_000, addresses);
    }

    #[test]
    fn parses_any_labels_or_reports_problems() {
        check_inputs(seed_directory("labels"), 10_000, labels);
    }

    #[test]
    fn parses_any_bytes_as_a_claim_or_rejects_them() {
        check_inputs(seed_directory("state_files"), 20_000, claim);
    }

    #[test]
    fn removes_all_state_of_deleted_records() {
        check_inputs(seed_directory("catalog_records"), 2_000, records);
    }
}
