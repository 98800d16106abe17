use std::time::Duration;

use serde::Serialize;

use super::*;
use crate::Claim;
use crate::cluster::records::record;
use crate::discovery::Record;
use crate::watch::Change;

fn claim(node: &str, logical_time: u64) -> Claim {
    let (addr, name) = ("10.1.0.5/16".parse().unwrap(), "db".parse().unwrap());
    Claim::new(addr, node.parse().unwrap(), name, logical_time)
}

fn receive(view: &mut NodeView, claim: &Claim, value: &impl Serialize, is_suspended: bool) {
    let key = record::claim_key(claim.addr.ip(), &claim.container);
    let record = Record::new(record::encode(value).unwrap()).suspended(is_suspended);
    view.apply_record_change(Change::Upsert((claim.node, key), record));
}

#[tokio::test(start_paused = true)]
async fn a_returning_claim_wins_when_it_is_confirmed_or_not_retracted() {
    let (old, replacement) = (claim("0.1", 1), claim("0.2", 2));
    let ip = old.addr.ip();
    let returned = || {
        let mut view = NodeView::new("0.3".parse().unwrap());
        receive(&mut view, &old, &old, true);
        receive(&mut view, &replacement, &replacement, false);
        receive(&mut view, &old, &old, false);
        view.apply_returned_claims();
        assert_eq!(view.claims.holder(ip), Some(&replacement));
        view
    };
    let (mut confirmed, mut retracted, mut unchanged) = (returned(), returned(), returned());
    let confirmation = confirmed.claims.claim_record(&old);
    receive(&mut confirmed, &old, &confirmation, false);
    assert_eq!(confirmed.claims.holder(ip), Some(&old));

    let key = record::claim_key(ip, &old.container);
    retracted.apply_record_change(Change::Removed((old.node, key)));
    tokio::time::advance(Duration::from_secs(2)).await;
    for (view, holder) in [(&mut retracted, &replacement), (&mut unchanged, &old)] {
        view.apply_returned_claims();
        assert_eq!(view.claims.holder(ip), Some(holder));
    }
}
