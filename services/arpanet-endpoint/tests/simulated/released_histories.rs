//! The desired states, releases, templates and logs that each release has stored open whole. `fixtures/state/create` describes their clusters.
//!
//! The tests start those clusters in the simulation, and use only their APIs. So they hold for any way in which a later release stores the state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use arpanet_core::application::Cause;
use arpanet_core::deployment::{PastVersion, Release, RollbackRequest};
use arpanet_core::network::NetworkSettings;
use arpanet_core::{ErrorKind, NodeAddr};
use arpanet_testkit::engine::{Container, EngineCluster, FakeEngine, File};
use arpanet_testkit::simulation::World;
use arpanet_testkit::state_fixtures;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cluster::{SimulatedCluster, wait};

/// The host that is down in the fixtures.
const LOST_HOST: usize = 2;

fn read_json<T: DeserializeOwned>(path: &Path) -> T {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn read_lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap();
    Vec::from_iter(text.lines().map(|line| serde_json::from_str(line).unwrap()))
}

/// Returns the paths of all files below a directory, relative to it.
fn list_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let name = PathBuf::from(entry.unwrap().file_name());
        match directory.join(&name) {
            path if path.is_dir() => {
                files.extend(list_files(&path).iter().map(|own| name.join(own)))
            }
            _ => files.push(name),
        }
    }
    files
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Returns the value of the variable `VERSION`.
fn version_of(container: &Container) -> &str {
    let mut variables = container.body["Env"].as_array().unwrap().iter();
    variables
        .find_map(|own| text(own).strip_prefix("VERSION="))
        .unwrap()
}

impl SimulatedCluster {
    /// Starts the cluster of a fixture. [`LOST_HOST`] is cut off.
    async fn restore(fixture: &Path) -> Self {
        let (world, nodes) = World::with_clusters(3).await;
        let networks = read_lines(&fixture.join("node1/networks.jsonl"));
        for network in networks.iter().filter(|own| own["Driver"] == "arpanet") {
            let subnet = text(&network["IPAM"]["Config"][0]["Subnet"])
                .parse()
                .unwrap();
            let settings: NetworkSettings =
                serde_json::from_value(json!({"labels": network["Labels"]})).unwrap();
            let added = nodes[0]
                .plumbing()
                .add_network(text(&network["Name"]), subnet, settings);
            added.await.unwrap();
        }
        let engines = (1..).map(|seed| FakeEngine::new(51, seed));
        let cluster = Self(EngineCluster::without_endpoints(
            world,
            nodes.into_iter().zip(engines),
        ));
        cluster.settle().await;
        for host in 0..3 {
            let directory = fixture.join(format!("node{}", host + 1));
            cluster.restore_engine(host, &directory).await;
            cluster.restore_files(host, &directory).await;
        }
        cluster.cut(LOST_HOST).await;
        for host in 0..3 {
            cluster.start_endpoint(host).await;
        }
        cluster.settle().await;
        cluster
    }

    async fn restore_engine(&self, host: usize, directory: &Path) {
        let (engine, client) = (&self.hosts[host].engine, self.engine(host));
        let read = |kind: &str| read_lines(&directory.join(format!("{kind}s.jsonl")));
        let images = read("image").into_iter();
        engine.state().images = images
            .map(|own| (text(&own["Id"]).to_owned(), own))
            .collect();
        for volume in read("volume") {
            client
                .send_with("POST /volumes/create", &volume)
                .await
                .unwrap();
        }
        for inspected in read("container") {
            let (id, mut body) = (text(&inspected["Id"]), inspected["Config"].clone());
            body["HostConfig"] = inspected["HostConfig"].clone();
            body["NetworkingConfig"] =
                json!({"EndpointsConfig": inspected["NetworkSettings"]["Networks"]});
            let new_id = client
                .create(&text(&inspected["Name"])[1..], &body)
                .await
                .unwrap();
            let mut container = engine.state().containers.remove(&new_id).unwrap();
            id.clone_into(&mut container.id);
            engine.state().containers.insert(id.to_owned(), container);
            client.act("start", id).await.unwrap();
            match (
                text(&inspected["State"]["Status"]),
                inspected["State"]["ExitCode"].as_i64(),
            ) {
                ("running", _) => {}
                (_, Some(0)) => engine.state().exit(id, 0),
                _ => client.act("stop", id).await.unwrap(),
            }
        }
    }

