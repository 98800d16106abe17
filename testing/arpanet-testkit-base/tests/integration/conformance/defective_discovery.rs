//! A discovery backend with one defect.

use std::time::Duration;

use arpanet_core::admission::{ClusterKeys, Membership, PasswordVerifier};
use arpanet_core::discovery::{
    DiscoveryCapabilities, Instance, Member, Record, RecordKey, Selector, ServiceSummary,
    WriteResult,
};
use arpanet_core::roster::{Roster, RosterEntry};
use arpanet_core::watch::{Change, Watch, WatchHub};
use arpanet_core::{Discovery, Error, ErrorKind, InstanceId, NodeAddr, Result, ServiceName};
use arpanet_testkit_base::simulation::MemoryDiscovery;
use async_trait::async_trait;
use bytes::Bytes;

use self::DiscoveryDefect::*;
use crate::conformance::defective::Defective;

/// The defect of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiscoveryDefect {
    WorksBeforeStart,
    StartsEmpty,
    RestartsOnASecondStart,
    AcceptsInstancesOfOthers,
    DropsTags,
    IgnoresDeregistration,
    FailsSecondDeregistration,
    ReturnsUnhealthyInstances,
    ReturnsUnsortedInstances,
    SendsNoChanges,
    IgnoresSelectors,
    AcceptsLongRecords,
    AcceptsInvalidKeys,
    IgnoresRetractions,
    IgnoresPrefixes,
    LeavesWithoutNotification,
    RemovesAliveMembers,
    FailsSecondRemoval,
    AdmitsWithoutApproval,
    IgnoresKeyRotation,
    KeepsKeyAfterRemoval,
}

/// Each defect, and the test that must detect it.
pub(crate) const DEFECTS: &[(DiscoveryDefect, &str)] = &[
    (WorksBeforeStart, "calls_fail_before_the_start"),
    (StartsEmpty, "a_started_node_has_existing_data"),
    (RestartsOnASecondStart, "a_second_start_does_nothing"),
    (AcceptsInstancesOfOthers, "rejects_instances_of_other_nodes"),
    (DropsTags, "replicates_all_fields_of_an_instance"),
    (IgnoresDeregistration, "deregisters_an_instance_everywhere"),
    (
        FailsSecondDeregistration,
        "deregisters_an_instance_everywhere",
    ),
    (
        ReturnsUnhealthyInstances,
        "looks_up_healthy_instances_sorted_by_id",
    ),
    (
        ReturnsUnsortedInstances,
        "looks_up_healthy_instances_sorted_by_id",
    ),
    (SendsNoChanges, "watches_start_with_a_snapshot"),
    (IgnoresSelectors, "watches_a_single_service"),
    (AcceptsLongRecords, "rejects_invalid_records"),
    (AcceptsInvalidKeys, "rejects_invalid_records"),
    (
        IgnoresRetractions,
        "publishes_replaces_and_retracts_records",
    ),
    (IgnoresPrefixes, "watches_records_by_prefix"),
    (
        LeavesWithoutNotification,
        "removes_a_leaving_node_everywhere",
    ),
    (
        RemovesAliveMembers,
        "does_not_remove_alive_or_unknown_members",
    ),
    (FailsSecondRemoval, "removes_a_dead_member_permanently"),
    (AdmitsWithoutApproval, "rejects_taken_addresses_and_names"),
    (IgnoresKeyRotation, "distributes_a_new_key"),
    (KeepsKeyAfterRemoval, "rotates_the_key_after_a_removal"),
];

