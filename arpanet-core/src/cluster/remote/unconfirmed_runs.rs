//! Names the containers of `run` calls to other nodes, so that a repeated call creates no second container.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

use crate::runtime::ContainerSpec;
use crate::{ContainerName, NodeAddr, Result};

const MAX_RUNS: usize = 256;

/// The calls without a name whose reply has not arrived, with the names that they were sent with.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedRuns(Mutex<VecDeque<(NodeAddr, ContainerSpec, ContainerName)>>);

/// A running call. Dropping it keeps the name for the next call with the same spec.
pub(crate) struct PendingRun<'a> {
    runs: &'a UnconfirmedRuns,
    node: NodeAddr,
    /// `None` after the reply.
    spec: Option<&'a ContainerSpec>,
    pub(crate) name: ContainerName,
}

impl UnconfirmedRuns {
    pub(crate) fn begin<'a>(
        &'a self,
        node: NodeAddr,
        spec: &'a ContainerSpec,
    ) -> Result<PendingRun<'a>> {
        let mut runs = self.0.lock();
        let index = runs.iter().position(|run| run.0 == node && run.1 == *spec);
        let earlier = index.and_then(|index| runs.remove(index));
        let name = match (&spec.name, earlier) {
            (Some(name), _) => name.clone(),
            (None, Some((_, _, name))) => name,
            // A seeded name would repeat after a restart, and find the earlier container.
            (None, None) => format!("c{:08x}", RandomState::new().hash_one(0) >> 32).parse()?,
        };
        Ok(PendingRun {
            runs: self,
            node,
            spec: spec.name.is_none().then_some(spec),
            name,
        })
    }
}

impl PendingRun<'_> {
    pub(crate) fn confirm(mut self) {
        self.spec = None;
    }
}

impl Drop for PendingRun<'_> {
    fn drop(&mut self) {
        if let Some(spec) = self.spec {
            let mut runs = self.runs.0.lock();
            runs.push_front((self.node, spec.clone(), self.name.clone()));
            runs.truncate(MAX_RUNS);
        }
    }
}
