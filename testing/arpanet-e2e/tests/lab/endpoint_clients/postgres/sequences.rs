//! Failures and maintenance in a random order lose no acknowledged write. The pauses of writes are printed.

use std::time::{Duration, Instant};

use arpanet_testkit::random_tests::for_each_seed;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::super::project::Compose;
use super::writers::Writers;
use super::{Database, TIMEOUT, guide};
use crate::test_lab::SEED;
use crate::waiting::{wait_for_text, wait_for_within};

/// The host that replaces a lost one.
const SPARE: &str = "node4";

#[derive(Debug, Clone, Copy)]
enum Event {
    DeathOfLeader,
    DeathOfSynchronousStandby,
    PartitionOfLeader,
    PowerCut,
    Deploy,
    PatchDay,
    Replacement,
}

struct Sequence {
    seed: u64,
    rng: StdRng,
    writers: Writers,
    database: Database,
}

impl Sequence {
    fn without(&self, host: &str) -> Vec<&'static str> {
        let hosts = self.database.hosts.iter().copied();
        hosts.filter(|other| *other != host).collect()
    }

    /// Runs a step, waits for the writers of these hosts, and prints their longest pause.
    #[track_caller]
    fn measure(&self, name: &str, hosts: &[&str], step: impl FnOnce()) {
        let started = Instant::now();
        step();
        self.writers.wait_for_writes(hosts);
        let pause = self.writers.longest_pause(hosts, started);
        eprintln!("seed {}: {name}: writes paused for {pause:.1?}", self.seed);
    }

    /// Takes a host away until the others write again, and brings it back.
    fn lose(&self, name: &str, host: &str, remove: impl FnOnce(), bring_back: impl FnOnce()) {
        let others = self.without(host);
        self.measure(name, &others, remove);
        self.measure("its return", &others, || {
            bring_back();
            self.database.wait_until_whole();
        });
    }

    fn kill(&self, name: &str, host: &str) {
        let lab = &self.database.project.lab;
        self.lose(
            name,
            host,
            || lab.power_off(host),
            || lab.start_with_agent(host),
        );
    }

    fn synchronous_host(&self) -> &'static str {
        let query = "select application_name from pg_stat_replication where sync_state = 'sync'";
        let name = format!("shop-{}-1", self.database.sql(query));
        let mut hosts = self.database.hosts.iter();
        hosts
            .find(|host| self.database.member_on(host) == Some(name.clone()))
            .unwrap()
    }

    fn cut_power(&self) {
        let (lab, hosts) = (&self.database.project.lab, &self.database.hosts);
        self.measure("power cut of all hosts", hosts, || {
            for host in hosts {
                lab.power_off(host);
            }
            for host in hosts {
                lab.start_with_agent(host);
            }
        });
    }

    fn deploy(&self, host: &str) {
        let database = &self.database;
        let ids = "docker compose ps -q db1 db2 db3";
        let (timeline, earlier) = (database.timeline(), database.run(host, ids));
        self.measure("deploy", &database.hosts, || {
            let change = "sed -i 's/environment: {/&VERSION: 2, /' postgres/compose.yaml";
            database.run(host, &format!("{change}; docker compose up -d --wait"));
        });
        let present = database.run(host, ids);
        assert!(present.lines().all(|id| !earlier.contains(id)), "{present}");
        assert_eq!(
            database.timeline(),
            timeline + 1,
            "one change of the leader"
        );
    }

    fn patch(&self, host: &str) {
        let (database, operator) = (&self.database, self.database.other_than(host));
        let follow = |name| {
            let commands = guide(name).replace("--may-stay db", "--may-stay db,writer-node2");
            database.run(operator, &commands.replace("node2", host))
        };
        let role = if host == database.leader_host() {
            "the leader"
        } else {
            "a standby"
        };
        self.measure(&format!("patch day of {role}"), &self.without(host), || {
            follow("sh drain");
            // At a shutdown, systemd stops Docker before the agent.
            database.project.lab.stop_docker(host);
            database.project.lab.reboot(host);
            follow("sh undrain");
        });
    }

    fn replace(&mut self, host: &'static str) {
        let operator = self.database.other_than(host);
        let role = if host == self.database.leader_host() {
            "the leader"
        } else {
            "a standby"
        };
        let others = self.without(host);
        let lab = &self.database.project.lab;
        self.measure(&format!("loss of the host of {role}"), &others, || {
            lab.power_off(host)
        });

        self.database.hosts = [&others[..], &[SPARE]].concat();
        let (database, lab) = (&self.database, &self.database.project.lab);
        self.measure("its replacement", &others, || {
            let is_down = |nodes: &serde_json::Value| {
                let mut nodes = nodes.as_array().unwrap().iter();
                nodes.any(|node| node["name"] == host && node["state"] == "down")
            };
            wait_for_within(
                "the death",
                TIMEOUT,
                || lab.status(operator)["nodes"].clone(),
                is_down,
            );
            let number: u8 = operator.trim_start_matches("node").parse().unwrap();
            let address = SEED.replace("120", &(119 + number).to_string());
            // The lab has no SSH for `add-host`.
            let commands = guide("sh replace");
            let (forget, _) = commands.split_once("arpanet2 add-host").unwrap();
            database.run(operator, &forget.replace("node3", &format!("{host} --yes")));
            lab.arpanet2(SPARE, &format!("server 0.4 Apples 0.{number} {address}"));
            database.wait_until_whole();
        });
        wait_for_text("shop_default", || lab.docker_networks(SPARE));
        self.writers.add(database, SPARE);

        self.measure("return of the forgotten host", &others, || {
            // The node learns that it was removed, so its start can fail.
            lab.try_start_with_agent(host);
            self.writers.wait_for_writes(&others);
            let member = || database.member_on(host);
            wait_for_within("the old member stops", TIMEOUT, member, Option::is_none);
            lab.power_off(host);
        });
    }

    fn apply(&mut self, event: Event) {
        let leader = self.database.leader_host();
        let any_host = *self.database.hosts.choose(&mut self.rng).unwrap();
        let lab = &self.database.project.lab;
        match event {
            Event::DeathOfLeader => self.kill("death of the leader", leader),
            Event::DeathOfSynchronousStandby => {
                self.kill("death of the synchronous standby", self.synchronous_host())
            }
            Event::PartitionOfLeader => self.lose(
                "partition of the leader",
                leader,
                || lab.cut(leader),
                || lab.heal(),
            ),
            Event::PowerCut => self.cut_power(),
            Event::Deploy => self.deploy(any_host),
            Event::PatchDay => {
                let mut hosts = self.database.hosts.clone();
                hosts.shuffle(&mut self.rng);
                for host in hosts {
                    self.patch(host);
                }
            }
            Event::Replacement => self.replace(any_host),
        }
    }
}

