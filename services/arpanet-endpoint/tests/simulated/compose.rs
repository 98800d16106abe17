//! `compose up` for services that depend on each other, in the order of Compose 2.40, 5.5 and 5.8, and the programs of their containers.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_testkit::engine::{Container, IMAGE, MISSING_PROGRAM};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use crate::client::{Docker, Outcome, Service, id, label};
use crate::cluster::SimulatedCluster;

/// The time after which a server is ready, and a job ends.
const WORK_TIME: Duration = Duration::from_secs(2);
const UNHEALTHY_TIME: Duration = Duration::from_secs(20);
pub(crate) const EVENTS: &str =
    "GET /events?filters=%7B%22label%22:%5B%22com.docker.compose.project%3Dshop%22%5D%7D";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Started,
    Healthy,
    Completed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    Exits,
    NeverReady,
    CannotStart,
    FitsNoNode,
    HookFails,
}

/// A service of a compose file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    pub(crate) replicas: usize,
    pub(crate) starts_first: bool,
    pub(crate) has_volume: bool,
    /// The name of its volume, if that differs from the name of the service.
    pub(crate) volume: Option<&'static str>,
    pub(crate) container_name: Option<&'static str>,
    pub(crate) port: Option<&'static str>,
    pub(crate) labels: Vec<(&'static str, &'static str)>,
    pub(crate) is_job: bool,
    /// Whether it has a `pre_start` hook, which only Compose 5 runs.
    pub(crate) has_hook: bool,
    /// Each is an earlier service, with the value of `restart`.
    pub(crate) dependencies: Vec<(&'static str, Condition, bool)>,
    /// The service of `network_mode`.
    pub(crate) owner: Option<&'static str>,
    /// The service that must run in its version, or a later one, before it becomes ready.
    pub(crate) needs: Option<&'static str>,
    /// Whether it is the same in all versions.
    pub(crate) is_constant: bool,
    pub(crate) flaw: Option<Flaw>,
}

impl Spec {
    pub(crate) fn server(name: &'static str) -> Self {
        Self {
            name,
            replicas: 1,
            ..Self::default()
        }
    }

    pub(crate) fn sidecar(name: &'static str, owner: &'static str) -> Self {
        Self {
            owner: Some(owner),
            dependencies: vec![(owner, Condition::Started, true)],
            ..Self::server(name)
        }
    }

    pub(crate) fn after(mut self, service: &'static str, condition: Condition) -> Self {
        self.dependencies.push((service, condition, false));
        self
    }

    fn service(&self, version: usize, owner: Option<&str>) -> Service {
        let mut service = match self.has_volume {
            true => Service::with_volume(self.volume.unwrap_or(self.name)),
            false => Service::stateless(self.name, self.replicas),
        };
        let dependencies = self.dependencies.iter().map(|(name, condition, restarts)| {
            let condition = ["started", "healthy", "completed_successfully"][*condition as usize];
            format!("{name}:service_{condition}:{restarts}")
        });
        service = service
            .label(
                "com.docker.compose.depends_on",
                &Vec::from_iter(dependencies).join(","),
            )
            .label(
                "version",
                &if self.is_constant { 0 } else { version }.to_string(),
            )
            .label("needs", self.needs.unwrap_or_default())
            .label("job", &self.is_job.to_string())
            .label("flaw", &format!("{:?}", self.flaw))
            .label(
                "arpanet.update",
                if self.starts_first { "start-first" } else { "" },
            )
            .label("arpanet.update.timeout", "40s");
        service.name = self.name;
        for (name, value) in &self.labels {
            service = service.label(name, value);
        }
        if let Some(port) = self.port {
            service = service.publish(port);
        }
        if !self.is_job {
            service = service.restarting();
        }
        service.body["Image"] = match self.flaw {
            _ if self.is_job => IMAGE,
            Some(Flaw::Exits) => "crashing",
            _ => "never-ready",
        }
        .into();
        match self.flaw {
            Some(Flaw::Exits) if self.is_job => {
                service.body["Cmd"] = json!(["sh", "-c", "echo no such table; sleep 600"])
            }
            Some(Flaw::CannotStart) => service.body["Entrypoint"] = json!([MISSING_PROGRAM]),
            Some(Flaw::FitsNoNode) => service = service.label("arpanet.node", "nowhere"),
            _ => {}
        }
        match owner {
            Some(id) => service.set("NetworkMode", format!("container:{id}").into()),
            None => service,
        }
    }
}

