//! A service that a release has applied still matches its spec, so the same `apply` replaces nothing after an upgrade.

use arpanet_core::label;
use arpanet_testkit::state_fixtures;
use serde_json::Value;

use super::spec::ValidSpec;
use crate::docker::{Json, Labels};
use crate::model::ServiceId;

#[test]
fn state_format_1_of_an_applied_service_has_the_revision_of_its_spec() {
    for directory in state_fixtures::find("applied") {
        let read = |name: &str| -> Value {
            serde_json::from_slice(&std::fs::read(directory.join(name)).unwrap()).unwrap()
        };
        let valid = ValidSpec::new(serde_json::from_value(read("spec.json")).unwrap()).unwrap();
        let container = read("container.json");
        let stored = Labels(&container["Labels"]);
        assert!(stored.is_applied());
        assert_eq!(ServiceId::of("blog-db-1", stored), valid.service());
        assert_eq!(
            stored.get(label::REVISION),
            valid.revision(container["Image"].text())
        );
        let creator = ServiceId::declared(Labels(&read("volume-labels.json")));
        assert_eq!(creator, Some(valid.service()));
    }
}
