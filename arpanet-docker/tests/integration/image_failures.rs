//! Missing, damaged and slow images do not affect other containers. Tested with a scripted engine.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arpanet_core::runtime::{Container, Runtime};
use arpanet_core::watch::{Change, Watch};
use arpanet_core::{ContainerName, ErrorKind};
use arpanet_docker::{DockerConfig, DockerRuntime, SidecarConfig, SidecarContainer};
use axum::body::{Body, Bytes};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use futures_util::stream;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(20);

/// Images of the engine. The name of an image is the status of the response to its inspection.
const GOOD: &str = "200";
const REMOVED: &str = "404";
const DAMAGED: &str = "500";

#[derive(Debug)]
struct EngineContainer {
    image: &'static str,
    labels: Value,
    is_running: bool,
}

#[derive(Debug, Default)]
struct ScriptedEngineState {
    containers: BTreeMap<String, EngineContainer>,
    inspected_images: usize,
    /// Whether all images can be inspected, whatever their name.
    is_repaired: bool,
}

/// An engine that responds from a table, without real containers.
struct ScriptedEngine {
    state: Arc<Mutex<ScriptedEngineState>>,
    config: DockerConfig,
    _directory: TempDir,
}

impl ScriptedEngine {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let state = Arc::<Mutex<ScriptedEngineState>>::default();
        let shared = Arc::clone(&state);
        let handler = move |method: Method, uri: Uri| {
            let response = respond(method.as_str(), uri.path(), &mut shared.lock().unwrap());
            async { response }
        };
        tokio::spawn(axum::serve(listener, Router::new().fallback(handler)).into_future());
        Self {
            state,
            config: DockerConfig::default().socket(socket),
            _directory: directory,
        }
    }

    /// Adds a running container whose id is its name.
    fn add(&self, name: &str, image: &'static str, labels: Value) {
        let known = EngineContainer {
            image,
            labels,
            is_running: true,
        };
        let mut state = self.state.lock().unwrap();
        state.containers.insert(name.to_owned(), known);
    }

    fn runtime(&self) -> DockerRuntime {
        DockerRuntime::open(self.config.clone()).unwrap()
    }
}

fn respond(method: &str, path: &str, state: &mut ScriptedEngineState) -> Response {
    let mut path: Vec<&str> = path.split('/').skip(1).collect();
    if path[0].starts_with("v1.") {
        path.remove(0);
    }
    let ok = |body: Value| Json(body).into_response();
    let missing = StatusCode::NOT_FOUND.into_response();
    match (method, &path[..]) {
        ("GET", ["_ping" | "version"]) => ok(json!({"ApiVersion": "1.41", "Version": "20.10"})),
        ("GET", ["events"]) => {
            Body::from_stream(stream::pending::<std::io::Result<Bytes>>()).into_response()
        }
        ("GET", ["containers", "json"]) => {
            let containers = state.containers.iter();
            let containers =
                containers.map(|(id, container)| json!({"Id": id, "ImageID": container.image}));
            ok(containers.collect())
        }
        ("GET", ["containers", id, "json"]) => {
            let Some(container) = state.containers.get(*id) else {
                return missing;
            };
            let body = json!({
                "Id": id,
                "Name": format!("/{id}"),
                "Image": container.image,
                "Config": {"Image": "busybox", "Labels": container.labels},
                "State": {"Running": container.is_running, "StartedAt": "2026-11-24T21:45:30Z", "ExitCode": 7},
            });
            ok(body)
        }
        ("POST", ["containers", id, "stop"]) => {
            state.containers.get_mut(*id).unwrap().is_running = false;
            StatusCode::NO_CONTENT.into_response()
        }
        ("POST", ["containers", _, "wait"]) => ok(json!({"StatusCode": 7})),
        ("DELETE", ["containers", id]) => match state.containers.remove(*id) {
            Some(_) => StatusCode::NO_CONTENT.into_response(),
            None => missing,
        },
        ("GET", ["images", image, "json"]) => {
            state.inspected_images += 1;
            let status = match state.is_repaired {
                true => StatusCode::OK,
                false => image.parse().unwrap(),
            };
            let body = json!({"message": "x", "Architecture": "amd64", "Config": {"Labels": null}});
            (status, Json(body)).into_response()
        }
        _ => panic!("{method} {path:?}"),
    }
}

