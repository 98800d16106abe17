//! Sends random commands to random entry nodes, between partitions, power cuts, `forget` and `rejoin`. These also interrupt deploys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::replacement::Suffix;
use arpanet_test_support::engine::{Container, filters};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::timeout;

use crate::client::{Docker, Outcome, Service, id};
use crate::cluster::{SimulatedCluster, simulate_each_seed};

const SEEDS: u64 = 25;
const STEPS: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Up,
    UpService,
    Recreate,
    UpOnOwnEngine,
    Stop,
    RemoveStopped,
    Down,
    DownWithVolumes,
    Remove,
    RemoveExited,
    RemoveWithForce,
    PruneContainers,
    PruneVolumes,
    PruneAllVolumes,
}

fn service_of(container: &Container) -> &str {
    container.body["Labels"]["com.docker.compose.service"]
        .as_str()
        .unwrap()
}

fn has_data(container: &Container) -> bool {
    container.sources().next().is_some()
}

/// Whether a deploy has given a container a suffix.
fn is_in_transit(container: &Container) -> bool {
    Suffix::split(&container.name).1.is_some()
}

struct Run {
    cluster: SimulatedCluster,
    random: StdRng,
    project: Vec<Service>,
    cut: Option<usize>,
    forgotten: Option<usize>,
    /// The containers whose removal an endpoint or engine has acknowledged.
    removed: BTreeSet<String>,
    /// The containers that one engine would have removed, although they were running.
    killed: BTreeSet<String>,
    /// The anonymous volumes of the containers that were removed with their volumes.
    released: BTreeSet<String>,
}

#[test]
fn random_commands_and_failures_lose_no_data() {
    simulate_each_seed(SEEDS, "property", run);
}

async fn run(seed: u64) {
    let mut run = Run {
        cluster: SimulatedCluster::with_versions([
            51,
            if seed.is_multiple_of(2) { 41 } else { 51 },
            51,
        ])
        .await,
        random: StdRng::seed_from_u64(seed),
        project: vec![
            Service::stateless("web", 3).restarting(),
            Service::with_volume("db").restarting(),
            Service::with_path("files", "/srv/files"),
            Service::with_anonymous_volume("queue").restarting(),
            Service::with_nfs("archive"),
        ],
        cut: None,
        forgotten: None,
        removed: BTreeSet::new(),
        killed: BTreeSet::new(),
        released: BTreeSet::new(),
    };
    run.command(Command::Up).await;
    for _ in 0..STEPS {
        run.step().await;
    }
    while run.cut.is_some() || run.hosts_that_are_on().len() < 3 {
        run.repair().await;
    }
    run.check(None).await;
    run.check_last_deploy().await;
}

#[allow(clippy::print_stdout, reason = "the steps explain a failure")]
impl Run {
    fn hosts_that_are_on(&self) -> Vec<usize> {
        (0..3)
            .filter(|host| self.cluster.hosts[*host].node.is_some())
            .collect()
    }

    fn members(&self) -> Vec<usize> {
        (0..3)
            .filter(|host| Some(*host) != self.forgotten)
            .collect()
    }

    /// Returns the containers of all members, as their engines have them.
    fn containers(&self) -> Vec<(usize, Container)> {
        let of_host = |host: usize| {
            self.cluster.hosts[host]
                .engine
                .state()
                .containers
                .clone()
                .into_values()
                .map(move |it| (host, it))
        };
        self.members().into_iter().flat_map(of_host).collect()
    }

    async fn step(&mut self) {
        use Command::*;
        if self.random.random_ratio(1, 6) {
            self.deploy().await;
        }
        let on = self.hosts_that_are_on();
        let host = *on.choose(&mut self.random).unwrap();
        match self.random.random_range(0..30) {
            0..2 if self.cut.is_none() => {
                println!("cut {host}");
                self.cluster.cut(*self.cut.insert(host)).await;
            }
            2..4 if on.len() > 1 => {
                println!("power off {host}");
                self.cluster.power_off(host).await;
            }
            4..6 if on.len() == 2 && self.cut.is_none() && self.forgotten.is_none() => {
                let lost = *self.forgotten.insert(3 - on[0] - on[1]);
                println!("forget {lost}");
                self.cluster
                    .node(host)
                    .forget(self.cluster.hosts[lost].address)
                    .await
                    .unwrap();
            }
            6..11 => self.repair().await,
            11 => self.break_container(host),
            12..14 => self.remove_duplicates(host).await,
            _ => {
                let commands = [
                    Up,
                    Up,
                    Up,
                    UpService,
                    UpService,
                    Recreate,
                    Recreate,
                    UpOnOwnEngine,
                    Stop,
                    RemoveStopped,
                    Down,
                    DownWithVolumes,
                    Remove,
                    RemoveExited,
                    RemoveWithForce,
                    PruneContainers,
                    PruneVolumes,
                    PruneAllVolumes,
                ];
                let command = *commands.choose(&mut self.random).unwrap();
                return self.command(command).await;
            }
        }
        self.check(None).await;
    }

