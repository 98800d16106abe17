//! Selects the containers, claims and instances that one reconciliation handles.
//!
//! Usually these are only the changed ones. After a start, an error, a cancellation or a drain, all of them are checked.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};

use ipnet::Ipv4Net;

use super::applied::{AppliedContainers, ContainerFootprint};
use super::resolvers::ContainerResolvers;
use crate::addr::OVERLAY;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::cluster::traffic::DesiredContainer;
use crate::{Claim, ContainerName, InstanceId};

/// The work of one reconciliation, from a consistent state of the node.
#[derive(Debug, Default)]
pub(super) struct ReconcileScope {
    /// Containers to check, including removed ones.
    pub(super) names: BTreeSet<ContainerName>,
    /// Those of them that have not exited.
    pub(super) desired: Vec<DesiredContainer>,
    /// Claims of reservations, by record key.
    pub(super) reservations: BTreeMap<String, Claim>,
    pub(super) registrations: BTreeSet<InstanceId>,
    /// Keys of claims that nothing needs any more.
    pub(super) stale_claims: BTreeSet<String>,
    /// Keys of claims whose address another container name claims now. They are retracted last, so that the address keeps its routes.
    pub(super) replaced_claims: BTreeSet<String>,
    pub(super) stale_instances: BTreeSet<InstanceId>,
    /// The instances under the earlier name of a container. They are deregistered last, so that its other names stay in DNS.
    pub(super) renamed_instances: BTreeSet<InstanceId>,
}

impl ReconcileScope {
    /// Takes the pending changes. Unless the caller then sets `containers_current`, the next scope is complete.
    pub(crate) fn take(
        node: &NodeContext,
        applied: &mut AppliedContainers,
        resolvers: &ContainerResolvers,
    ) -> Self {
        let view = &mut *node.view();
        view.local_claims.clock.advance(&view.claims);
        view.host_claims().renew_outdated_claims();
        let mut scope = Self {
            names: view.containers.take_changed(),
            registrations: view.registrations.take_changed(),
            ..Self::default()
        };
        scope.names.append(&mut view.checks.take_changed());
        scope.names.append(&mut resolvers.take_failed());
        let mut ips = view.claims.take_changed_addresses();
        let is_drained = view.is_drained(node.addr);
        let has_drain_changed = replace(&mut applied.is_drained, is_drained) != is_drained;
        // The addresses to check, each with the prefix of its claims' keys.
        let ranges: Vec<(Ipv4Net, String)> =
            if !take(&mut applied.containers_current) || has_drain_changed {
                let attached = applied.attached.keys().map(|(name, _)| name);
                scope.names.extend(
                    view.containers
                        .keys()
                        .chain(applied.footprints.keys())
                        .chain(attached)
                        .cloned(),
                );
                scope.names.extend(resolvers.containers());
                scope
                    .registrations
                    .extend(view.registrations.keys().cloned());
                scope
                    .stale_instances
                    .extend(applied.instances.keys().cloned());
                vec![(OVERLAY, record::CLAIM_PREFIX.to_owned())]
            } else {
                ips.extend(
                    scope
                        .names
                        .iter()
                        .filter_map(|name| applied.footprints.get(name))
                        .flat_map(|footprint| &footprint.ips),
                );
                ips.into_iter()
                    .map(|ip| (ip.into(), format!("{}{ip}/", record::CLAIM_PREFIX)))
                    .collect()
            };
        for (cidr, prefix) in ranges {
            scope.names.extend(
                view.containers
                    .addresses_in(cidr)
                    .flat_map(|(_, names)| names)
                    .cloned(),
            );
            scope
                .reservations
                .extend(view.local_claims.reservation_claims(node.addr, cidr));
            let published = applied
                .claims
                .range(prefix.clone()..)
                .map(|(key, _)| key)
                .take_while(|key| key.starts_with(&prefix));
            scope.stale_claims.extend(
                published
                    .chain(view.records.keys_of(node.addr, &prefix))
                    .cloned(),
            );
        }
        for footprint in scope
            .names
            .iter()
            .filter_map(|name| applied.footprints.remove(name))
        {
            scope.stale_instances.extend(footprint.instances);
        }
        scope
            .stale_instances
            .extend(scope.registrations.iter().cloned());
        scope.stale_instances.retain(|id| {
            applied.instances.contains_key(id) && !view.registrations.contains_key(id)
        });
        scope
            .stale_claims
            .retain(|key| !scope.reservations.contains_key(key));
        view.host_claims().update_claims(&scope.names);
        scope.desired = view.traffic().desired_containers(&scope.names);
        for container in &scope.desired {
            let mut footprint = ContainerFootprint::default();
            for (key, claim) in &container.claims {
                scope.stale_claims.remove(key);
                footprint.ips.push(claim.addr.ip());
            }
            for id in container.instances.keys() {
                scope.stale_instances.remove(id);
                footprint.instances.push(id.clone());
            }
            applied.footprints.insert(container.name.clone(), footprint);
        }
        if node.runtime.is_some() && !view.containers.are_known() {
            for (name, addr) in applied.attached.keys() {
                let key = record::claim_key(addr.ip(node.addr), name);
                scope.stale_claims.remove(&key);
            }
        }
        let claims = scope
            .desired
            .iter()
            .flat_map(|desired| desired.claims.values());
        for claim in claims {
            let prefix = format!("{}{}/", record::CLAIM_PREFIX, claim.addr.ip());
            let same_address = |key: &String| key.starts_with(&prefix);
            let replaced = scope.stale_claims.extract_if(.., same_address);
            scope.replaced_claims.extend(replaced);
        }
        let desired = scope.desired.iter().flat_map(|it| it.instances.values());
        let ips = BTreeSet::from_iter(desired.map(|instance| instance.ip));
        let has_same_address = |id: &InstanceId| {
            let instance = applied.instances.get(id).and_then(Option::as_ref);
            instance.is_some_and(|instance| ips.contains(&instance.ip))
        };
        let renamed = scope.stale_instances.extract_if(.., has_same_address);
        scope.renamed_instances = renamed.collect();
        scope
    }
}