fn name(name: &str) -> ContainerName {
    name.parse().unwrap()
}

#[tokio::test]
async fn lists_stops_and_removes_containers_with_a_damaged_image() {
    let engine = ScriptedEngine::new();
    let runtime = engine.runtime();
    engine.add("damaged", DAMAGED, json!({"arpanet.net": "shop"}));
    engine.add("gone", REMOVED, json!({"arpanet.net": "shop"}));
    engine.add("good", GOOD, json!({"arpanet.net": "shop"}));

    let listed = runtime.list().await.unwrap();
    let [damaged, gone, good] = &listed[..] else {
        panic!("{listed:?}")
    };
    assert_eq!(good.spec.nets, ["shop".parse().unwrap()]);
    for container in [damaged, gone] {
        assert_eq!(container.spec.nets, [], "{container:?}");
        assert_eq!(container.problems.len(), 1, "{container:?}");
    }

    // The settings of the container are unknown, which is not the same as none.
    let error = runtime.inspect(&name("damaged")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Internal);
    let inspected = runtime.inspect(&name("gone")).await.unwrap();
    assert_eq!(inspected.spec.nets, []);

    assert_eq!(runtime.stop(&name("damaged")).await.unwrap(), 7);
    runtime.remove(&name("damaged")).await.unwrap();
    assert_eq!(runtime.list().await.unwrap().len(), 2);
}

/// Receives changes until one matches.
async fn wait_for(
    watch: &mut Watch<ContainerName, Container>,
    mut is_wanted: impl FnMut(Change<ContainerName, Container>) -> bool,
) {
    let found = async { while !is_wanted(watch.next().await.unwrap()) {} };
    timeout(LIMIT, found).await.unwrap();
}

/// A node releases the addresses of containers that are missing from a watch that is not stale.
#[tokio::test]
async fn a_watch_is_stale_until_all_containers_are_read() {
    let engine = ScriptedEngine::new();
    engine.add("damaged", DAMAGED, json!({"arpanet.net": "shop"}));
    engine.add("good", GOOD, json!({"arpanet.net": "shop"}));
    let runtime = engine.runtime();
    let mut watch = runtime.watch().await.unwrap();
    let mut known = BTreeMap::new();
    let mut is_stale = false;
    wait_for(&mut watch, |change| {
        match change {
            Change::Snapshot(all) => known = all,
            Change::Upsert(name, container) => drop(known.insert(name, container)),
            Change::Stale => is_stale = true,
            other => panic!("{other:?}"),
        }
        is_stale && known.contains_key(&name("good"))
    })
    .await;
    assert!(!known.contains_key(&name("damaged")), "{known:?}");

    engine.state.lock().unwrap().is_repaired = true;
    // The changes can arrive in any order.
    wait_for(&mut watch, |change| {
        match change {
            Change::Upsert(name, container) => {
                assert_eq!(container.spec.nets, ["shop".parse().unwrap()]);
                known.insert(name, container);
            }
            Change::Fresh => is_stale = false,
            other => panic!("{other:?}"),
        }
        !is_stale && known.contains_key(&name("damaged"))
    })
    .await;
}

#[tokio::test]
async fn an_image_of_many_containers_is_inspected_once() {
    let engine = ScriptedEngine::new();
    for number in 0..20 {
        engine.add(&format!("w{number}"), GOOD, json!({"arpanet.net": "shop"}));
    }
    assert_eq!(engine.runtime().list().await.unwrap().len(), 20);
    assert_eq!(engine.state.lock().unwrap().inspected_images, 1);
}

#[tokio::test]
async fn recognizes_a_sidecar_without_its_image() {
    let engine = ScriptedEngine::new();
    let config = SidecarConfig::new(name("sidecar"), "consul");
    let label = serde_json::to_string(&config).unwrap();
    engine.add("sidecar", REMOVED, json!({"arpanet.sidecar": label}));
    let sidecar = SidecarContainer::new(&engine.config, config).unwrap();
    sidecar.remove().await.unwrap();
    assert!(engine.state.lock().unwrap().containers.is_empty());
}