    /// Begins a deploy of a good or a broken version. The next step follows at once, or when `up` has ended.
    async fn deploy(&mut self) {
        let mut service = self.project[0].clone();
        service = service.label("version", &self.random.random::<u32>().to_string());
        let kind = *["good", "good", "exits", "fails"]
            .choose(&mut self.random)
            .unwrap();
        match kind {
            "exits" => service.body["Cmd"] = json!(["exit 1"]),
            "fails" => {
                service = service.label("arpanet.update.timeout", "10s");
                service.body["Healthcheck"] = json!({"Test": ["CMD", "exit", "1"]});
            }
            _ => self.project[0] = service.clone(),
        }
        let on = self.hosts_that_are_on();
        let [entry, restarted] = [(); 2].map(|()| *on.choose(&mut self.random).unwrap());
        let limit = Duration::from_millis(self.random.random_range(0..14_000));
        let serving = |run: &Self| {
            let all = run.containers().into_iter().map(|it| it.1);
            let all = all
                .filter(|it| service_of(it) == "web" && it.state == "running" && !it.is_unhealthy);
            all.filter(|it| it.body["Healthcheck"].is_null() && !it.name.contains(".old-"))
                .count()
        };
        let is_settled = self.cut.is_none()
            && on.len() == 3
            && serving(self) == 3
            && self
                .containers()
                .iter()
                .filter(|it| service_of(&it.1) == "web")
                .count()
                == 3;
        let (docker, services) = (self.cluster.docker(entry), [service]);
        let outcome = timeout(limit, docker.up(&services)).await;
        println!("deploy that {kind} on {entry}: {outcome:?} after {limit:?}");
        assert!(
            !is_settled || serving(self) >= 3,
            "{:#?}",
            self.containers()
        );
        assert!(!is_settled || kind == "good" || outcome != Ok(Ok(())));
        if self.random.random_ratio(1, 3) {
            println!("restart the endpoint of {restarted}");
            self.cluster.stop_endpoint(restarted).await;
            self.cluster.start_endpoint(restarted).await;
        }
    }

    /// Whatever has happened, `up` leaves the requested replicas of the new version, and nothing else.
    async fn check_last_deploy(&self) {
        let service = [self.project[0].clone().label("version", "last")];
        let replicas = || {
            let all = self.containers().into_iter().map(|it| it.1);
            Vec::from_iter(all.filter(|it| service_of(it) == "web"))
        };
        let filter =
            json!({"label": ["com.docker.compose.project", "com.docker.compose.service=web"]});
        let listed = self.cluster.docker(0).list(filter).await;
        let numbers = listed
            .iter()
            .map(|it| it["Labels"]["com.docker.compose.container-number"].as_str());
        if BTreeSet::from_iter(numbers).len() < listed.len() {
            // A partition, or an interruption of a replacement that stops first, has left a number twice. Compose fails on one engine, too.
            self.cluster.docker(0).remove_service("web").await.unwrap();
        }
        self.cluster.docker(1).up(&service).await.unwrap();
        let is_new = |it: &Container| {
            it.state == "running" && !is_in_transit(it) && it.body["Labels"]["version"] == "last"
        };
        assert!(
            replicas().len() == 3 && replicas().iter().all(is_new),
            "{:#?}",
            replicas()
        );
    }

    async fn repair(&mut self) {
        let on = self.hosts_that_are_on();
        if self.cut.take().is_some() {
            println!("heal");
            self.cluster.heal().await;
        } else if let Some(host) = self.members().into_iter().find(|host| !on.contains(host)) {
            println!("power on {host}");
            self.cluster.power_on(host).await;
        } else if let Some(host) = self.forgotten.take() {
            println!("rejoin {host}");
            self.cluster.rejoin(host, on[0]).await;
            // The cluster has given up its removals.
            let state = self.cluster.hosts[host].engine.state();
            self.removed.retain(|id| !state.containers.contains_key(id));
        }
    }

    fn break_container(&mut self, host: usize) {
        let state = &mut *self.cluster.hosts[host].engine.state();
        let running = Vec::from_iter(
            state
                .containers
                .values()
                .filter(|it| it.state == "running")
                .cloned(),
        );
        if let Some(container) = running.choose(&mut self.random) {
            println!("break {} on {host}", container.name);
            match *[None, Some(0), Some(1), Some(137)]
                .choose(&mut self.random)
                .unwrap()
            {
                None => state.set_unhealthy(&container.id, true),
                Some(code) => state.exit(&container.id, code),
            }
        }
    }

