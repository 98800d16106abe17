//! Compares the histories and the running containers with a [`reference`] model, after random commands on both sides of partitions.
//!
//! Between the commands, deploys fail, prunes run, writes to the disks fail, and hosts lose their power during a deploy on data.

mod commands;
mod reference;
mod releases;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::deployment::RollbackRequest;
use arpanet_testkit::engine::Container;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use self::commands::Step;
use self::reference::{Command, Model};
use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::compose::{service_of, text};

const SEEDS: u64 = 16;
const STEPS: usize = 40;
const DATA_HOST: usize = 2;
/// More than the number of requests that change the engine in a deploy on data.
const DEPLOY_STEPS: usize = 20;

/// The services of a run. Each value is an index of [`Run::models`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Stateless,
    Database,
    Composed,
}

impl Kind {
    const ALL: [Self; 3] = [Self::Stateless, Self::Database, Self::Composed];

    const fn name(self) -> &'static str {
        ["paas/web", "paas/db", "shop/worker"][self as usize]
    }

    fn replica(self, number: u32) -> String {
        format!("{}-{number}", self.name().replace('/', "-"))
    }
}

fn version_of(container: &Container) -> u32 {
    text(container, "version").parse().unwrap()
}

fn number_of(container: &Container) -> u32 {
    let number = text(container, "com.docker.compose.container-number");
    number.parse().unwrap()
}

struct Run {
    cluster: SimulatedCluster,
    random: StdRng,
    models: [Model; 3],
    cut: Option<usize>,
    /// The latest version of any service.
    version: u32,
}

impl Run {
    async fn start(seed: u64) -> Self {
        let mut run = Self {
            cluster: SimulatedCluster::with_images().await,
            random: StdRng::seed_from_u64(seed),
            models: Default::default(),
            cut: None,
            version: 0,
        };
        for kind in Kind::ALL {
            run.command(kind, Step::Deploy, 0, false).await;
        }
        run
    }

    fn model(&mut self, kind: Kind) -> &mut Model {
        &mut self.models[kind as usize]
    }

    /// Returns the containers of a service on all hosts, each with its host.
    fn containers(&self, kind: Kind) -> Vec<(usize, Container)> {
        let hosts = self.cluster.hosts.iter().enumerate();
        let all = hosts
            .flat_map(|(index, host)| host.containers().into_iter().map(move |own| (index, own)));
        Vec::from_iter(all.filter(|(_, own)| kind.name().ends_with(service_of(own))))
    }

