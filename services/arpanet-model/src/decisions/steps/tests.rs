use super::*;
use crate::docker::{ContainerKeyBuf, ContainerNameBuf};

fn member(replica: usize, generation: u64, place: Place) -> Member {
    let id = format!("{replica}v{generation}");
    Member {
        node: "0.1".parse().unwrap(),
        key: ContainerKeyBuf(id.clone()),
        name: ContainerNameBuf(id.clone()),
        id: ContainerIdBuf(id),
        replica: ContainerNameBuf(replica.to_string()),
        place,
        generation: Generation {
            number: generation,
            order: Order::Deploy,
        },
        number: 0,
        config_hash: String::new(),
        revision: String::new(),
        is_from_api: false,
        has_sidecars: false,
        is_applied: false,
        is_monitored: false,
        workload: Workload::Replica,
        former_addresses: Vec::new(),
        has_started: place == Place::Current,
        is_running: place == Place::Current,
        is_broken: false,
        is_lost: false,
        serves_unseen: false,
    }
}

/// Three replicas of the version 1 with successors, of which one does not become ready.
struct Service {
    members: Vec<Member>,
    failing: &'static str,
    steps: usize,
}

impl Service {
    fn new(failing: &'static str) -> Self {
        let pair = |replica| {
            [
                member(replica, 1, Place::Current),
                member(replica, 2, Place::Next),
            ]
        };
        Self {
            members: (0..3).flat_map(pair).collect(),
            failing,
            steps: 0,
        }
    }

    /// Applies steps as one node does, until it is interrupted after `limit` steps in total.
    fn drive(&mut self, requested: Option<&str>, limit: usize) {
        let mut verdicts = BTreeMap::new();
        while self.steps < limit {
            let situation = Situation {
                members: &self.members,
                requested: &Vec::from_iter(requested.map(ContainerKey::new)),
                verdicts: &verdicts,
            };
            let Some((member, action)) = situation.next_step() else {
                return;
            };
            self.steps += 1;
            let id = member.id.clone();
            let member = self
                .members
                .iter_mut()
                .find(|member| member.id == id)
                .unwrap();
            match action {
                Action::Launch => {
                    (member.has_started, member.is_running) = (true, true);
                    let verdict = if id == self.failing {
                        Err(String::new())
                    } else {
                        Ok(())
                    };
                    verdicts.insert(id, verdict);
                }
                Action::Rename(place) => member.place = place,
                Action::Retire => member.is_running = false,
                Action::Remove => self.members.retain(|member| member.id != id),
            }
            for replica in ["0", "1", "2"] {
                let mut all = self
                    .members
                    .iter()
                    .filter(|member| member.replica == replica);
                let serves = |member: &Member| {
                    member.is_running
                        && [Place::Current, Place::Next].contains(&member.place)
                        && member.id != self.failing
                };
                assert!(all.any(serves), "after {action:?}: {:#?}", self.members);
            }
        }
    }

    fn up(&mut self, limit: usize) {
        for id in ["0v2", "1v2", "2v2"] {
            self.drive(Some(id), limit);
        }
    }

    fn settled(&self) -> Vec<&str> {
        assert!(
            (self.members.iter()).all(|member| member.place == Place::Current && member.is_running)
        );
        self.members
            .iter()
            .map(|member| member.id.as_str())
            .collect()
    }
}

#[test]
fn each_replica_serves_after_each_step_and_ends_with_one_version_after_any_interruption() {
    for failing in ["", "0v2", "1v2", "2v2"] {
        for limit in 0..40 {
            let mut service = Service::new(failing);
            service.up(limit);
            service.drive(None, 100);
            service.up(100);
            let expected = match failing {
                "" => ["0v2", "1v2", "2v2"],
                _ => ["0v1", "1v1", "2v1"],
            };
            assert_eq!(service.settled(), expected, "{failing} after {limit} steps");
        }
    }
}

#[test]
fn no_successor_starts_without_a_request() {
    let mut service = Service::new("");
    service.drive(None, 100);
    assert_eq!(service.steps, 0);
}

#[test]
fn a_replica_that_breaks_during_the_deploy_rolls_it_back() {
    let mut service = Service::new("");
    service.drive(Some("0v2"), 100);
    service.members[1].is_broken = true;
    let situation = Situation {
        members: &service.members,
        requested: &[ContainerKey::new("1v2")],
        verdicts: &BTreeMap::new(),
    };
    let expected = (&service.members[1], Action::Rename(Place::Failed));
    assert_eq!(situation.next_step(), Some(expected));
}

#[test]
fn a_rollback_removes_the_replicas_that_the_deploy_has_added() {
    let mut service = Service::new("1v2");
    let mut added = member(3, 2, Place::Next);
    added.generation.order = Order::DeployAdded;
    service.members.push(added);
    service.drive(Some("3v2"), 100);
    service.up(100);
    assert_eq!(service.settled(), ["0v1", "1v1", "2v1"]);
}
