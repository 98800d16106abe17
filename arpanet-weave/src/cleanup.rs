//! Removes links, firewall rules and files that a weave router leaves on the host. Weave's own `reset` is a script that needs
//! Docker.

use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
use std::path::Path;
use std::process::{Command, Output};

use arpanet_core::blocking::run_blocking;
use arpanet_core::{ErrorKind, Result};
use arpanet_netlink::{Namespace, Netlink};

use crate::error::{backend_error, file_error, system_error};
use crate::router_record::{RouterRecord, remove_file};

/// The links that weave creates in addition to its bridge (net/bridge.go).
const LINKS: [&str; 4] = [
    "vethwe-bridge",
    "vethwe-pcap",
    "vethwe-datapath",
    "vethwedu",
];
/// The datapath of Open vSwitch, which only the tools of Open vSwitch can remove.
pub(crate) const DATAPATH: &str = "datapath";
/// Files in the router's directory.
pub(crate) const DATABASE: &str = "weavedata.db";
pub(crate) const RESTART_SENTINEL: &str = "restart.sentinel";
pub(crate) const LOG: &str = "weaver.log";

const TABLES: [&str; 3] = ["filter", "nat", "mangle"];
/// Other chains of weave start with `WEAVE-`.
const NAT_CHAIN: &str = "WEAVE";
/// The comment of weave's rule for its HTTP port.
const API_RULE_COMMENT: &str = "Block non-local access to Weave Net control port";

/// Removes weave's bridge, links and firewall rules. Tries all steps, and returns the first error.
pub(crate) async fn remove_network(host: &Netlink, bridge: &str) -> Result<()> {
    let mut result = Ok(());
    for link in [bridge].into_iter().chain(LINKS) {
        result = result.and(host.delete_link(link).await);
    }
    let namespace = host.namespace().clone();
    let bridge = bridge.to_owned();
    result = result.and(run_blocking(move || remove_rules(&namespace, &bridge)).await);
    if host.link(DATAPATH).await?.is_some() && host.delete_link(DATAPATH).await.is_err() {
        result = result.and(Err(backend_error(
            ErrorKind::Unsupported,
            format!("the Open vSwitch datapath {DATAPATH:?} of weave can be removed only with the tools of Open vSwitch"),
        )
        .with_hint("run ovs-dpctl del-dp datapath, or reboot")));
    }
    result
}

/// Deletes the router's files, and its directory if it is then empty.
pub(crate) fn remove_files(directory: &Path) -> Result<()> {
    for file in [DATABASE, RESTART_SENTINEL, LOG] {
        remove_file(&directory.join(file))?;
    }
    RouterRecord::remove(directory)?;
    match std::fs::remove_dir(directory) {
        Err(error) if !matches!(error.kind(), NotFound | DirectoryNotEmpty) => {
            Err(file_error("delete", directory, error))
        }
        _ => Ok(()),
    }
}

fn remove_rules(namespace: &Namespace, bridge: &str) -> Result<()> {
    for table in TABLES {
        let Some(rules) = list_rules(namespace, table)? else {
            // Weave uses `iptables`, too, so without it there are no rules.
            return Ok(());
        };
        for arguments in removal_commands(&rules, bridge) {
            let output = run_iptables(namespace, table, &arguments)?;
            // The command can fail if others have deleted the rule. Only the remaining rules matter.
            tracing::debug!(table, ?arguments, status = %output.status, "removed a firewall rule of weave");
        }
        let remaining = list_rules(namespace, table)?.unwrap_or_default();
        if let Some(first) = removal_commands(&remaining, bridge).first() {
            return Err(backend_error(
                ErrorKind::Internal,
                format!("can't remove the firewall rules of weave from the table {table}"),
            )
            .with_hint(format!("run iptables -t {table} {}", first.join(" "))));
        }
    }
    Ok(())
}

