//! The two rules of ingress in the chain FORWARD of iptables.
//!
//! Docker and ufw set the policy of that chain to drop, and no other table can override a drop. The kernel has two sets of rules, and a
//! packet must pass both.

use std::io;
use std::process::{Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_netlink::nftables::Table;

use super::INGRESS_ADDRESS;
use crate::router::HOST_LINK;

const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

/// A set of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    Nftables,
    /// The kernel does not report its changes.
    Legacy,
}

impl Variant {
    pub(super) const ALL: [Self; 2] = [Self::Nftables, Self::Legacy];

    /// A query by `iptables` would create the chain.
    fn has_chain(self, host: &Namespace) -> Result<bool> {
        match self {
            Self::Nftables => Table::new("filter").has_chain(host, "FORWARD"),
            Self::Legacy => host.has_legacy_iptables_table("filter"),
        }
    }

    /// Returns the output, or `None` if the program is not installed.
    fn run(self, host: &Namespace, arguments: &str) -> Result<Option<String>> {
        let program = match self {
            Self::Nftables => "iptables-nft",
            Self::Legacy => "iptables-legacy",
        };
        let path = std::env::var("PATH").map(|path| format!("{path}:{SYSTEM_PATH}"));
        let mut command = Command::new(program);
        command.env("PATH", path.as_deref().unwrap_or(SYSTEM_PATH));
        command
            .args(["-w", "2"])
            .args(arguments.split(' '))
            .stdin(Stdio::null());
        let failed = |cause: &str| {
            let cause = Error::sanitize(cause.trim());
            Error::new(
                ErrorKind::Unavailable,
                format!("{program} {arguments} has failed: {cause}"),
            )
        };
        match host.run(|| command.output())? {
            Ok(output) if output.status.success() => {
                Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
            }
            Ok(output) => Err(failed(&String::from_utf8_lossy(&output.stderr))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(&error.to_string())),
        }
    }

    /// Adds or removes the rules. Does nothing if the host lacks the chain. Blocks for some milliseconds.
    pub(super) fn set_rules(self, host: &Namespace, are_needed: bool) -> Result<()> {
        if !self.has_chain(host).unwrap_or(false) {
            return Ok(());
        }
        // Fails for a chain with this name that `nft` has created, which belongs to its own configuration.
        let Ok(Some(listing)) = self.run(host, "-S FORWARD") else {
            return Ok(());
        };
        let mut commands = commands(&listing, are_needed).into_iter();
        commands.try_for_each(|command| self.run(host, &command).map(drop))
    }
}

/// Returns the arguments that change the listed chain. The rules follow the jump to `DOCKER-USER`, like those of Docker.
fn commands(listing: &str, are_needed: bool) -> Vec<String> {
    let lines = listing.lines();
    let existing: Vec<&str> = lines
        .filter_map(|it| it.strip_prefix("-A FORWARD "))
        .collect();
    let user_chain = existing.iter().position(|rule| *rule == "-j DOCKER-USER");
    let position = user_chain.map_or(1, |index| index + 2);
    let rules = [("-d", "-o"), ("-s", "-i")].map(|(address, link)| {
        format!("{address} {INGRESS_ADDRESS}/32 {link} {HOST_LINK} -j ACCEPT")
    });
    let mut commands = Vec::new();
    for rule in rules {
        let copies = existing.iter().filter(|other| **other == rule).count();
        match (are_needed, copies) {
            (true, 0) => commands.push(format!("-I FORWARD {position} {rule}")),
            (true, _) => {}
            (false, _) => commands.extend(vec![format!("-D FORWARD {rule}"); copies]),
        }
    }
    commands
}
