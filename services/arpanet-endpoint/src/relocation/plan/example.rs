//! A generated cluster, for the benchmark of the planner.

use arpanet_core::NodeAddr;

use super::{Host, Planner, Resident};
use crate::placement::Candidate;
use crate::volumes::disk::Disk;

/// Nodes whose last one is new. The others have services with five replicas, of which every tenth cannot move.
#[derive(Debug)]
pub struct ExampleCluster(Vec<Host>);

impl ExampleCluster {
    /// Creates it with at least two nodes.
    #[must_use]
    pub fn new(nodes: u8, containers: usize) -> Self {
        let addresses = (1..=nodes).flat_map(|number| format!("0.{number}").parse::<NodeAddr>());
        let mut hosts = Vec::from_iter(addresses.map(|address| Host {
            candidate: Candidate {
                free_memory: u64::MAX,
                ..Candidate::new(address, address.to_string())
            },
            architecture: "amd64".to_owned(),
            residents: Vec::new(),
            disk: Disk::default(),
        }));
        for number in 0..containers {
            let service = number / 5;
            hosts[number % (usize::from(nodes) - 1)]
                .residents
                .push(Resident {
                    id: format!("{number:064x}"),
                    group: format!("project/service-{service}"),
                    memory: 64 << 20,
                    is_running: true,
                    can_overlap: true,
                    obstacle: service
                        .is_multiple_of(10)
                        .then(|| "it uses a volume".to_owned()),
                    ..Resident::default()
                });
        }
        Self(hosts)
    }

    /// Plans the evacuation of the first node, and separately a rebalance. Returns the number of moves.
    #[must_use]
    pub fn plan(&self) -> usize {
        let (mut evacuation, mut rebalance) = (Planner::new(&self.0), Planner::new(&self.0));
        evacuation.relocate(None, |node, _| node == self.0[0].candidate.address);
        rebalance.rebalance();
        evacuation.moves.len() + rebalance.moves.len()
    }
}