#[async_trait]
impl Discovery for Defective<MemoryDiscovery, DiscoveryDefect> {
    fn name(&self) -> &'static str {
        "defective"
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        self.inner.capabilities()
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        if self.has(StartsEmpty) && self.inner.members().await.is_err() {
            let _ = tokio::time::timeout(Duration::ZERO, self.inner.start(membership)).await;
            return Ok(());
        }
        if self.has(RestartsOnASecondStart) {
            self.inner.stop().await?;
        }
        self.inner.start(membership).await
    }

    async fn register(&self, mut instance: Instance) -> Result<WriteResult> {
        if self.has(DropsTags) {
            instance.tags.clear();
        }
        let result = self.inner.register(instance).await;
        self.hide_error(AcceptsInstancesOfOthers, ErrorKind::InvalidInput, result)
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        if self.has(IgnoresDeregistration) {
            return self.inner.services().await.map(drop);
        }
        if self.has(FailsSecondDeregistration) {
            let mut watch = self.inner.watch(Selector::All).await?;
            if let Some(Change::Snapshot(all)) = watch.next().await
                && !all.contains_key(id)
            {
                return Err(Error::new(ErrorKind::NotFound, "no such instance"));
            }
        }
        self.inner.deregister(id).await
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        match self.inner.lookup(service).await {
            Err(_) if self.has(WorksBeforeStart) => Ok(Vec::new()),
            Ok(mut found) if self.has(ReturnsUnsortedInstances) => {
                found.reverse();
                Ok(found)
            }
            Ok(_) if self.has(ReturnsUnhealthyInstances) => {
                let mut watch = self.inner.watch(Selector::Service(service.clone())).await?;
                match watch.next().await {
                    Some(Change::Snapshot(all)) => Ok(all.into_values().collect()),
                    _ => Ok(Vec::new()),
                }
            }
            result => result,
        }
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        self.inner.services().await
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.inner.members().await
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        match self.defect {
            SendsNoChanges => {
                self.inner.watch(selector).await?;
                let hub = WatchHub::new();
                let watch = hub.watch();
                // Keeps the hub alive, so that the watch does not close.
                std::mem::forget(hub);
                Ok(watch)
            }
            IgnoresSelectors => self.inner.watch(Selector::All).await,
            _ => self.inner.watch(selector).await,
        }
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.inner.watch_members().await
    }

    async fn publish(&self, key: &str, value: Bytes) -> Result<WriteResult> {
        if self.has(AcceptsLongRecords) && value.len() > 16 * 1024 {
            return Ok(WriteResult::default());
        }
        let result = self.inner.publish(key, value).await;
        self.hide_error(AcceptsInvalidKeys, ErrorKind::InvalidInput, result)
    }

    async fn retract(&self, key: &str) -> Result<()> {
        if self.has(IgnoresRetractions) {
            return self.inner.services().await.map(drop);
        }
        self.inner.retract(key).await
    }

    async fn watch_records(&self, prefix: &str) -> Result<Watch<(NodeAddr, RecordKey), Record>> {
        let prefix = match self.defect {
            IgnoresPrefixes => "",
            _ => prefix,
        };
        self.inner.watch_records(prefix).await
    }

    async fn admit(&self, entry: RosterEntry) -> Result<()> {
        let result = self.inner.admit(entry).await;
        self.hide_error(AdmitsWithoutApproval, ErrorKind::AlreadyExists, result)
    }

    async fn roster(&self) -> Result<Roster> {
        self.inner.roster().await
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        if self.has(FailsSecondRemoval)
            && let Some(entry) = self.inner.roster().await?.entry(node)
            && entry.removed
        {
            return Err(Error::new(ErrorKind::NotFound, "no such member"));
        }
        let result = self.inner.remove_member(node).await;
        self.hide_error(RemovesAliveMembers, ErrorKind::Conflict, result)
    }

    async fn rotate_key(&self, verifier: Option<PasswordVerifier>) -> Result<WriteResult> {
        if self.has(IgnoresKeyRotation) {
            return self.inner.services().await.map(|_| WriteResult::default());
        }
        self.inner.rotate_key(verifier).await
    }

    async fn watch_keys(&self) -> Result<tokio::sync::watch::Receiver<ClusterKeys>> {
        let keys = self.inner.watch_keys().await?;
        if self.has(KeepsKeyAfterRemoval) && self.inner.roster().await?.removal_count() > 0 {
            let mut before = keys.borrow().clone();
            before.key.removal_count = 0;
            return Ok(tokio::sync::watch::channel(before).1);
        }
        Ok(keys)
    }

    async fn leave(&self, limit: Duration) -> Result<()> {
        if self.has(LeavesWithoutNotification) {
            return self.inner.stop().await;
        }
        self.inner.leave(limit).await
    }

    async fn stop(&self) -> Result<()> {
        self.inner.stop().await
    }
}