fn run_sequence(seed: u64) {
    let started = Instant::now();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut events = [
        Event::DeathOfLeader,
        Event::DeathOfSynchronousStandby,
        Event::PartitionOfLeader,
        Event::PowerCut,
        Event::Deploy,
        Event::PatchDay,
        Event::Replacement,
    ];
    events.shuffle(&mut rng);
    eprintln!("seed {seed}: {events:?}");
    let compose = if seed % 2 == 1 {
        Compose::V2
    } else {
        Compose::V5
    };
    let database = Database::start(compose, 4);
    let writers = Writers::start(&database);
    let mut sequence = Sequence {
        seed,
        rng,
        writers,
        database,
    };
    for event in events {
        sequence.apply(event);
        let Sequence {
            writers, database, ..
        } = &sequence;
        database.wait_until_whole();
        writers.wait_for_writes(&database.hosts);
        let count = writers.assert_none_is_lost(database);
        let elapsed = Duration::from_secs(started.elapsed().as_secs());
        eprintln!(
            "seed {seed}: {event:?}: all {count} acknowledged writes exist, after {elapsed:?}"
        );
    }
}

#[arpanet_live::needs(docker, current-docker, clients, conda, python)]
#[test]
fn no_acknowledged_write_is_lost() {
    for_each_seed(1, ".ci/tests --test lab postgres::sequences", run_sequence);
}
