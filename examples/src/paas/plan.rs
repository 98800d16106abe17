//! Decides the next step of a deployment, without I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use arpanet_core::{ContainerName, NodeAddr, Result};

use super::App;

/// A container of an app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The container's node.
    pub node: NodeAddr,
    /// The container's name.
    pub name: ContainerName,
    /// The [revision](App::revision) from which the container was created.
    pub revision: String,
    /// The container's state.
    pub state: ReplicaState,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaState {
    /// The container runs, and its checks have not passed yet.
    Starting,
    /// The container receives traffic.
    Passing,
    /// The container does not run, fails its checks, or is drained.
    Failed,
}

/// An action on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Starts a replica.
    Start(NodeAddr, ContainerName),
    /// Drains, stops and removes a replica.
    Retire(NodeAddr, ContainerName),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(node, name) => write!(f, "start {name} on {node}"),
            Self::Retire(node, name) => write!(f, "retire {name} on {node}"),
        }
    }
}

/// Returns the next step towards the desired state, or `None` if it is reached or a replica must pass its checks first.
///
/// `nodes` has the nodes that can run replicas, each with its number of containers. Replicas on other nodes are moved.
/// An update adds at most one replica, and retires a passing replica only while more than the desired number pass.
///
/// # Errors
/// If the app's name is too long for the names of containers.
pub fn plan(
    app: &App,
    nodes: &BTreeMap<NodeAddr, usize>,
    replicas: &[Replica],
) -> Result<Option<Step>> {
    let revision = app.revision();
    let is_passing = |replica: &Replica| replica.state == ReplicaState::Passing;
    let is_current = |replica: &Replica| {
        replica.revision == revision
            && replica.state != ReplicaState::Failed
            && nodes.contains_key(&replica.node)
    };
    let passing = replicas.iter().filter(|one| is_passing(one)).count();
    let current: Vec<&Replica> = replicas.iter().filter(|one| is_current(one)).collect();

    let surplus = replicas
        .iter()
        .filter(|one| !is_current(one) || current.len() > app.replicas)
        .filter(|one| !is_passing(one) || passing > app.replicas);
    let least_useful = surplus.min_by_key(|one| {
        let neighbors = replicas.iter().filter(|other| other.node == one.node);
        (
            is_passing(one),
            nodes.contains_key(&one.node),
            is_current(one),
            Reverse(neighbors.count()),
        )
    });
    if let Some(replica) = least_useful {
        return Ok(Some(Step::Retire(replica.node, replica.name.clone())));
    }
    if current.len() >= app.replicas || replicas.len() > app.replicas {
        return Ok(None);
    }

    let emptiest = nodes.iter().min_by_key(|(node, containers)| {
        let neighbors = current.iter().filter(|one| one.node == **node);
        (neighbors.count(), **containers)
    });
    let Some((node, _)) = emptiest else {
        return Ok(None);
    };
    // The same state yields the same name, so a repeated step creates no second container.
    let mut number = 1;
    loop {
        let name = app.container_name(number)?;
        if replicas.iter().all(|one| one.name != name) {
            return Ok(Some(Step::Start(*node, name)));
        }
        number += 1;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use arpanet_core::runtime::ContainerSpec;

    use super::ReplicaState::{Failed, Passing, Starting};
    use super::*;

    const OLD: bool = false;
    const NEW: bool = true;

    /// Plans for two replicas on the nodes 0.1 and 0.2. The existing replicas are named r0, r1 and so on.
    fn next_step(replicas: &[(&str, bool, ReplicaState)]) -> String {
        let app = App {
            name: "web".parse().unwrap(),
            replicas: 2,
            spec: ContainerSpec::image("nginx:1"),
        };
        let nodes = ["0.1", "0.2"].map(|node| (node.parse().unwrap(), 0));
        let replicas = replicas.iter().enumerate();
        let replicas = replicas.map(|(index, &(node, is_new, state))| Replica {
            node: node.parse().unwrap(),
            name: format!("r{index}").parse().unwrap(),
            revision: if is_new { app.revision() } else { "old".into() },
            state,
        });
        match plan(&app, &nodes.into(), &replicas.collect::<Vec<_>>()).unwrap() {
            Some(Step::Start(node, _)) => format!("start on {node}"),
            Some(Step::Retire(_, name)) => format!("retire {name}"),
            None => "wait".to_owned(),
        }
    }

    #[test]
    fn spreads_the_replicas() {
        assert_eq!(next_step(&[]), "start on 0.1");
        assert_eq!(next_step(&[("0.1", NEW, Starting)]), "start on 0.2");
        let [first, second] = ["0.1", "0.2"].map(|node| (node, NEW, Passing));
        assert_eq!(next_step(&[first, second]), "wait");
        assert_eq!(next_step(&[first, second, second]), "retire r1");
    }

    #[test]
    fn retires_an_old_replica_only_after_a_new_one_passes() {
        let [first, second] = ["0.1", "0.2"].map(|node| (node, OLD, Passing));
        assert_eq!(next_step(&[first, second]), "start on 0.1");
        for (new, step) in [
            (("0.1", NEW, Starting), "wait"),
            (("0.1", NEW, Passing), "retire r0"),
            (("0.1", NEW, Failed), "retire r2"),
            (("0.1", OLD, Starting), "retire r2"),
        ] {
            assert_eq!(next_step(&[first, second, new]), step, "{new:?}");
        }
    }

    #[test]
    fn replaces_a_replica_on_a_drained_node_before_it_is_retired() {
        let [first, second, drained] = ["0.1", "0.2", "0.3"].map(|node| (node, NEW, Passing));
        assert_eq!(next_step(&[first, drained]), "start on 0.2");
        assert_eq!(next_step(&[first, drained, second]), "retire r1");
    }
}
