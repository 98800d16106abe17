//! Snapshots of a namespace's network configuration, for comparisons and conflict checks.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use arpanet_core::Result;
use serde::{Deserialize, Serialize};

use crate::{Address, Link, Netlink, RecordedChange, Route, Rule};

/// The links, addresses, routes and rules of a namespace, sorted. IPv6 routes and rules are not included, because arpanet2 does
/// not change them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostSnapshot {
    /// All links.
    pub links: BTreeSet<Link>,
    /// All IPv4 and IPv6 addresses.
    pub addresses: BTreeSet<Address>,
    /// All IPv4 routes of all tables.
    pub routes: BTreeSet<Route>,
    /// All IPv4 rules.
    pub rules: BTreeSet<Rule>,
}

impl HostSnapshot {
    /// Lists what a later snapshot has in addition (`+`) and what it lacks (`-`), one line each.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Vec<String> {
        fn lines<T: Ord + Display>(before: &BTreeSet<T>, after: &BTreeSet<T>) -> Vec<String> {
            let less = before.difference(after).map(|gone| format!("- {gone}"));
            less.chain(after.difference(before).map(|new| format!("+ {new}")))
                .collect()
        }
        let mut all = lines(&self.links, &other.links);
        all.extend(lines(&self.addresses, &other.addresses));
        all.extend(lines(&self.routes, &other.routes));
        all.extend(lines(&self.rules, &other.rules));
        all
    }

    /// Whether the link, address, route or rule that a change has added is missing. `false` for other kinds of changes.
    #[must_use]
    pub fn lacks(&self, change: &RecordedChange) -> bool {
        match change {
            RecordedChange::AddRule(rule) => !self.rules.contains(rule),
            RecordedChange::AddRoute(route) => !self.routes.contains(route),
            RecordedChange::AddAddress { link, address } => !self
                .addresses
                .iter()
                .any(|other| other.link == *link && other.address == (*address).into()),
            RecordedChange::AddVeth(pair) => !self
                .links
                .iter()
                .any(|link| link.name == pair.name && link.mac == Some(pair.mac) && !link.arp),
            _ => false,
        }
    }
}

impl Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.as_deref().unwrap_or("link");
        write!(f, "{kind} {}: {} mtu {}", self.index, self.name, self.mtu)?;
        f.write_str(if self.up { " up" } else { " down" })?;
        f.write_str(if self.arp { "" } else { " noarp" })?;
        match self.mac {
            Some(mac) => write!(f, " {mac}"),
            None => Ok(()),
        }
    }
}

impl Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "address {} on {}", self.address, self.link)
    }
}

impl Netlink {
    /// Takes a snapshot. It is not atomic: a concurrent change can be in one part and not in another.
    ///
    /// # Errors
    /// [`arpanet_core::ErrorKind::Unavailable`] if the configuration changes during every attempt to read it.
    pub async fn snapshot(&self) -> Result<HostSnapshot> {
        let links = self.links().await?;
        Ok(HostSnapshot {
            addresses: self.addresses_on(&links).await?.into_iter().collect(),
            routes: self.routes_on(&links).await?.into_iter().collect(),
            links: links.into_iter().collect(),
            rules: self.rules().await?.into_iter().collect(),
        })
    }
}
