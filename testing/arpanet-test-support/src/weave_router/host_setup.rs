//! Creates weave's bridge and firewall rules, like net/bridge.go and net/expose.go.

use std::process::Command;

use arpanet_netlink::{MacAddr, Namespace, VethEnd};

use super::capture::{PCAP, PORT};
use super::fatal;
use super::options::Options;

/// Uses nftables whatever the host uses, like the image of weave 2.9.
fn iptables(words: &[&str]) -> bool {
    let output = Command::new("iptables-nft")
        .args(["-w", "5"])
        .args(words)
        .output();
    output.is_ok_and(|output| output.status.success())
}

fn append_unique(table: &str, chain: &str, rule: &[&str]) {
    let with = |verb| [&["-t", table, verb, chain], rule].concat();
    if !iptables(&with("-C")) {
        iptables(&with("-A"));
    }
}

pub(super) fn create(options: &Options) {
    let bridge = options.bridge.as_str();
    // Weave flushes these chains at each start.
    for (table, chain) in [
        ("filter", "WEAVE-EXPOSE"),
        ("nat", "WEAVE"),
        ("mangle", "WEAVE-CANARY"),
    ] {
        if !iptables(&["-t", table, "-N", chain]) {
            iptables(&["-t", table, "-F", chain]);
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.unwrap_or_else(|error| fatal(&error.to_string()));
    let made = runtime.block_on(async {
        let host = Namespace::current()?.netlink()?;
        host.add_bridge(bridge).await?;
        host.set_mac(bridge, mac(&options.name)).await?;
        host.set_link_up(bridge, true).await?;
        if host.link(PORT).await?.is_none() {
            let end = |name| VethEnd::new(name, host.namespace());
            host.add_veth(&end(PORT), &end(PCAP)).await?;
        }
        host.set_master(PORT, Some(bridge)).await?;
        host.set_link_up(PORT, true).await?;
        host.set_link_up(PCAP, true).await?;
        host.addresses().await
    });
    let addresses = made.unwrap_or_else(|error| fatal(&error.to_string()));
    if let Some((_, port)) = options.http.rsplit_once(':') {
        let comment = "Block non-local access to Weave Net control port";
        let to = ["-p", "tcp", "--dst", "127.0.0.1", "--dport", port];
        let from = ["-m", "addrtype", "!", "--src-type", "LOCAL"];
        let what = ["-m", "comment", "--comment", comment, "-j", "DROP"];
        append_unique("filter", "INPUT", &[&to[..], &from, &what].concat());
    }
    let forward = |rule: &[&str]| append_unique("filter", "FORWARD", rule);
    forward(&["-i", bridge, "-o", bridge, "-j", "ACCEPT"]);
    forward(&["-o", bridge, "-j", "WEAVE-EXPOSE"]);
    forward(&["-i", bridge, "!", "-o", bridge, "-j", "ACCEPT"]);
    append_unique("nat", "POSTROUTING", &["-j", "WEAVE"]);
    // Weave exposes and masquerades existing addresses of the bridge.
    for address in addresses.iter().filter(|address| address.link == bridge) {
        let net = address.address.to_string();
        if address.address.addr().is_ipv4() {
            let nat = |rule: &[&str]| append_unique("nat", "WEAVE", rule);
            nat(&["-d", &net, "!", "-s", &net, "-j", "MASQUERADE"]);
            nat(&["-s", &net, "!", "-d", &net, "-j", "MASQUERADE"]);
            append_unique("filter", "WEAVE-EXPOSE", &["-d", &net, "-j", "ACCEPT"]);
        }
    }
}

fn mac(name: &str) -> MacAddr {
    let bytes: Vec<u8> = name
        .split(':')
        .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
        .collect();
    match bytes.try_into() {
        Ok(bytes) => MacAddr::new(bytes),
        Err(_) => fatal(&format!("{name:?} is not a valid name")),
    }
}
