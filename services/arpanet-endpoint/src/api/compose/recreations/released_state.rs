//! The recreations that a release has stored open whole.

use serde_json::{Value, json};

use super::Recreations;

#[tokio::test]
async fn state_format_1_opens_whole() {
    for path in arpanet_testkit::state_fixtures::find("application/node1/endpoint-recreations.json")
    {
        let stored: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let times = Recreations::open(path.parent().unwrap())
            .await
            .unwrap()
            .times
            .get();
        assert!(!times.is_empty());
        assert_eq!(json!(*times), stored);
    }
}