pub(crate) fn text<'a>(container: &'a Container, name: &str) -> &'a str {
    container.body["Labels"][name].as_str().unwrap_or_default()
}

pub(crate) fn service_of(container: &Container) -> &str {
    text(container, "com.docker.compose.service")
}

/// Makes servers ready or unhealthy, and ends jobs and hooks, while a test runs.
pub(crate) async fn with_programs<T>(
    cluster: &SimulatedCluster,
    test: impl Future<Output = T>,
) -> T {
    let mut starts = BTreeMap::new();
    let programs = async {
        loop {
            let all = Vec::from_iter(cluster.hosts.iter().flat_map(|host| host.containers()));
            for host in &cluster.hosts {
                for own in host.containers().iter().filter(|it| it.state == "running") {
                    let age = starts
                        .entry((own.id.clone(), own.started()))
                        .or_insert_with(Instant::now)
                        .elapsed();
                    let is_needed = |other: &Container| {
                        let is_recent = text(other, "version") >= text(own, "version")
                            || text(other, "version") == "0";
                        other.state == "running"
                            && service_of(other) == text(own, "needs")
                            && is_recent
                    };
                    let (mut engine, flaw) = (host.engine.state(), text(own, "flaw"));
                    if age < WORK_TIME {
                    } else if text(own, "job") == "true" {
                        engine.exit(&own.id, flaw.contains("Exits").into());
                    } else if !flaw.contains("NeverReady")
                        && (text(own, "needs").is_empty() || all.iter().any(is_needed))
                    {
                        if own.is_starting || own.is_unhealthy {
                            engine.set_unhealthy(&own.id, false);
                        }
                    } else if own.is_starting && age >= UNHEALTHY_TIME {
                        engine.set_unhealthy(&own.id, true);
                    }
                }
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        result = test => result,
        never = programs => never,
    }
}

pub(crate) struct Compose {
    pub(crate) docker: Docker,
    /// Compose 5 sends one start at a time, and stops a container only once.
    is_version_5: bool,
    /// Up to version 5.5, Compose lists the project before its starts.
    announces_starts: bool,
    /// The option `--wait`.
    pub(crate) waits: bool,
    /// Whether it follows the events of the project, as without `--detach`.
    pub(crate) is_attached: bool,
    /// The option `--remove-orphans`.
    pub(crate) removes_orphans: bool,
    /// The time that each request for a start needs to arrive.
    pub(crate) start_delay: Duration,
    start_lock: Mutex<()>,
}

impl Compose {
    pub(crate) fn new(cluster: &SimulatedCluster, host: usize, is_version_5: bool) -> Self {
        let docker = cluster.docker(host);
        docker.begin_compose_run();
        Self {
            docker,
            is_version_5,
            announces_starts: true,
            waits: false,
            is_attached: false,
            removes_orphans: false,
            start_delay: Duration::ZERO,
            start_lock: Mutex::new(()),
        }
    }

    pub(crate) fn version_5_8(cluster: &SimulatedCluster, host: usize) -> Self {
        let mut compose = Self::new(cluster, host, true);
        (compose.docker.compose_version, compose.announces_starts) = ("v5.8.1", false);
        compose
    }

    /// Returns the listed containers of a service, in the order of their names.
    fn of_service<'a>(all: &'a [Value], name: &str) -> Vec<&'a Value> {
        let is_own = |it: &&Value| {
            label(it, "service") == name && it["Labels"]["com.docker.compose.hook"].is_null()
        };
        let mut own = Vec::from_iter(all.iter().filter(is_own));
        own.sort_by_key(|it| label(it, "container-number"));
        own
    }

    pub(crate) async fn up(&self, project: &[Spec], version: usize) -> Outcome {
        self.docker.begin_compose_run();
        // Compose keeps a connection until it ends.
        let _connection = self.docker.send_and_keep_open("GET /_ping").await;
        self.create_in_run(project, version).await?;
        self.start(project).await
    }

    /// The second half of `up`, or `compose start`.
    pub(crate) async fn start(&self, project: &[Spec]) -> Outcome {
        let filter = [
            "com.docker.compose.project=shop",
            "com.docker.compose.oneoff=False",
        ];
        let filters = json!({"label": filter});
        let listed = &if self.announces_starts {
            self.docker.try_list(filters).await?
        } else {
            self.docker.list_outside_of_run(filters).await?
        };
        let started = &BTreeMap::from_iter(
            project
                .iter()
                .map(|spec| (spec.name, watch::Sender::new(false))),
        );
        let starts = project.iter().map(|spec| async move {
            for (name, ..) in &spec.dependencies {
                drop(started[name].subscribe().wait_for(|it| *it).await);
            }
            let conditions = spec
                .dependencies
                .iter()
                .map(|(name, condition, _)| self.wait_for(listed, name, *condition));
            try_join_all(conditions).await?;
            let mut own = Self::of_service(listed, spec.name);
            own.retain(|it| it["State"] != "running");
            if spec.has_hook && self.is_version_5 && own.len() == spec.replicas {
                self.run_hook(spec).await?;
            }
            for container in own.iter().rev() {
                let _turn = match self.is_version_5 {
                    true => Some(self.start_lock.lock().await),
                    false => None,
                };
                if !self.start_delay.is_zero() {
                    sleep(self.start_delay).await;
                }
                self.docker.act("start", id(container)).await?;
            }
            started[spec.name].send_replace(true);
            Outcome::Ok(())
        });
        let _events = match self.is_attached {
            true => Some(self.docker.send_and_keep_open(EVENTS).await),
            false => None,
        };
        try_join_all(starts).await?;
        if self.waits && !self.announces_starts {
            let all = [filter[0], filter[1], "com.docker.compose.config-hash"];
            self.docker.try_list(json!({"label": all})).await?;
        }
        let servers = project.iter().filter(|spec| self.waits && !spec.is_job);
        try_join_all(servers.map(|spec| self.wait_for(listed, spec.name, Condition::Healthy)))
            .await
            .map(drop)
    }

    pub(crate) async fn create(&self, project: &[Spec], version: usize) -> Outcome {
        self.docker.begin_compose_run();
        self.create_in_run(project, version).await
    }

    async fn create_in_run(&self, project: &[Spec], version: usize) -> Outcome {
        self.docker
            .send(&format!("GET /images/{IMAGE}/json"))
            .await?;
        let existing = self.docker.project().await;
        let is_orphan = |it: &&Value| {
            self.removes_orphans && project.iter().all(|spec| spec.name != label(it, "service"))
        };
        let removals = try_join_all(
            existing
                .iter()
                .filter(is_orphan)
                .map(|it| self.remove(id(it))),
        );
        let creations = self.converge(project, version, &existing);
        if self.is_version_5 {
            return tokio::try_join!(creations, removals).map(drop);
        }
        removals.await?;
        creations.await
    }

    pub(crate) async fn remove(&self, container: &str) -> Outcome {
        self.docker.act("stop", container).await?;
        let line = format!("DELETE /containers/{container}?force=1");
        self.docker.send(&line).await.map(drop)
    }

    pub(crate) async fn converge(
        &self,
        project: &[Spec],
        version: usize,
        existing: &[Value],
    ) -> Outcome {
        let (docker, mut first_ids, mut stopped) =
            (&self.docker, BTreeMap::<_, String>::new(), Vec::new());
        for spec in project {
            let service = spec.service(version, spec.owner.map(|name| &*first_ids[name]));
            let earlier = Self::of_service(existing, spec.name);
            for surplus in earlier.iter().skip(spec.replicas) {
                self.remove(id(surplus)).await?;
            }
            for number in 1..=spec.replicas {
                let old = earlier
                    .iter()
                    .find(|it| label(it, "container-number") == number.to_string());
                let name = format!("shop-{}-{number}", spec.name);
                let name = spec.container_name.map_or(name, str::to_owned);
                let current = match old {
                    None => docker.create(&name, &service.container(number)).await?,
                    Some(old) if label(old, "config-hash") == service.hash() => {
                        let usual = ["running", "created", "restarting", "exited"];
                        if !usual.iter().any(|state| old["State"] == *state) {
                            docker.act("start", id(old)).await?;
                        }
                        id(old).to_owned()
                    }
                    Some(old) => {
                        let restarts = |other: &&Spec| {
                            other
                                .dependencies
                                .iter()
                                .any(|it| it.0 == spec.name && it.2)
                        };
                        let dependents = project.iter().filter(restarts);
                        for dependent in
                            dependents.flat_map(|other| Self::of_service(existing, other.name))
                        {
                            self.stop(id(dependent), &mut stopped).await?;
                        }
                        let temporary = format!("{:.12}_{name}", id(old));
                        let new = docker
                            .create(&temporary, &service.container(number))
                            .await?;
                        docker.inspect(&new).await?;
                        self.stop(id(old), &mut stopped).await?;
                        docker
                            .send(&format!(
                                "DELETE /containers/{}?force={}",
                                id(old),
                                self.is_version_5
                            ))
                            .await?;
                        docker
                            .act(
                                &format!("rename?name={name}"),
                                if self.is_version_5 { &new } else { &temporary },
                            )
                            .await?;
                        new
                    }
                };
                first_ids.entry(spec.name).or_insert(current);
            }
        }
        Ok(())
    }

    async fn stop(&self, container: &str, stopped: &mut Vec<String>) -> Outcome {
        if self.is_version_5 && stopped.iter().any(|it| it == container) {
            return Ok(());
        }
        stopped.push(container.to_owned());
        self.docker.act("stop", container).await
    }

    async fn run_hook(&self, spec: &Spec) -> Outcome {
        let flaw = if spec.flaw == Some(Flaw::HookFails) {
            "Exits"
        } else {
            ""
        };
        let all_labels = json!({
            "com.docker.compose.project": "shop", "com.docker.compose.service": spec.name, "com.docker.compose.hook": "pre_start",
            "job": "true", "flaw": flaw,
        });
        let hook = self
            .docker
            .create("", &json!({"Image": IMAGE, "Labels": all_labels}))
            .await?;
        self.docker.act("start", &hook).await?;
        let exit = self
            .docker
            .send(&format!("POST /containers/{hook}/wait"))
            .await?;
        self.docker.remove(&hook, "").await?;
        (exit["StatusCode"] == 0)
            .then_some(())
            .ok_or_else(|| "pre_start has failed".to_owned())
    }

    async fn wait_for(&self, listed: &[Value], service: &str, condition: Condition) -> Outcome {
        for container in Self::of_service(listed, service)
            .iter()
            .filter(|_| condition != Condition::Started)
        {
            loop {
                sleep(Duration::from_millis(500)).await;
                let state = self.docker.inspect(id(container)).await?["State"].take();
                match (
                    condition,
                    state["Status"] == "exited",
                    state["Health"]["Status"].as_str(),
                ) {
                    (Condition::Completed, true, _) if state["ExitCode"] == 0 => break,
                    (Condition::Healthy, false, Some("healthy")) => break,
                    (Condition::Completed, false, _)
                    | (Condition::Healthy, false, Some("starting")) => {}
                    _ => return Err(format!("dependency {service} has failed: {state}")),
                }
            }
        }
        Ok(())
    }
}
