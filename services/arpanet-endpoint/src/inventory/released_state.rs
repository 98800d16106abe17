//! The inventories that a release has stored during a deploy and a transfer open whole.

use arpanet_testkit::state_fixtures;

use super::records;
use super::tests::open_whole;
use crate::model::{AnyContainer, Place, Transfers};

#[tokio::test]
async fn state_format_1_of_an_application_opens_whole() {
    for path in state_fixtures::find("application/node1/endpoint.json") {
        let stored = open_whole(&path).await;
        let all = Vec::from_iter(
            stored
                .nodes
                .iter()
                .map(|node| (node.address, records::decode(&node.records))),
        );
        let transfers = Transfers::new(
            all.iter()
                .map(|(node, inventory)| (*node, &inventory.transfers)),
        );
        assert_eq!(transfers.open.len(), 1);
        assert!(transfers.open.iter().eq(&stored.transfers));
        let mut data = all[0].1.local_data();
        // Only later releases have the service of `apply`.
        data.retain(|name| name != "the volume blog_data");
        assert_eq!(
            data,
            ["the path /var/lib/shop/logs", "the volume shop_data"]
        );

        let containers = || {
            all.iter()
                .flat_map(|(_, inventory)| inventory.containers.values())
        };
        assert!(containers().any(|known| known.place() == Place::Next));
        let protections = || containers().filter_map(|known| known.protection());
        assert!(protections().any(|protection| protection.deputies.len() == 2));
        assert!(protections().any(|protection| protection.obstacle.is_some()));

        let former = records::decode(&stored.former[0].records);
        assert_eq!(former.local_data(), ["the volume former"]);
    }
}