    /// Removes everything from a host that another one has, too, as an operator would.
    async fn remove_duplicates(&mut self, host: usize) {
        println!("remove the duplicates of {host}");
        let (engine, all) = (self.cluster.engine(host), self.containers());
        for (_, container) in all.iter().filter(|it| it.0 == host) {
            if all
                .iter()
                .any(|it| it.0 != host && it.1.name == container.name)
            {
                engine.remove(&container.id, "force=1").await.unwrap();
            }
        }
        let others = self.members().into_iter().filter(|it| *it != host);
        let others = Vec::from_iter(others.map(|it| self.cluster.hosts[it].engine.clone()));
        if others
            .iter()
            .any(|it| it.state().volumes.contains_key("shop_db"))
        {
            let _ = engine.send("DELETE /volumes/shop_db").await;
        }
        let state = &mut *self.cluster.hosts[host].engine.state();
        if others
            .iter()
            .any(|it| it.state().content.contains_key("/srv/files"))
            && state
                .containers
                .values()
                .all(|it| service_of(it) != "files")
        {
            state.content.remove("/srv/files");
        }
        (state.removed_containers, state.removed_data) = Default::default();
    }

    async fn send(&mut self, docker: &Docker, command: Command) -> Outcome {
        let service = [self.project.choose(&mut self.random).unwrap().clone()];
        let name = format!("shop-{}-1", service[0].name);
        print!("{}: ", service[0].name);
        match command {
            Command::Up => docker.up(&self.project).await,
            Command::UpService | Command::UpOnOwnEngine => docker.up(&service).await,
            Command::Recreate => docker.converge(&service, true).await,
            Command::Stop => docker.stop().await,
            Command::RemoveStopped => docker.remove_stopped().await,
            Command::Down => docker.down(&[]).await,
            Command::DownWithVolumes => docker.down(&self.project).await,
            Command::Remove => docker.remove(&name, "v=1").await,
            Command::RemoveWithForce => docker.remove(&name, "force=1&v=1").await,
            Command::RemoveExited => {
                for container in docker.list(json!({"status": ["exited"]})).await {
                    docker.remove(id(&container), "v=1").await?;
                }
                Ok(())
            }
            Command::PruneContainers => docker.send("POST /containers/prune").await.map(drop),
            Command::PruneVolumes => docker.send("POST /volumes/prune").await.map(drop),
            Command::PruneAllVolumes => docker
                .send(&format!(
                    "POST /volumes/prune?{}",
                    filters(&json!({"all": ["true"]}))
                ))
                .await
                .map(drop),
        }
    }

    async fn command(&mut self, command: Command) {
        use Command::*;
        let entry = *self.hosts_that_are_on().choose(&mut self.random).unwrap();
        let docker = if command == UpOnOwnEngine {
            self.cluster.engine(entry)
        } else {
            self.cluster.docker(entry)
        };
        let before = self.containers();
        let content = Vec::from_iter(
            self.cluster
                .hosts
                .iter()
                .map(|it| it.engine.state().content.clone()),
        );
        let outcome = self.send(&docker, command).await;
        println!("{command:?} on {entry}: {outcome:?} {}", docker.warnings());
        for removed in docker.removed.lock().iter() {
            self.removed.insert(removed.clone());
            if [
                Up,
                UpService,
                Recreate,
                UpOnOwnEngine,
                Down,
                DownWithVolumes,
                RemoveWithForce,
            ]
            .contains(&command)
            {
                self.killed.insert(removed.clone());
            }
            if [
                RemoveStopped,
                DownWithVolumes,
                Remove,
                RemoveExited,
                RemoveWithForce,
            ]
            .contains(&command)
            {
                let container = before.iter().filter(|it| it.1.id == *removed);
                self.released
                    .extend(container.flat_map(|it| it.1.sources().map(str::to_owned)));
            }
        }
        if command != UpOnOwnEngine {
            self.check_new_containers(&docker, &before, &content);
        }
        self.check(Some(command)).await;
    }

    /// No container silently gets empty data while another member has the real one.
    fn check_new_containers(
        &self,
        docker: &Docker,
        before: &[(usize, Container)],
        content: &[BTreeMap<String, BTreeSet<String>>],
    ) {
        let has_lines =
            |host: usize, source: &str| content[host].get(source).is_some_and(|it| !it.is_empty());
        for created in docker.created.lock().iter() {
            // A rollback removes containers without data.
            let mut all = self.containers().into_iter();
            let Some((host, new)) = all.find(|it| it.1.id == id(created)) else {
                continue;
            };
            let Some(source) = new.sources().next().filter(|it| *it != "shop_archive") else {
                continue;
            };
            // Only the creation of a volume or path needs a warning.
            let is_old = content[host].contains_key(source)
                || before
                    .iter()
                    .any(|it| it.0 == host && it.1.sources().any(|it| it == source));
            let has_other = match source.len() {
                64 => before.iter().any(|(host, old)| {
                    let is_kept =
                        !self.removed.contains(&old.id) || docker.removed.lock().contains(&old.id);
                    service_of(old) == service_of(&new)
                        && is_kept
                        && old.sources().any(|it| has_lines(*host, it))
                }),
                _ => self
                    .members()
                    .into_iter()
                    .any(|host| has_lines(host, source)),
            };
            assert!(
                is_old || !has_other || created["Warnings"].to_string().contains("is new"),
                "{} on {host} is empty",
                new.name
            );
        }
    }

