//! The firewall rules of weave.
//!
//! The kernel has two sets of rules: those of `iptables-nft` and those of `iptables-legacy`. A packet must pass both. The
//! `iptables` in weave's image can use another set than the one of the host.

use std::fs::File;
use std::io;
use std::process::{Command, Output};

use arpanet_core::{ErrorKind, Result};
use arpanet_netlink::Namespace;
use nix::sched::{CloneFlags, setns, unshare};

use crate::error::{backend_error, system_error};
use crate::launch_spec::PATH_VARIABLE;

const TABLES: [&str; 3] = ["filter", "nat", "mangle"];
/// Other chains of weave start with `WEAVE-`.
const NAT_CHAIN: &str = "WEAVE";
/// The comment of weave's rule for its HTTP port.
const API_RULE_COMMENT: &str = "Block non-local access to Weave Net control port";

/// A variant of `iptables`, for one table of a host.
struct Iptables<'a> {
    host: &'a Namespace,
    program: &'a str,
    table: &'a str,
    /// The mount namespace that contains the program, or `None` for that of the host.
    mounts: Option<&'a File>,
}

/// Lets frames cross the bridge if the host filters with `iptables-legacy`. A second call does nothing.
///
/// With `br_netfilter`, these frames pass the chain FORWARD, which Docker sets to drop. Weave adds this rule only to its own set.
pub(crate) fn accept_bridged_frames(host: &Namespace, bridge: &str) -> Result<()> {
    if !host.has_legacy_iptables_table("filter")? {
        return Ok(());
    }
    let rule = |verb| [verb, "FORWARD", "-i", bridge, "-o", bridge, "-j", "ACCEPT"];
    // Before version 1.8, `iptables` is the only variant.
    for program in ["iptables-legacy", "iptables"] {
        let iptables = Iptables {
            host,
            program,
            table: "filter",
            mounts: None,
        };
        match iptables.run(&rule("-C")) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Ok(output) if output.status.success() => break,
            _ => return iptables.run_checked(&rule("-I")).map(drop),
        }
    }
    Ok(())
}

/// Removes weave's rules and chains from both sets. `image` is the mount namespace of the router's container.
pub(crate) fn remove_rules(host: &Namespace, bridge: &str, image: Option<&File>) -> Result<()> {
    for table in TABLES {
        // The host may have no program for the set that the image has used.
        let mut variants = Vec::from_iter(image.map(|image| ("iptables", Some(image))));
        variants.extend([("iptables", None), ("iptables-nft", None)]);
        // Listing a legacy table would create it.
        if host.has_legacy_iptables_table(table)? {
            variants.push(("iptables-legacy", None));
        }
        let mut results = Vec::new();
        for (program, mounts) in variants {
            let iptables = Iptables {
                host,
                program,
                table,
                mounts,
            };
            match iptables.run_checked(&["-S"]) {
                Ok(rules) => results.push(Ok(iptables.remove_rules(&rules, bridge)?)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => results.push(Err(error)),
            }
        }
        // A kernel can lack one of the sets, so one readable set is enough.
        results.into_iter().reduce(Result::or).transpose()?;
    }
    Ok(())
}

impl Iptables<'_> {
    /// Removes those of `rules` that belong to weave.
    fn remove_rules(&self, rules: &str, bridge: &str) -> Result<()> {
        let Self { program, table, .. } = self;
        for arguments in removal_commands(rules, bridge) {
            let output = self.run(&arguments)?;
            // The command can fail if others have deleted the rule. Only the remaining rules matter.
            tracing::debug!(program, table, ?arguments, status = %output.status, "removed a firewall rule of weave");
        }
        match removal_commands(&self.run_checked(&["-S"])?, bridge).first() {
            None => Ok(()),
            Some(first) => {
                let message =
                    format!("can't remove the firewall rules of weave from the table {table}");
                let hint = format!("run {program} -t {table} {}", first.join(" "));
                Err(backend_error(ErrorKind::Internal, message).with_hint(hint))
            }
        }
    }

    /// Runs the program, which must succeed, and returns its output.
    fn run_checked(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run(arguments)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let cause = String::from_utf8_lossy(&output.stderr);
        let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
        let message = format!(
            "{} failed for the table {}: {cause}",
            self.program, self.table
        );
        Err(backend_error(ErrorKind::Internal, message))
    }

    fn run(&self, arguments: &[impl AsRef<str>]) -> Result<Output> {
        let mut command = Command::new(self.program);
        command
            .args(["-w", "5", "-t", self.table])
            .args(arguments.iter().map(AsRef::as_ref));
        let run = || -> io::Result<Output> {
            if let Some(mounts) = self.mounts {
                // A thread that shares its root directory with others cannot enter a mount namespace.
                unshare(CloneFlags::CLONE_FS)?;
                setns(mounts, CloneFlags::CLONE_NEWNS)?;
                command.env_clear().env("PATH", PATH_VARIABLE);
            }
            command.output()
        };
        let failed = |error| system_error(format!("can't run {}", self.program), error);
        self.host.run(run)?.map_err(failed)
    }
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
    use std::fs;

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

    #[arpanet_live::needs(root)]
    #[test]
    fn uses_the_program_of_the_image() {
        let host = Namespace::create().unwrap();
        // Only the program of this image finds the chain, which it stores in a file.
        let directory = tempfile::tempdir().unwrap();
        let rules = directory.path().join("rules");
        fs::write(&rules, "-N WEAVE\n").unwrap();
        let program = format!(
            "#!/bin/sh\ncase $5 in -S) cat {0};; -X) : > {0};; esac\n",
            rules.display()
        );
        let script = r#"mount -t tmpfs image /usr/local/sbin && cd /usr/local/sbin && printf %s "$0" > iptables && chmod +x iptables"#;
        let create_image = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let script = format!("mount --make-rprivate / && {script}");
            assert!(
                Command::new("sh")
                    .args(["-c", &script, &program])
                    .status()
                    .unwrap()
                    .success()
            );
            File::open("/proc/thread-self/ns/mnt").unwrap()
        };
        let image = host.run(create_image).unwrap();
        remove_rules(&host, "weave", Some(&image)).unwrap();
        assert_eq!(fs::read_to_string(rules).unwrap(), "");
    }
}
