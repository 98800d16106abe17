//! Chooses the node that sends, and lets it send.
//!
//! Each node that has ever sent has a *record* of what it has reported. The live one with the lowest address sends.
//! So a node that lacks the receivers, such as one of an earlier version, never keeps the others from sending.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_client::alerts::AlertFormat;
use arpanet_client::problems::{Problem, ProblemKind};
use arpanet_core::{NodeAddr, Result};
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::incidents::{self, Incidents, Reported};
use crate::message::Message;
use crate::receivers::Alerts;
use crate::webhook::Webhook;

/// Followed by the address of a node. The secret has the problems that it has reported and that are not over, and its failed requests.
const RECORDS: &str = "alerts/senders/";
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A longer time between two polls, as after a suspend, counts only up to this limit.
const MAX_ELAPSED: Duration = Duration::from_secs(15);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Doubles after each failure, up to 320 s.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_DOUBLINGS: u32 = 6;
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60 * 60);
/// One lost request is no problem for `status`.
const TOLERATED_FAILURES: u32 = 1;
/// Before it sends, a node waits two polls for each live one with a lower address, but for at most this number of them.
const MAX_RANK: usize = 3;

/// The cluster as one node sees it.
#[derive(Debug)]
pub struct Snapshot {
    /// The cluster's id.
    pub cluster: String,
    /// The name of this node.
    pub node_name: String,
    /// The nodes that are out of service.
    pub drained: BTreeSet<NodeAddr>,
    /// All problems.
    pub problems: Vec<Problem>,
}

/// What one node has sent to one receiver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    reported: Reported,
    pub(crate) failure: Option<String>,
}

/// By the names of the receivers.
type Record = BTreeMap<String, Progress>;

/// What the sender keeps in memory about one receiver.
struct Channel {
    webhook: Webhook,
    incidents: Incidents,
    failures: u32,
    next_request: Instant,
}

/// The effect of one poll on the records.
#[derive(Default)]
struct Outcome {
    begun: Reported,
    ended: Reported,
    failure: Option<String>,
}

impl Channel {
    fn new(webhook: Webhook) -> Self {
        Self {
            webhook,
            incidents: Incidents::default(),
            failures: 0,
            next_request: Instant::now(),
        }
    }

    /// Sends what is due. Returns `None` while it waits for a retry, or for the next heartbeat.
    async fn step(
        &mut self,
        name: &str,
        snapshot: &Snapshot,
        elapsed: Duration,
        reported: &Reported,
    ) -> Option<Outcome> {
        let (mut problems, is_heartbeat) = (
            snapshot.problems.clone(),
            self.webhook.format == AlertFormat::Heartbeat,
        );
        let is_own = |problem: &Problem| {
            problem.kind == ProblemKind::Alerts
                && problem.subjects.iter().any(|subject| subject.id == name)
        };
        problems.retain(|problem| !is_heartbeat && !is_own(problem));
        let present = incidents::group(&problems, &self.webhook.scope);
        let changes = self
            .incidents
            .observe(present, elapsed, &snapshot.drained, reported);
        let start = Instant::now();
        if changes.is_empty() && !is_heartbeat {
            self.failures = 0;
            return Some(Outcome::default());
        } else if start < self.next_request {
            return None;
        }
        let answer = self
            .webhook
            .send(&Message::new(
                &snapshot.cluster,
                &snapshot.node_name,
                &changes,
            ))
            .await;
        if answer.is_accepted {
            self.incidents.confirm(&changes);
            // A monitor with a period of a minute must not miss a beat.
            let pause = if is_heartbeat {
                HEARTBEAT_INTERVAL - POLL_INTERVAL * 2
            } else {
                Duration::ZERO
            };
            (self.failures, self.next_request) = (0, start + pause);
            return Some(Outcome {
                begun: changes.messages(),
                ended: changes.ended,
                failure: None,
            });
        }
        tracing::warn!(
            receiver = name,
            error = answer.text,
            "could not send an alert"
        );
        let limit = if is_heartbeat {
            HEARTBEAT_INTERVAL
        } else {
            Duration::MAX
        };
        let pause = (FIRST_RETRY * 2u32.pow(self.failures.min(MAX_DOUBLINGS))).min(limit);
        self.next_request = Instant::now() + pause.max(answer.retry_after.min(MAX_RETRY_AFTER));
        self.failures += 1;
        (self.failures > TOLERATED_FAILURES).then(|| Outcome {
            failure: Some(answer.text),
            ..Outcome::default()
        })
    }
}

