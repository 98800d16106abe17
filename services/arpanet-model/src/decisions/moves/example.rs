//! A generated cluster, for the benchmark of the planner.

use arpanet_core::NodeAddr;

use super::{MoveCandidate, Planner};
use crate::decisions::fit::Host;
use crate::decisions::placement::Candidate;
use crate::docker::ContainerIdBuf;

/// Nodes whose last one is new. The others have services with five replicas, of which every tenth cannot move.
#[derive(Debug)]
pub struct ExampleCluster(Vec<Host>);

impl ExampleCluster {
    /// Creates it with at least two nodes.
    #[must_use]
    pub fn new(nodes: u8, containers: usize) -> Self {
        let addresses = (1..=nodes).flat_map(|number| format!("0.{number}").parse::<NodeAddr>());
        let mut hosts = Vec::from_iter(addresses.map(|address| {
            let mut candidate = Candidate::new(address, address.to_string());
            candidate.free_memory = u64::MAX;
            Host::new(candidate)
        }));
        for number in 0..containers {
            let service = number / 5;
            let mut movable = MoveCandidate {
                id: ContainerIdBuf(format!("{number:064x}")),
                group: format!("project/service-{service}"),
                is_running: true,
                can_overlap: true,
                obstacle: (service % 10 == 0).then(|| "it uses a volume".to_owned()),
                ..MoveCandidate::default()
            };
            movable.demands.memory = 64 << 20;
            let host = &mut hosts[number % (usize::from(nodes) - 1)];
            host.move_candidates.push(movable);
        }
        Self(hosts)
    }

    /// Plans the evacuation of the first node, and separately a rebalance. Returns the number of moves.
    #[must_use]
    pub fn plan(&self) -> usize {
        let Self(hosts) = self;
        let [mut evacuation, mut rebalance] = [(); 2].map(|()| Planner::new(hosts));
        evacuation.relocate(None, |node, _| node == hosts[0].candidate.address);
        rebalance.rebalance();
        evacuation.moves.len() + rebalance.moves.len()
    }
}