    async fn check(&mut self, command: Option<Command>) {
        self.cluster.settle().await;
        for host in &self.cluster.hosts {
            let state = &mut *host.engine.state();
            for container in std::mem::take(&mut state.removed_containers)
                .iter()
                .filter(|it| has_data(it))
            {
                let is_requested = self.removed.contains(&container.id)
                    || command == Some(Command::PruneContainers);
                let is_allowed = self.killed.contains(&container.id)
                    || (is_requested && !container.is_running());
                assert!(
                    is_allowed,
                    "{} on {} was removed",
                    container.name, host.address
                );
            }
            for volume in std::mem::take(&mut state.removed_data) {
                let is_anonymous = volume.len() == 64;
                let is_allowed = match command {
                    Some(Command::DownWithVolumes | Command::PruneAllVolumes) => true,
                    Some(Command::PruneVolumes) => is_anonymous,
                    _ => is_anonymous && self.released.contains(&volume),
                };
                assert!(
                    is_allowed,
                    "the volume {volume} on {} was deleted",
                    host.address
                );
            }
            let running = state.containers.values().filter(|it| it.state == "running");
            for source in running.flat_map(Container::sources) {
                state
                    .content
                    .entry(source.to_owned())
                    .or_default()
                    .insert("row".to_owned());
            }
        }
        let on = self.hosts_that_are_on();
        if self.cut.is_none() && on == self.members() {
            return self.check_connected_cluster().await;
        }
        // Each node misses another member, unless the cut only separates a host that is off.
        if on != self.members() || self.cut.is_some_and(|host| on.contains(&host)) {
            for host in on {
                assert_ne!(self.cluster.status(host).await, "", "on {host}");
            }
        }
    }

    async fn check_connected_cluster(&self) {
        if self
            .containers()
            .iter()
            .any(|it| is_in_transit(&it.1) || it.1.name.contains('_'))
        {
            tokio::time::sleep(Duration::from_secs(90)).await;
        }
        let containers = self.containers();
        // Only a successor that no client has started can keep a deploy open.
        let open = Vec::from_iter(
            containers
                .iter()
                .map(|it| &it.1)
                .filter(|it| is_in_transit(it)),
        );
        assert!(
            open.iter().all(|it| !it.is_running())
                && (open.is_empty() || open.iter().any(|it| it.state == "created")),
            "{open:#?}"
        );
        let is_starting = containers.iter().any(|it| it.1.state == "created");
        tokio::time::sleep(Duration::from_secs(if is_starting { 70 } else { 6 })).await;
        let is_down = |it: &Container| it.is_expected && (it.state != "running" || it.is_unhealthy);
        let is_twice = |(host, one): &(usize, Container)| {
            let is_placed = |it: &Container| it.body["Labels"]["arpanet.placement.id"].is_string();
            let mut others = containers
                .iter()
                .filter(|it| it.0 != *host && it.1.name == one.name);
            others.any(|it| has_data(one) || is_placed(one) || is_placed(&it.1))
        };
        let exists_twice = |source: &str| {
            let hosts = self.members().into_iter().filter(|host| {
                let state = self.cluster.hosts[*host].engine.state();
                let mut mounted = state.containers.values().flat_map(Container::sources);
                state.volumes.contains_key(source)
                    || state.content.contains_key(source)
                    || mounted.any(|it| it == source)
            });
            hosts.count() > 1
        };
        let is_degraded = containers.iter().any(|it| is_down(&it.1) || is_twice(it))
            || exists_twice("shop_db")
            || exists_twice("/srv/files");
        for host in self.members() {
            let status = self.cluster.status(host).await;
            let states = Vec::from_iter(
                containers
                    .iter()
                    .map(|(host, it)| (host, &it.name, it.state, it.is_expected)),
            );
            assert_eq!(
                !status.is_empty(),
                is_degraded,
                "on {host}: {status}\n{states:?}"
            );
            for service in &self.project[1..] {
                let answers = self.cluster.resolve(host, service.name).await;
                assert!(
                    BTreeSet::from_iter(&answers).len() <= 1,
                    "{} has the hosts {answers:?}\n{states:?}",
                    service.name
                );
            }
        }
    }
}
