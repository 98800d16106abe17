use serde_json::json;

use super::*;
use crate::cluster::claims::ClaimIndex;
use crate::cluster::groups::Groups;
use crate::cluster::membership::Members;
use crate::discovery::Record;

#[test]
fn the_earliest_service_gets_a_port_until_its_container_is_hidden() {
    let (mut ingress, mut claims) = (Ingress::default(), ClaimIndex::default());
    let (local, other) = ("0.1".parse().unwrap(), "0.2".parse().unwrap());
    for (name, time) in [("blog", 2), ("shop", 1)] {
        let value = json!({
            "service": { "name": name, "networks": ["10.1.0.0/16"] },
            "ip": format!("10.1.0.1{time}"),
            "ports": { "8080:80": time },
            "state": "passing",
            "prefers_local": false,
        });
        let record = Record::new(value.to_string().into());
        ingress.update_record(other, &format!("ingress/{name}"), Some(&record));
    }
    let mut owner = |claims: &ClaimIndex| {
        assert_eq!(
            ingress
                .plan(
                    local,
                    &Members::default(),
                    claims,
                    &Groups::default(),
                    false,
                    true
                )
                .ports
                .len(),
            1
        );
        let status = ingress.ingress_ports().remove(0);
        (status.service, status.problems.len())
    };
    assert_eq!(owner(&claims), ("shop".to_owned(), 1));
    claims.replace_hidden([(other, "shop".parse().unwrap())].into());
    assert_eq!(owner(&claims), ("blog".to_owned(), 0));
}
