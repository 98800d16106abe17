//! Deploys, moves, uploads and failover, which other steps can interrupt.

use std::time::Duration;

use arpanet_core::relocation::MoveGoal;
use arpanet_testkit::engine::DATA_LINK;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::reads::with_reads;
use super::{Run, service_of};
use crate::cluster::wait;
use crate::prunes::with_prunes;

impl Run {
    /// Begins a deploy of a good or a broken version. The next step follows at once, or when `up` has ended.
    pub(super) async fn deploy(&mut self) {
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
        let [entry, restarted] = [(); 2].map(|()| self.random_entry());
        let limit = Duration::from_millis(self.random.random_range(0..14_000));
        let serving = |run: &Self| {
            let all = run.containers().into_iter().map(|it| it.1);
            let all = all
                .filter(|it| service_of(it) == "web" && it.state == "running" && !it.is_unhealthy);
            all.filter(|it| it.body["Healthcheck"].is_null() && !it.name.contains(".old-"))
                .count()
        };
        let is_settled = self.is_whole()
            && serving(self) == 3
            && self
                .containers()
                .iter()
                .filter(|it| service_of(&it.1) == "web")
                .count()
                == 3;
        let (docker, services) = (self.cluster.docker(entry), [service]);
        docker.begin_compose_run();
        let up = with_reads(
            &self.cluster,
            entry,
            limit.as_millis() as u64,
            docker.up(&services),
        );
        let prune_time = Duration::from_millis(self.random.random_range(0..14_000));
        let prune = async {
            if prune_time < limit {
                sleep(prune_time).await;
                self.prune_engines().await;
            }
        };
        let (outcome, ()) = tokio::join!(timeout(limit, up), prune);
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

    /// Begins moves. A fault follows after some time, or in the middle of a request to an engine.
    pub(super) async fn move_containers(&mut self, entry: usize) {
        let [target, paused] = [(); 2].map(|()| self.random.random_range(0..3));
        let goal = match self.random.random_range(0..8) {
            0 => MoveGoal::Rebalance,
            1 => self.cluster.evacuation(target, None),
            2 => self.cluster.to("shop-job-1", target),
            3 => self.cluster.to("shop-web-1", target),
            4 | 5 => self.cluster.to("shop-queue-1", target),
            _ => self.cluster.to("shop-db-1", target),
        };
        self.note_move();
        if self.is_whole() && self.random.random_ratio(1, 3) {
            return self.move_during_prunes(entry, goal, target).await;
        }
        let (step, mut pause) = (self.random.random_range(0..20), None);
        let limit = Duration::from_millis(self.random.random_range(0..8_000));
        let paused = self.cluster.hosts[paused].engine.state().pause_after(step);
        tokio::select! {
            biased;
            outcome = timeout(limit, self.cluster.relocate_volumes(entry, goal.clone())) => {
                println!("{goal:?} on {entry}: {outcome:?} after {limit:?}");
            }
            guard = paused => {
                println!("{goal:?} on {entry}: interrupted at step {step}");
                pause = Some(guard);
            }
        }
        let victim = self.random_entry();
        match self.random.random_range(0..6) {
            0 => self.cut_off(victim).await,
            1 => self.power_off(victim).await,
            2..5 => self.prune_engines().await,
            _ => {}
        }
        drop(pause);
        wait(*[0, 5, 62, 80].choose(&mut self.random).unwrap()).await;
    }

    async fn move_during_prunes(&mut self, entry: usize, goal: MoveGoal, paused: usize) {
        println!("{goal:?} on {entry} during prunes");
        self.note_prune();
        let gaps = [(); 6].map(|()| self.random.random_range(0..4));
        let moving = self.cluster.relocate_volumes(entry, goal);
        let _ = with_prunes(&self.cluster, (paused, gaps), moving).await;
        wait(5).await;
        for host in &self.cluster.hosts {
            // The ledger finds out whether they have deleted too much.
            let state = &mut *host.engine.state();
            (state.removed_containers, state.removed_data) = Default::default();
        }
    }

    /// Stops the database, and copies its current table into it, as `compose cp` does with a backup.
    pub(super) async fn restore_table(&mut self, entry: usize) {
        let ([(host, container)], true) = (&self.containers_of("db")[..], self.is_connected())
        else {
            return;
        };
        let (docker, id) = (self.cluster.docker(entry), &container.id);
        if container.state != "running" || docker.act("stop", id).await.is_err() {
            return;
        }
        let places = [
            ("/data", "table"),
            ("/", "data/table"),
            (DATA_LINK, "table"),
            ("/", "link/table"),
        ];
        let (directory, name) = *places.choose(&mut self.random).unwrap();
        println!("copy {name} to {directory}");
        let table = self.read_table(*host, container);
        let files = [(name, table.as_str()), ("settings", "x")];
        docker.upload(id, directory, &files).await.unwrap();
        docker.act("start", id).await.unwrap();
    }

    /// The stateless containers of a dead host return with their host names, although the other engines are pruned meanwhile.
    pub(super) async fn fail_over(&mut self, host: usize) {
        if !(self.is_calm && self.is_whole()) {
            return;
        }
        wait(5).await;
        let host_names = |run: &Self| {
            let mut stateless = [run.containers_of("web"), run.containers_of("job")].concat();
            stateless.retain(|(_, container)| container.is_running());
            let mut names =
                Vec::from_iter(stateless.iter().map(|it| it.1.body["Hostname"].to_string()));
            names.sort();
            names
        };
        let before = host_names(self);
        self.power_off(host).await;
        self.prune_engines().await;
        wait(80).await;
        assert_eq!(host_names(self), before);
    }
}