    /// Copies the files of an endpoint. Each stored inventory gets the public key that its node has in the simulation.
    async fn restore_files(&self, host: usize, directory: &Path) {
        let roster = self.node(host).discovery().roster().await.unwrap();
        let replace_key = |node: &mut Value| {
            let address: NodeAddr = text(&node["address"]).parse().unwrap();
            node["key"] = json!(roster.holder(address).unwrap().public_key);
        };
        for file in list_files(directory) {
            let (source, target) = (
                directory.join(&file),
                self.hosts[host].state_dir.path().join(&file),
            );
            std::fs::create_dir_all(target.parent().unwrap()).unwrap();
            if file.starts_with("endpoint-nodes") || file.ends_with("endpoint.json") {
                let mut stored: Value = read_json(&source);
                match stored.get_mut("nodes").and_then(Value::as_array_mut) {
                    Some(nodes) => nodes.iter_mut().for_each(replace_key),
                    None => replace_key(&mut stored),
                }
                std::fs::write(target, stored.to_string()).unwrap();
            } else {
                std::fs::copy(source, target).unwrap();
            }
        }
    }

    /// Returns the containers of all engines, by their names.
    fn by_name(&self) -> BTreeMap<String, Container> {
        let all = self.hosts.iter().flat_map(|host| host.containers());
        all.map(|own| (own.name.clone(), own)).collect()
    }

    /// Restarts all endpoints, so that they read what they have written themselves.
    async fn restart_after_heal(&self) {
        self.heal().await;
        wait(120).await;
        for host in 0..3 {
            self.stop_endpoint(host).await;
        }
        for host in 0..3 {
            self.start_endpoint(host).await;
        }
        self.settle().await;
    }