    /// Returns the versions in the history of a service, with the current one first.
    async fn history(&self, host: usize, kind: Kind) -> Vec<u32> {
        match self.cluster.api(host).history(kind.name()).await {
            Ok(history) => {
                Vec::from_iter(history.iter().map(|own| own.image[1..].parse().unwrap()))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns the version that has last started on the data.
    fn last_on_data(&self) -> Option<u32> {
        let state = self.cluster.hosts[DATA_HOST].engine.state();
        let all = state.containers.values().chain(&state.removed_containers);
        let started = all.filter(|own| service_of(own) == "db" && own.state != "created");
        started.max_by_key(|own| own.started()).map(version_of)
    }

    fn check_data(&mut self) {
        if let Some(version) = self.last_on_data() {
            self.model(Kind::Database)
                .check_start_on_data(DATA_HOST, version);
        }
    }

    /// Describes how the connected cluster differs from the model.
    async fn difference(&self) -> Option<String> {
        for kind in Kind::ALL {
            let expected = self.models[kind as usize].on(0);
            let mut running = self.containers(kind);
            running.retain(|(_, own)| own.is_running());
            let running = running
                .iter()
                .map(|(_, own)| (number_of(own), version_of(own)));
            let mut running = Vec::from_iter(running);
            running.sort_unstable();
            let differs =
                |actual: &dyn Debug| Some(format!("{kind:?} has {actual:?}, and not {expected:?}"));
            if running != expected.running() {
                return differs(&running);
            }
            for host in 0..3 {
                let history = self.history(host, kind).await;
                if history != expected.history {
                    return differs(&("history", history));
                }
            }
        }
        None
    }

    /// Heals a partition. The cluster must then reach the model's state, and stay there for longer than a repair takes.
    async fn check(&mut self) {
        if self.cut.take().is_some() {
            println!("heal");
            self.cluster.heal().await;
            self.models.iter_mut().for_each(Model::heal);
        }
        for _ in 0..40 {
            if self.difference().await.is_none() {
                break;
            }
            wait(5).await;
        }
        wait(25).await;
        assert_eq!(self.difference().await, None);
        self.check_data();
    }

    async fn step(&mut self) {
        let (host, is_connected) = (self.random.random_range(0..3), self.cut.is_none());
        match self.random.random_range(0..20) {
            0..3 if is_connected => {
                self.check().await;
                println!("cut {host}");
                self.cluster.cut(*self.cut.insert(host)).await;
                self.models.iter_mut().for_each(|model| model.cut(host));
            }
            0..2 | 3 => self.check().await,
            4 | 5 => self.prune().await,
            6 if is_connected => {
                let (step, victim) = (
                    self.random.random_range(0..DEPLOY_STEPS),
                    self.random.random(),
                );
                self.cut_power_during_deploy(host, step, victim).await;
            }
            choice => {
                // Nothing repairs a service of Compose, so its containers would differ after a partition.
                let kinds = [
                    Kind::Stateless,
                    Kind::Stateless,
                    Kind::Database,
                    Kind::Composed,
                ];
                let kind = *kinds[..3 + usize::from(is_connected)]
                    .choose(&mut self.random)
                    .unwrap();
                let step = *Step::ALL.choose(&mut self.random).unwrap();
                self.command_on_disks(kind, step, host, choice).await;
            }
        }
    }

    /// Runs a command, for some choices while the disk of its entry node or all disks fail.
    async fn command_on_disks(&mut self, kind: Kind, step: Step, entry: usize, choice: usize) {
        // Compose sends several requests, so a part of its command could succeed.
        let failing = match choice {
            7 | 8 if kind != Kind::Composed => vec![0, 1, 2],
            9 => vec![entry],
            _ => Vec::new(),
        };
        println!("failing disks: {failing:?}");
        let disks = Vec::from_iter(failing.iter().map(|host| self.cluster.break_disk(*host)));
        self.command(kind, step, entry, disks.len() == 3).await;
        drop(disks);
        self.check_data();
    }

    /// Prunes the containers of all hosts, on their own engines or through an endpoint.
    async fn prune(&mut self) {
        println!("prune");
        let is_through_endpoint = self.random.random();
        for host in 0..3 {
            let docker = match is_through_endpoint {
                true => self.cluster.docker(host),
                false => self.cluster.engine(host),
            };
            docker.send("POST /containers/prune").await.unwrap();
        }
        self.model(Kind::Composed).prune_composed();
        wait(35).await;
    }

    /// Cuts the power of the entry node, or else of the data's host, after this number of changes of the data's engine.
    ///
    /// Returns false if the deploy has ended before.
    async fn cut_power_during_deploy(
        &mut self,
        entry: usize,
        step: usize,
        hits_entry: bool,
    ) -> bool {
        let (kind, victim) = (Kind::Database, if hits_entry { entry } else { DATA_HOST });
        self.command(kind, Step::Start, entry, false).await;
        let (old, new) = (self.model(kind).on(entry).history[0], self.new_version());
        println!("deploy {new} on {entry}, and power off {victim} at step {step}");
        let paused = self.cluster.hosts[DATA_HOST]
            .engine
            .state()
            .pause_after(step);
        let (api, spec) = (self.cluster.api(entry), commands::spec(kind, new));
        let mut deploy = tokio::spawn(async move { api.apply(&spec).await?.finished().await });
        let pause = tokio::select! {
            pause = paused => Some(pause),
            result = &mut deploy => result.unwrap().map(|_| None).unwrap(),
        };
        let is_interrupted = pause.is_some();
        let mut has_succeeded = !is_interrupted;
        if is_interrupted {
            self.cluster.power_off(victim).await;
            drop(pause);
            let result = timeout(Duration::from_secs(60), deploy).await;
            has_succeeded = result.is_ok_and(|result| result.unwrap().is_ok());
            wait(*[0, 30].choose(&mut self.random).unwrap()).await;
            self.cluster.power_on(victim).await;
            wait(40).await;
        }
        let is_in_history = self.history(entry, kind).await[0] == new;
        assert!(is_in_history || !has_succeeded);
        if is_in_history {
            self.model(kind)
                .acknowledge(entry, Command::MightHaveStarted(new));
            let rollback = RollbackRequest::previous();
            let refusal = self.cluster.roll_back(entry, kind.name(), rollback).await;
            assert_eq!(refusal.unwrap_err().kind(), ErrorKind::Conflict);
        }
        self.check_data();
        if is_in_history && !has_succeeded && victim != entry {
            let refusal = self.cluster.apply(entry, &commands::spec(kind, old)).await;
            assert_eq!(refusal.unwrap_err().kind(), ErrorKind::Conflict);
        }
        for step in [Step::Stop, Step::Start, Step::DeployAgain] {
            self.command(kind, step, entry, false).await;
            self.check_data();
        }
        is_interrupted
    }

    /// Returns the numbers of the running replicas of a service, in a connected cluster.
    fn running_numbers(&self, kind: Kind) -> BTreeSet<u32> {
        let all = self.containers(kind).into_iter().map(|(_, own)| own);
        all.filter(Container::is_running)
            .map(|own| number_of(&own))
            .collect()
    }
}

#[test]
fn only_successful_commands_change_what_runs() {
    simulate_each_seed(SEEDS, "property::desired::only", |seed| async move {
        let mut run = Run::start(seed).await;
        for _ in 0..STEPS {
            run.step().await;
        }
        run.check().await;
    });
}

#[tokio::test(start_paused = true)]
async fn no_earlier_version_starts_on_data_after_a_power_cut_at_any_step() {
    for (entry, hits_entry) in [(0, false), (0, true), (DATA_HOST, true)] {
        let (mut run, mut step) = (Run::start(0).await, 0);
        while run.cut_power_during_deploy(entry, step, hits_entry).await {
            step += 1;
            assert!(step < DEPLOY_STEPS, "random runs would miss the last steps");
        }
        run.check().await;
        assert!(step > 4, "the deploy has only {step} steps");
    }
}