fn list_rules(namespace: &Namespace, table: &str) -> Result<Option<String>> {
    let output = match run_iptables(namespace, table, &["-S".to_owned()]) {
        Ok(output) => output,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    Err(backend_error(
        ErrorKind::Internal,
        format!("can't read the firewall table {table}: {message}"),
    ))
}

fn run_iptables(namespace: &Namespace, table: &str, arguments: &[String]) -> Result<Output> {
    let run = || {
        Command::new("iptables")
            .args(["-w", "5", "-t", table])
            .args(arguments)
            .output()
    };
    namespace
        .run(run)?
        .map_err(|error| system_error("can't run iptables", error))
}

/// Returns the `iptables` arguments that delete weave's rules and then its chains, from the output of `iptables -S`.
fn removal_commands(rules: &str, bridge: &str) -> Vec<Vec<String>> {
    let (mut deletions, mut chains) = (Vec::new(), Vec::new());
    for mut words in rules.lines().filter_map(shlex::split) {
        let is_weave_chain = |word: &str| word == NAT_CHAIN || word.starts_with("WEAVE-");
        match words.first().map(String::as_str) {
            Some("-N") if words.get(1).is_some_and(|name| is_weave_chain(name)) => {
                chains.push(words[1].clone());
            }
            Some("-A") => {
                let pairs = words.windows(2);
                let belongs_to_weave = is_weave_chain(&words[1])
                    || pairs.into_iter().any(|pair| match pair[0].as_str() {
                        "-i" | "-o" => pair[1] == bridge,
                        "-j" | "-g" => is_weave_chain(&pair[1]),
                        "--comment" => pair[1] == API_RULE_COMMENT,
                        _ => false,
                    });
                if belongs_to_weave {
                    "-D".clone_into(&mut words[0]);
                    deletions.push(words);
                }
            }
            _ => {}
        }
    }
    let chains = chains.into_iter().map(|chain| vec!["-X".to_owned(), chain]);
    deletions.into_iter().chain(chains).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Weave's rules among others, in the format of `iptables -S`.
    const FILTER: &str = r#"-P INPUT ACCEPT
-P FORWARD DROP
-P OUTPUT ACCEPT
-N DOCKER
-N WEAVE-EXPOSE
-A INPUT -d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -m addrtype ! --src-type LOCAL -m conntrack ! --ctstate RELATED,ESTABLISHED -m comment --comment "Block non-local access to Weave Net control port" -j DROP
-A INPUT -p tcp -m comment --comment "not \"weave\" at all" -j ACCEPT
-A FORWARD -i weave -o weave -j ACCEPT
-A FORWARD -o weave -j WEAVE-EXPOSE
-A FORWARD -i weave ! -o weave -j ACCEPT
-A FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i weaver0 -j ACCEPT
-A WEAVE-EXPOSE -d 10.0.0.0/8 -j ACCEPT"#;

    #[test]
    fn removes_only_the_rules_of_weave() {
        let removals = removal_commands(FILTER, "weave");
        let lines: Vec<String> = removals.iter().map(|words| words.join(" ")).collect();
        assert_eq!(removals.len(), 7, "{lines:#?}");
        assert!(lines[0].starts_with("-D INPUT -d 127.0.0.1/32"));
        assert!(removals[0].contains(&API_RULE_COMMENT.to_owned()));
        assert_eq!(lines[1], "-D FORWARD -i weave -o weave -j ACCEPT");
        // A chain can be deleted only when it is empty and unused.
        assert_eq!(lines.last().unwrap(), "-X WEAVE-EXPOSE");
        for other in ["docker0", "weaver0", "at all"] {
            assert!(!lines.iter().any(|line| line.contains(other)), "{other}");
        }
    }

    #[test]
    fn removes_masquerading_rules() {
        let nat = "-P POSTROUTING ACCEPT\n-N WEAVE\n-A POSTROUTING -j WEAVE\n-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE\n-A WEAVE -s 10.0.0.0/8 -d 224.0.0.0/4 -j RETURN\n-A WEAVE ! -s 10.0.0.0/8 -d 10.0.0.0/8 -j MASQUERADE\n";
        let lines: Vec<String> = removal_commands(nat, "weave")
            .iter()
            .map(|words| words.join(" "))
            .collect();
        assert_eq!(
            lines,
            [
                "-D POSTROUTING -j WEAVE",
                "-D WEAVE -s 10.0.0.0/8 -d 224.0.0.0/4 -j RETURN",
                "-D WEAVE ! -s 10.0.0.0/8 -d 10.0.0.0/8 -j MASQUERADE",
                "-X WEAVE"
            ]
        );
    }
}
