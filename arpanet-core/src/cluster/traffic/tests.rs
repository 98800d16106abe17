use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::Claim;
use crate::cluster::claims::ClaimIndex;
use crate::cluster::networks::Networks;
use crate::cluster::records::record;
use crate::discovery::Record;

/// Publishes a claim of node 0.2, and returns it.
fn publish(claims: &mut ClaimIndex, name: &str, addr: &str, former: Option<&str>) -> Claim {
    let mut claim = Claim::new(
        addr.parse().unwrap(),
        "0.2".parse().unwrap(),
        name.parse().unwrap(),
        1,
    );
    claim
        .former_addresses
        .extend(former.map(|ip| ip.parse::<std::net::Ipv4Addr>().unwrap()));
    let record = Record::new(record::encode(&claim).unwrap());
    claims.add_record(
        claim.node,
        &record::claim_key(claim.addr.ip(), name),
        &record,
    );
    claim
}

#[tokio::test(start_paused = true)]
async fn a_redirect_outlasts_its_claim_for_half_a_minute() {
    let (mut claims, mut redirects) = (ClaimIndex::default(), Redirects::default());
    let claim = publish(&mut claims, "web", "10.1.0.6/16", Some("10.1.0.5"));
    redirects.update(&claims, &Networks::default());
    let expected = BTreeMap::from([("10.1.0.5".parse().unwrap(), claim.addr)]);
    claims.remove_record(claim.node, &record::claim_key(claim.addr.ip(), "web"));
    redirects.update(&claims, &Networks::default());
    assert_eq!(redirects.targets(), expected);
    tokio::time::advance(Duration::from_secs(30)).await;
    redirects.update(&claims, &Networks::default());
    assert!(redirects.targets().is_empty());
}

#[test]
fn only_the_predecessor_of_the_target_can_keep_a_redirected_address() {
    for (holder, is_redirected) in [
        ("web.old-00000001", true),
        ("db.old-00000001", false),
        ("db", false),
    ] {
        let (mut claims, mut redirects) = (ClaimIndex::default(), Redirects::default());
        publish(&mut claims, "web", "10.1.0.6/16", Some("10.1.0.5"));
        publish(&mut claims, holder, "10.1.0.5/16", None);
        redirects.update(&claims, &Networks::default());
        assert_eq!(!redirects.targets().is_empty(), is_redirected, "{holder}");
    }
}