impl Alerts {
    pub(crate) fn records(&self) -> BTreeMap<NodeAddr, Record> {
        let all = self.secrets.list::<Record>(RECORDS).into_iter();
        all.filter_map(|(node, record)| Some((node.parse().ok()?, record)))
            .collect()
    }

    /// Writes only the records that change. So both sides of a partition keep what they have reported.
    pub(crate) async fn change_records(
        &self,
        change: impl Fn(NodeAddr, &mut Record),
    ) -> Result<()> {
        let mut result = Ok(());
        for (node, mut record) in self.records() {
            change(node, &mut record);
            record.retain(|_, progress| *progress != Progress::default());
            result = result.and(self.secrets.put(&format!("{RECORDS}{node}"), &record).await);
        }
        result
    }

    /// Sends the alerts whenever it is this node's turn, until it is cancelled. Without receivers, it calls neither function.
    pub async fn run<'a>(
        &self,
        live_nodes: impl Fn() -> Vec<NodeAddr>,
        read_snapshot: impl Fn() -> BoxFuture<'a, Result<Snapshot>>,
    ) {
        let (mut channels, mut turns, mut last_poll) =
            (BTreeMap::<String, Channel>::new(), 0, Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let elapsed = std::mem::replace(&mut last_poll, Instant::now())
                .elapsed()
                .min(MAX_ELAPSED);
            let (webhooks, records) = (self.webhooks(), self.records());
            let mut earlier_nodes = if webhooks.is_empty() {
                Vec::new()
            } else {
                live_nodes()
            };
            earlier_nodes.retain(|node| *node < self.node);
            let is_first = !webhooks.is_empty()
                && !earlier_nodes.iter().any(|node| records.contains_key(node));
            turns = if is_first { turns + 1 } else { 0 };
            if turns <= 2 * earlier_nodes.len().min(MAX_RANK) {
                channels.clear();
                continue;
            } else if channels.is_empty() {
                // This node can have missed what another one has reported.
                self.secrets.sync().await;
            }
            channels.retain(|name, channel| webhooks.get(name) == Some(&channel.webhook));
            for (name, webhook) in webhooks {
                channels
                    .entry(name)
                    .or_insert_with(|| Channel::new(webhook));
            }
            if let Err(error) = async {
                self.send(&mut channels, &read_snapshot().await?, elapsed)
                    .await
            }
            .await
            {
                tracing::warn!(%error, "could not read the problems, or store the state of alerts");
            }
        }
    }

    async fn send(
        &self,
        channels: &mut BTreeMap<String, Channel>,
        snapshot: &Snapshot,
        elapsed: Duration,
    ) -> Result<()> {
        // A removed node must not make a monitor believe that the cluster is alive.
        if snapshot
            .problems
            .iter()
            .any(|problem| problem.kind == ProblemKind::Removed)
        {
            return Ok(());
        }
        let records = self.records();
        if !records.contains_key(&self.node) {
            // Full disks must not stop the alerts, and the value applies even then.
            let _ = self
                .secrets
                .put(&format!("{RECORDS}{}", self.node), &Record::new())
                .await;
        }
        let steps = channels.iter_mut().map(|(name, channel)| {
            let all = records.values().filter_map(|record| record.get(name));
            // Both sides of a partition can have reported an incident, each with its own messages.
            let mut reported = Reported::new();
            for (key, messages) in all.flat_map(|progress| progress.reported.clone()) {
                reported.entry(key).or_default().extend(messages);
            }
            async move {
                Some((
                    name,
                    channel.step(name, snapshot, elapsed, &reported).await?,
                ))
            }
        });
        let outcomes = join_all(steps).await;
        self.change_records(|node, record| {
            for (name, outcome) in outcomes.iter().flatten() {
                let progress = record.entry((*name).clone()).or_default();
                progress
                    .reported
                    .retain(|key, _| !outcome.ended.contains_key(key));
                if node == self.node {
                    progress.reported.extend(outcome.begun.clone());
                    progress.failure.clone_from(&outcome.failure);
                }
            }
        })
        .await
    }
}
