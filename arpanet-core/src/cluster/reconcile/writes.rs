//! Sends writes to discovery together. Each one waits for the most distant member, so a sequence would cost a round trip for each.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde::Serialize;

use super::applied::AppliedContainers;
use super::report::ReconcileReport;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::discovery::Instance;
use crate::{AppAddr, Claim, ContainerName, Discovery, InstanceId, Result};

/// Limits the burst of a node that publishes all of its containers.
const MAX_CONCURRENT_WRITES: usize = 16;

async fn send_together<W: Future>(writes: Vec<W>) -> Vec<W::Output> {
    stream::iter(writes)
        .buffered(MAX_CONCURRENT_WRITES)
        .collect()
        .await
}

#[derive(Debug)]
enum Write {
    Publish(String, Bytes),
    Retract(String),
    Register(Instance),
    Deregister(InstanceId),
}

impl Write {
    pub(crate) async fn send(&self, discovery: &dyn Discovery) -> Result<()> {
        match self {
            Self::Publish(key, value) => {
                let result = discovery.publish(key, value.clone()).await?;
                if !result.unacknowledged.is_empty() {
                    tracing::debug!(?result.unacknowledged, key, "some members have not acknowledged a claim yet");
                }
                Ok(())
            }
            Self::Retract(key) => discovery.retract(key).await,
            Self::Register(instance) => discovery.register(instance.clone()).await.map(drop),
            Self::Deregister(id) => discovery.deregister(id).await,
        }
    }
}

/// What gets the error of a write in the [`ReconcileReport`].
#[derive(Debug, Clone)]
pub(crate) enum Subject {
    Container(ContainerName),
    Reservation(AppAddr),
    Registration(InstanceId),
    Other,
}

impl Subject {
    pub(crate) fn report(self, report: &mut ReconcileReport, error: crate::Error) {
        match self {
            Self::Container(name) => drop(report.container_errors.insert(name, error)),
            Self::Reservation(addr) => drop(report.reservation_errors.insert(addr, error)),
            Self::Registration(id) => drop(report.registration_errors.insert(id, error)),
            Self::Other => report.other_errors.push(error),
        }
    }
}

/// Claims, instances and records of ingress that can be written in any order.
#[derive(Debug, Default)]
pub(crate) struct Writes(Vec<(Write, Subject)>);

impl Writes {
    pub(super) fn removing<'a>(
        instances: impl IntoIterator<Item = &'a InstanceId>,
        claims: impl IntoIterator<Item = &'a String>,
    ) -> Self {
        let instances = instances.into_iter().cloned().map(Write::Deregister);
        let all = instances.chain(claims.into_iter().cloned().map(Write::Retract));
        Self(all.map(|write| (write, Subject::Other)).collect())
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds an instance, unless it is registered already.
    pub(crate) fn register(
        &mut self,
        applied: &mut AppliedContainers,
        instance: Instance,
        subject: Subject,
    ) {
        let registered = applied.instances.entry(instance.id.clone()).or_default();
        if registered.as_ref() != Some(&instance) {
            *registered = None;
            self.0.push((Write::Register(instance), subject));
        }
    }

    /// Adds a record or its removal, unless it is published already.
    fn set_record(&mut self, applied: &mut AppliedContainers, key: String, value: Option<Bytes>) {
        let published = applied.records_like(&key).entry(key.clone()).or_default();
        if value.is_none() || *published != value {
            *published = None;
            let write = match value {
                Some(value) => Write::Publish(key, value),
                None => Write::Retract(key),
            };
            self.0.push((write, Subject::Other));
        }
    }

    /// Adds a claim, unless it is published already.
    pub(super) fn add_claim(
        &mut self,
        node: &NodeContext,
        applied: &mut AppliedContainers,
        report: &mut ReconcileReport,
        claim: &Claim,
        subject: Subject,
    ) {
        let value = {
            let mut view = node.view();
            let claim = view.bindings().with_network(claim);
            record::encode(&view.claims.claim_record(&claim))
        };
        let value = match value {
            Ok(value) => value,
            Err(error) => return subject.report(report, error),
        };
        let key = record::claim_key(claim.addr.ip(), &claim.container);
        let published = applied.claims.entry(key.clone()).or_default();
        if published.as_ref() != Some(&value) {
            *published = None;
            self.0.push((Write::Publish(key, value), subject));
        }
    }

    /// Sends the writes, and records their results. Returns whether all have succeeded.
    pub(super) async fn send(
        self,
        node: &NodeContext,
        applied: &mut AppliedContainers,
        report: &mut ReconcileReport,
    ) -> bool {
        let discovery = &*node.discovery;
        let sends = self.0.into_iter().map(|(write, subject)| async move {
            let result = write.send(discovery).await;
            (result.map(|()| write), subject)
        });
        let outcomes = send_together(sends.collect()).await;
        let have_succeeded = outcomes.iter().all(|(result, _)| result.is_ok());
        for (result, subject) in outcomes {
            match result {
                Ok(Write::Publish(key, value)) => {
                    drop(applied.records_like(&key).insert(key, Some(value)))
                }
                Ok(Write::Retract(key)) => drop(applied.records_like(&key).remove(&key)),
                Ok(Write::Register(instance)) => {
                    (applied.instances).insert(instance.id.clone(), Some(instance));
                }
                Ok(Write::Deregister(id)) => drop(applied.instances.remove(&id)),
                Err(error) => subject.report(report, error),
            }
        }
        have_succeeded
    }
}

/// Writes in two steps, so that other nodes get what is added before they lose what it replaces.
#[derive(Debug, Default)]
pub(super) struct Replacement {
    pub(super) additions: Writes,
    pub(super) removals: Writes,
}

impl Replacement {
    /// Adds the writes that replace all records of this node whose keys start with `prefix`.
    pub(super) fn set_records(
        &mut self,
        node: &NodeContext,
        applied: &mut AppliedContainers,
        prefix: &str,
        records: &BTreeMap<impl Display, impl Serialize>,
    ) -> Result<()> {
        let mut stale = BTreeSet::from_iter(applied.records_like(prefix).keys().cloned());
        stale.extend(node.view().records.keys_of(node.addr, prefix).cloned());
        for (name, value) in records {
            let (key, value) = (format!("{prefix}{name}"), record::encode(value)?);
            stale.remove(&key);
            self.additions.set_record(applied, key, Some(value));
        }
        for key in stale {
            self.removals.set_record(applied, key, None);
        }
        Ok(())
    }
}
