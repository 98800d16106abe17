//! Applies and undoes changes on the real host.

use std::fmt;
use std::path::Path;

use arpanet_core::{ErrorKind, Result};
use arpanet_macros::async_impl;
use async_trait::async_trait;

use super::change::{RecordedChange, VethPair, is_within};
use crate::error::backend_error;
use crate::{Namespace, Netlink, VethEnd};

/// The host that an undo log changes, or a model of one in tests.
#[async_trait]
pub(crate) trait ChangeTarget: fmt::Debug + Send + Sync {
    /// Whether the host is already in the state that the change would create.
    async fn is_in_effect(&self, change: &RecordedChange) -> Result<bool>;

    /// Fails if the change would replace something that another program has created.
    async fn check_conflicts(&self, change: &RecordedChange) -> Result<()>;

    /// Applies the change, or completes one that was applied partly.
    async fn apply(&self, change: &RecordedChange) -> Result<()>;

    /// Undoes the change. Succeeds if it was applied partly, never applied, or already undone.
    async fn undo(&self, change: &RecordedChange) -> Result<()>;
}

#[async_impl]
impl ChangeTarget for Netlink {
    async fn is_in_effect(&self, change: &RecordedChange) -> Result<bool> {
        Ok(match change {
            RecordedChange::AddRule(rule) => self.rules().await?.contains(rule),
            RecordedChange::DeclareRulesWithin(_) => false,
            RecordedChange::AddRoute(route) => self.routes().await?.contains(route),
            RecordedChange::AddVeth(pair) => has_veth(self, pair).await?,
            RecordedChange::AddAddress { link, address } => {
                let all = self.addresses().await?;
                all.iter()
                    .any(|other| other.link == *link && other.address == (*address).into())
            }
            RecordedChange::PinNamespace { path } => Namespace::open(path).is_ok(),
        })
    }

    async fn check_conflicts(&self, change: &RecordedChange) -> Result<()> {
        let conflict =
            |operation, message| backend_error(operation, ErrorKind::AlreadyExists, message);
        match change {
            RecordedChange::AddVeth(pair) if self.link(&pair.name).await?.is_some() => {
                let message = format!("a link {} exists that arpanet2 has not created", pair.name);
                let hint = format!("delete it: ip link del {}", pair.name);
                Err(conflict("add a link", message).with_hint(hint))
            }
            RecordedChange::AddRoute(route) => {
                let all = self.routes().await?;
                let key = |other: &crate::Route| (other.destination, other.table, other.metric);
                let Some(other) = all.iter().find(|other| key(other) == key(route)) else {
                    return Ok(());
                };
                let message = format!("the route \"{route}\" would replace the route \"{other}\"");
                Err(conflict("add a route", message))
            }
            _ => Ok(()),
        }
    }

    async fn apply(&self, change: &RecordedChange) -> Result<()> {
        match change {
            RecordedChange::AddRule(rule) => self.add_rule(rule).await,
            RecordedChange::DeclareRulesWithin(_) => Ok(()),
            RecordedChange::AddRoute(route) => self.set_route(route).await,
            RecordedChange::AddVeth(pair) => {
                // An existing link belongs to arpanet2: `check_conflicts` has rejected all others.
                self.delete_link(&pair.name).await?;
                let far = Namespace::open(&pair.peer_namespace)?;
                let end = |name: &str, at: &Namespace| {
                    VethEnd::new(name, at).mac(pair.mac).mtu(pair.mtu).no_arp()
                };
                self.add_veth(
                    &end(&pair.name, self.namespace()),
                    &end(&pair.peer_name, &far),
                )
                .await
            }
            RecordedChange::AddAddress { link, address } => self.add_address(link, *address).await,
            RecordedChange::PinNamespace { path } => match Namespace::open(path) {
                Ok(_) => Ok(()),
                Err(_) => Namespace::create()?.pin(path),
            },
        }
    }

    async fn undo(&self, change: &RecordedChange) -> Result<()> {
        match change {
            RecordedChange::AddRule(rule) => self.delete_rule(rule).await,
            RecordedChange::DeclareRulesWithin(declared) => {
                let rules = self.rules().await?;
                for rule in rules.iter().filter(|rule| is_within(declared, rule)) {
                    self.delete_rule(rule).await?;
                }
                Ok(())
            }
            RecordedChange::AddRoute(route) => self.delete_route(route).await,
            RecordedChange::AddVeth(pair) => self.delete_link(&pair.name).await,
            RecordedChange::AddAddress { link, address } => {
                self.delete_address(link, *address).await
            }
            RecordedChange::PinNamespace { path } => destroy_namespace(path).await,
        }
    }
}

/// Whether the pair exists with both ends connected to each other.
async fn has_veth(host: &Netlink, pair: &VethPair) -> Result<bool> {
    let Some(near) = host.link(&pair.name).await? else {
        return Ok(false);
    };
    let Ok(namespace) = Namespace::open(&pair.peer_namespace) else {
        return Ok(false);
    };
    let Some(far) = namespace.netlink()?.link(&pair.peer_name).await? else {
        return Ok(false);
    };
    Ok(near.peer == Some(far.index)
        && far.peer == Some(near.index)
        && near.mac == Some(pair.mac)
        && !near.arp)
}

/// Deletes the links first, because the kernel deletes the namespace and its links asynchronously.
async fn destroy_namespace(path: &Path) -> Result<()> {
    if let Ok(namespace) = Namespace::open(path) {
        let netlink = namespace.netlink()?;
        let links = netlink.links().await?;
        for link in links.iter().filter(|link| link.name != "lo") {
            netlink.delete_link(&link.name).await?;
        }
    }
    Namespace::unpin(path)
}
