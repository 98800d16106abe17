//! The log of the agent in the journal.

use super::machine::{self, NetworkStack};
use super::service::INSTALL;

#[arpanet_live::needs(systemd)]
#[test]
fn errors_and_warnings_have_their_priority() {
    let [machine] = machine::start([NetworkStack::Ifupdown]);
    let wait_for_entry = |priority: &str, pattern: &str| {
        let journal = format!("journalctl -u arpanet2 -o cat -p {priority}..{priority}");
        machine.wait_until(&format!("{journal} | grep '{pattern}'"));
    };
    let restart_with = |settings: &str| {
        machine.run(&format!(
            "mkdir -p /etc/arpanet2; printf '{settings}' > /etc/arpanet2/config.toml; systemctl restart --no-block arpanet2"
        ));
    };
    machine.run(&format!("{INSTALL}; arpanet2 boot 0.1 Apples"));
    wait_for_entry("info", "^ INFO .* ready");
    // The node itself uses this port.
    restart_with("metrics_address = \"0.0.0.0:51820\"\nlog_format = \"json\"");
    wait_for_entry("warning", "^{.*metrics are not available");
    // The program reads this file before it starts its log.
    restart_with("not valid");
    wait_for_entry("err", "^error: .*config.toml");
    machine.run("cd /var/lib/arpanet2; rm identity.json; mkdir identity.json");
    restart_with("");
    wait_for_entry("err", "^ERROR .*the agent failed");
}