    /// Repeats each request whose response the release has recorded.
    async fn assert_responses(&self, host: usize, fixture: &Path) {
        let (api, directory) = (self.api(host), fixture.join("responses"));
        let files = list_files(&directory);
        assert!(!files.is_empty());
        for file in files {
            let (path, parts) = (
                directory.join(&file),
                Vec::from_iter(file.iter().flat_map(|own| own.to_str())),
            );
            let (name, call) = (parts[..2].join("/"), parts[parts.len() - 1]);
            let logs = async |version| {
                let mut lines = api.past_logs(&name, version).await.unwrap();
                // The release did not report that.
                lines.iter_mut().for_each(|line| line.revision = None);
                lines
            };
            match call {
                "history.json" => assert_eq!(
                    api.history(&name).await.unwrap(),
                    read_json::<Vec<_>>(&path),
                    "{name}"
                ),
                "releases.json" => assert_eq!(
                    api.releases(parts[0]).await.unwrap(),
                    read_json::<Vec<_>>(&path)
                ),
                "spec.json" => assert_eq!(api.spec(&name, true).await.unwrap(), read_json(&path)),
                "previous.json" => assert_eq!(
                    json!(logs(PastVersion::Previous).await),
                    json!(read_lines(&path))
                ),
                "failed.json" => assert_eq!(
                    json!(logs(PastVersion::Failed).await),
                    json!(read_lines(&path))
                ),
                _ => panic!("nothing reads {file:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn state_format_1_of_histories_specs_and_logs_opens_whole() {
    for fixture in state_fixtures::find("history") {
        let cluster = SimulatedCluster::restore(&fixture).await;
        cluster.assert_responses(0, &fixture).await;
        cluster.assert_responses(1, &fixture).await;

        cluster.restart_after_heal().await;
        cluster.assert_responses(LOST_HOST, &fixture).await;

        // The versions that run are the latest release, also if the fixture is from before releases.
        for project in ["blog", "wiki"] {
            let releases = cluster.api(0).releases(project).await.unwrap();
            let web = releases[0].services.last().unwrap();
            assert_eq!((&web.name[5..], web.revision.number), ("web", 3));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn state_format_1_of_unfinished_commands_is_applied_and_nothing_else_changes() {
    for fixture in state_fixtures::find("history") {
        let cluster = SimulatedCluster::restore(&fixture).await;
        let before = cluster.by_name();
        cluster.heal().await;
        wait(120).await;

        let after = cluster.by_name();
        let describe = |own: &Container| format!("{} {} {}", own.name, version_of(own), own.state);
        let expected = [
            "acme-web-1 3 running",
            "blog-db-1 3 running",
            "blog-pending-1 2 running",
            "blog-stopped-1 3 exited",
            "blog-stopping-1 1 exited",
            "blog-web-1 3 running",
            "blog-web-2 3 running",
            "wiki-db-1 3 running",
            "wiki-job-1 3 exited",
            "wiki-stopped-1 3 exited",
            "wiki-stopping-1 3 exited",
            "wiki-web-1 3 running",
            "wiki-web-2 3 running",
        ];
        assert_eq!(Vec::from_iter(after.values().map(describe)), expected);
        for container in after.values().filter(|own| own.name != "blog-pending-1") {
            let earlier = &before[&container.name];
            assert_eq!(
                (&container.id, container.started()),
                (&earlier.id, earlier.started()),
                "{}",
                container.name
            );
        }

        let api = cluster.api(LOST_HOST);
        assert_eq!(api.history("blog/pending").await.unwrap().len(), 2);
        let spec = api.spec("blog/pending", true).await.unwrap();
        assert_eq!(spec.files[0].content, b"2");
        for name in ["blog/removed", "blog/removing", "wiki/removing"] {
            let error = api.history(name).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NotFound, "{name}");
        }
        let problems = cluster.problems(LOST_HOST).await;
        let status = cluster.status(LOST_HOST).await;
        assert!(
            problems.len() == 1 && status.contains("wiki-vanished-1"),
            "{status}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn state_format_1_of_each_revision_can_be_deployed_again() {
    for fixture in state_fixtures::find("history") {
        let cluster = SimulatedCluster::restore(&fixture).await;
        cluster.heal().await;
        wait(120).await;
        for name in ["acme/web", "blog/db", "blog/web"] {
            let spec = cluster.api(1).spec(name, true).await.unwrap();
            assert_eq!(cluster.apply(1, &spec).await.unwrap().changes, [], "{name}");
        }
        for name in [
            "acme/web",
            "blog/db",
            "blog/stopped",
            "blog/web",
            "wiki/db",
            "wiki/web",
        ] {
            let replica = || cluster.by_name()[&format!("{}-1", name.replace('/', "-"))].clone();
            let original = replica();
            // Each rollback takes the oldest revision, so the history still has the next one.
            for number in 1..=3 {
                let mut request = RollbackRequest::previous().to(number);
                if name.ends_with("/db") {
                    let error = cluster
                        .roll_back(1, name, request.clone())
                        .await
                        .unwrap_err();
                    assert_eq!(error.kind(), ErrorKind::Conflict, "{name}: {error}");
                    request.confirm_data = true;
                }
                cluster.roll_back(1, name, request).await.unwrap();
                let (replica, version) = (replica(), number.to_string());
                assert_eq!(version_of(&replica), version, "{name}");
                assert_eq!(
                    replica.files[Path::new("/version")],
                    File::Text(version),
                    "{name}"
                );
                assert!(replica.sources().eq(original.sources()), "{name}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn state_format_1_of_releases_and_disk_limits_opens_whole() {
    for fixture in state_fixtures::find("releases") {
        let cluster = SimulatedCluster::restore(&fixture).await;
        cluster.assert_responses(0, &fixture).await;
        cluster.restart_after_heal().await;
        cluster.assert_responses(LOST_HOST, &fixture).await;

        let api = cluster.api(1);
        let spec = api.spec("blog/web", true).await.unwrap();
        assert_eq!(cluster.apply(1, &spec).await.unwrap().changes, []);
        let replica = api.get("quota/full").await.unwrap().replicas.remove(0);
        assert_eq!(replica.cause, Some(Cause::DiskLimit));
        assert!(!cluster.by_name()["quota-full-1"].is_running());
    }
}

#[tokio::test(start_paused = true)]
async fn state_format_1_of_each_release_can_be_deployed_again_after_a_prune() {
    for fixture in state_fixtures::find("releases") {
        let cluster = SimulatedCluster::restore(&fixture).await;
        cluster.heal().await;
        wait(120).await;
        for host in 0..3 {
            cluster.prune(host).await;
        }
        let api = cluster.api(1);
        for (project, latest) in [("blog", "1"), ("shop", "3")] {
            let recorded: Vec<Release> =
                read_json(&fixture.join(format!("responses/{project}/releases.json")));
            // Each rollback takes the oldest release, so the history still has the next one.
            let versions = [("2", true), ("1", true), (latest, false)];
            for (number, (version, has_worker)) in (2..).zip(versions) {
                let request = RollbackRequest::previous().to(number);
                let rollback = api.rollback_project(project, &request).await.unwrap();
                rollback.finished().await.unwrap();
                wait(60).await;

                let release = recorded.iter().find(|own| own.number == number).unwrap();
                let containers = cluster.by_name();
                for service in &release.services {
                    let name = format!("{}-1", service.name.replace('/', "-"));
                    if name.contains("worker") && !has_worker {
                        assert!(!containers.contains_key(&name), "{name}");
                        continue;
                    }
                    let replica = &containers[&name];
                    assert_eq!((version_of(replica), replica.state), (version, "running"));
                    assert_eq!(
                        replica.files[Path::new("/version")],
                        File::Text(version.to_owned())
                    );
                    let revision = api.history(&service.name).await.unwrap().remove(0);
                    assert_eq!(revision.image_id, service.revision.image_id, "{name}");
                }
                assert_eq!(release.services.len(), 2);
            }
        }
    }
}
