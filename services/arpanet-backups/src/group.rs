//! Lets several nodes take the steps of a backup or a restore together. No *participant* begins a step before all have ended the previous one.

use std::collections::BTreeMap;

use arpanet_core::backup::Restored;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataAccess, LockNames};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::context::Context;
use crate::peers::{self, Call, Failure, Reply, Stream};

/// What a participant reports at the end of a step.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Vote {
    /// What the coordinator must lock for the next steps.
    pub(crate) locks: LockNames,
    /// Whether a file has changed while restic was reading the copy.
    pub(crate) is_inconsistent: bool,
    /// The plan of a restore.
    pub(crate) plan: Vec<Restored>,
}

/// The permission for the next step.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Signal {
    /// The [moment](crate::catalog::Snapshot::moment) of the backups that the step makes.
    pub(crate) moment: u64,
    /// Whether all participants pause again.
    pub(crate) repeats: bool,
    /// Whether the participants undo their work instead.
    pub(crate) aborts: bool,
    /// In a restore, the members whose present data is backed up under the name of their group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) leaders: Vec<String>,
    /// In a restore, the members whose present data needs no backup, because their leader has it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) standbys: Vec<String>,
}

/// The side of the coordinator. Dropping it makes the next step of each participant fail.
pub(crate) struct Group<'a> {
    data: &'a DataAccess,
    waiting: Vec<(NodeAddr, Stream)>,
    /// The results of the participants that have ended.
    pub(crate) results: BTreeMap<NodeAddr, Result<Value, Failure>>,
}

impl<'a> Group<'a> {
    /// Returns when each participant has the turn of its node. All coordinators take the turns in the same order.
    pub(crate) async fn begin(
        context: &Context,
        data: &'a DataAccess,
        calls: BTreeMap<NodeAddr, Call>,
    ) -> Self {
        let mut group = Self {
            data,
            waiting: Vec::new(),
            results: BTreeMap::new(),
        };
        for (node, call) in calls {
            match peers::open_if_up(context, data, node, &call).await {
                Ok(mut stream) => {
                    let reply = peers::receive_from(data, node, &mut stream).await;
                    group.note(node, stream, reply);
                }
                Err(error) => _ = group.results.insert(node, Err((&error).into())),
            }
        }
        group
    }

    fn note(&mut self, node: NodeAddr, stream: Stream, reply: Result<Reply>) -> Option<Vote> {
        let result = match reply {
            Ok(Reply::Reached(vote)) => {
                self.waiting.push((node, stream));
                return Some(vote);
            }
            Ok(Reply::Ended(result)) => result,
            Err(error) => Err((&error).into()),
        };
        self.results.insert(node, result);
        None
    }

    /// Lets the participants take a step, and returns the votes of those that continue.
    pub(crate) async fn step_with(&mut self, signal: Signal) -> Vec<Vote> {
        let (data, signal, mut steps) = (self.data, &signal, Vec::new());
        for (node, mut stream) in std::mem::take(&mut self.waiting) {
            steps.push(async move {
                // A participant that has failed meanwhile has sent its error.
                let _ = peers::send(&mut stream, signal).await;
                let reply = peers::receive_from(data, node, &mut stream).await;
                (node, stream, reply)
            });
        }
        let replies = join_all(steps).await.into_iter();
        Vec::from_iter(replies.filter_map(|(node, stream, reply)| self.note(node, stream, reply)))
    }

    pub(crate) async fn step(&mut self) -> Vec<Vote> {
        self.step_with(Signal::default()).await
    }

    /// Same as [`step`](Self::step), for the step that makes backups with this [moment](Signal::moment).
    pub(crate) async fn step_at(&mut self, moment: u64) -> Vec<Vote> {
        let signal = Signal {
            moment,
            ..Signal::default()
        };
        self.step_with(signal).await
    }

    /// Returns when the participants have undone their work.
    pub(crate) async fn abort(&mut self) {
        let signal = Signal {
            aborts: true,
            ..Signal::default()
        };
        self.step_with(signal).await;
    }

    /// Fails with the error of a participant, if any has one.
    pub(crate) fn check(&self) -> Result<()> {
        let mut results = self.results.values();
        match results.find_map(|result| result.as_ref().err()) {
            Some(failure) => Err(failure.clone().into()),
            None => Ok(()),
        }
    }
}

/// The side of one participant.
pub(crate) struct Participant<'a> {
    data: &'a DataAccess,
    coordinator: NodeAddr,
    stream: &'a mut Stream,
    /// Whether the coordinator has aborted the work. After another error, its decision is unknown.
    pub(crate) is_aborted: bool,
}

impl<'a> Participant<'a> {
    pub(crate) fn new(data: &'a DataAccess, coordinator: NodeAddr, stream: &'a mut Stream) -> Self {
        Self {
            data,
            coordinator,
            stream,
            is_aborted: false,
        }
    }

    /// Ends a step, and returns when the next one may begin.
    pub(crate) async fn meet_with(&mut self, vote: Vote) -> Result<Signal> {
        let (node, reply) = (self.coordinator, Reply::Reached(vote));
        let sent = peers::send(self.stream, &reply).await;
        sent.map_err(|source| peers::broken(node, source))?;
        let signal: Signal = peers::receive_from(self.data, node, self.stream).await?;
        self.is_aborted = signal.aborts;
        if signal.aborts {
            return Err(Error::new(ErrorKind::Conflict, "another node has failed"));
        }
        Ok(signal)
    }

    pub(crate) async fn meet(&mut self) -> Result<Signal> {
        self.meet_with(Vote::default()).await
    }

    pub(crate) async fn end(self, result: Result<impl Serialize>) {
        peers::reply(self.stream, result).await;
    }
}
