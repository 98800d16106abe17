//! Restarts of the service that containers do not notice.

use super::machine::NetworkStack::Networkd;
use super::machine::{self, create_cluster};
use super::service::INSTALL;

/// Looks a name up, without retries, until the file `/srv/done` exists. Writes one line per lookup.
const LOOKUPS: &str = "until test -e /srv/done; do nslookup -type=a -retry=1 -timeout=30 web.service.consul. 2>&1 | grep -c 10.1.0.5; sleep 0.01; done > /srv/results";

#[arpanet_live::needs(systemd)]
#[test]
fn no_lookup_fails_during_restarts_and_upgrades() {
    let [first, second] = machine::start([Networkd, Networkd]);
    first.run(INSTALL);
    second.run(INSTALL);
    create_cluster(&first, &second);
    second.run(&format!(
        "docker run -d --name lookups --network shop -v /srv:/srv box sh -c '{LOOKUPS}'"
    ));
    for restart in [
        "systemctl restart arpanet2",
        "arpanet2 upgrade /release/arpanet2",
        "kill -9 $(cat /run/arpanet2/agent.lock)",
    ] {
        second.wait_until("test -s /srv/results");
        second.run(restart);
        second.wait_until("systemctl is-active arpanet2 && arpanet2 status");
    }
    second.run("touch /srv/done; docker wait lookups");
    assert_eq!(second.run("sort -u /srv/results"), "1");
}
