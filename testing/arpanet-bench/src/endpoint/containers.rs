//! The time that the endpoint adds to `create`, `start` and `ps`.

use std::path::{Path, PathBuf};
use std::process::Command;

use arpanet_lab::IMAGE;
use serde_json::{Value, json};

use super::http::call;
use super::{ENDPOINT_SOCKET, ENGINE_SOCKET, Row, engine_process, run_client};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts, time};
use crate::report::median;

const CONTAINERS_PER_ENGINE: usize = 100;
const SAMPLES_PER_ROUND: u16 = 10;
const NETWORK: &str = "bench";

/// The sockets of the first host's endpoint and of all engines, as paths of this machine.
struct Sockets {
    endpoint: PathBuf,
    engines: Vec<PathBuf>,
}

pub(super) fn measure(hosts: &LabHosts, rounds: u16) -> Outcome<Vec<Row>> {
    let path = |host, socket| Ok(engine_process(hosts, host)?.join("root").join(socket));
    let engines = (1..=HOST_COUNT).map(|host| path(host, ENGINE_SOCKET));
    let sockets = Sockets {
        endpoint: path(1, ENDPOINT_SOCKET)?,
        engines: engines.collect::<Outcome<_>>()?,
    };
    let samples = rounds.saturating_mul(SAMPLES_PER_ROUND);
    run_client(hosts, &format!("docker network create {NETWORK}"))?;
    let mut rows = vec![measure_start(&sockets, "on empty engines", samples)?];
    for host in 1..=HOST_COUNT {
        let labels = json!({"arpanet.node": format!("node{host}")});
        for number in 0..CONTAINERS_PER_ENGINE {
            start(&sockets.endpoint, &format!("idle-{host}-{number}"), &labels)?;
        }
    }
    let listed: Vec<Value> =
        serde_json::from_str(&call(&sockets.endpoint, "GET /containers/json", "")?)?;
    if listed.len() != CONTAINERS_PER_ENGINE * sockets.engines.len() {
        return Err(Failure::new(format!(
            "the endpoint lists {} containers",
            listed.len()
        )));
    }
    let condition = format!("with {CONTAINERS_PER_ENGINE} containers per engine");
    rows.push(measure_start(&sockets, &condition, samples)?);
    // The time to enter a host's namespaces would hide a part of the difference.
    let program = engine_process(hosts, 1)?.join("root/usr/bin/docker");
    let command = |socket: &Path| {
        let mut client = Command::new(&program);
        let output = client
            .arg(format!("--host=unix://{}", socket.display()))
            .arg("ps")
            .output()?;
        let error = || Failure::new(String::from_utf8_lossy(&output.stderr));
        output.status.success().then_some(()).ok_or_else(error)
    };
    rows.push(measure_list(
        &sockets,
        format!("`docker ps` {condition}, ms"),
        samples,
        command,
    )?);
    let request = |socket: &Path| call(socket, "GET /containers/json", "").map(drop);
    rows.push(measure_list(
        &sockets,
        "Only its request to the API, ms".to_owned(),
        samples,
        request,
    )?);
    Ok(rows)
}

fn start(socket: &Path, name: &str, labels: &Value) -> Outcome<()> {
    let config = json!({
        "Image": IMAGE,
        "Cmd": ["sleep", "36000"],
        "Labels": labels,
        "HostConfig": {"NetworkMode": NETWORK},
    });
    call(
        socket,
        &format!("POST /containers/create?name={name}"),
        &config.to_string(),
    )?;
    call(socket, &format!("POST /containers/{name}/start"), "").map(drop)
}

/// Starts a container through the endpoint, and then the same container directly on the engine that has received it.
fn measure_start(sockets: &Sockets, condition: &str, samples: u16) -> Outcome<Row> {
    let remove = |socket: &Path| call(socket, "DELETE /containers/sample?force=true", "");
    let (mut through_endpoint, mut direct) = (Vec::new(), Vec::new());
    for _ in 0..samples {
        through_endpoint.push(time(|| start(&sockets.endpoint, "sample", &json!({})))?);
        let mut engines = sockets.engines.iter();
        let engine = engines.find(|engine| call(engine, "GET /containers/sample/json", "").is_ok());
        let engine = engine.ok_or_else(|| Failure::new("no engine has the container"))?;
        remove(&sockets.endpoint)?;
        direct.push(time(|| start(engine, "sample", &json!({})))?);
        remove(engine)?;
    }
    let row = Row::new(
        format!("`create` and `start` {condition}, ms"),
        &through_endpoint,
    );
    Ok(row.compared_with("the same engine", median(&direct)))
}

/// Lists the containers of the endpoint and of each engine in turn.
fn measure_list(
    sockets: &Sockets,
    title: String,
    samples: u16,
    list: impl Fn(&Path) -> Outcome<()>,
) -> Outcome<Row> {
    let mut through_endpoint = Vec::new();
    let mut direct = vec![Vec::new(); sockets.engines.len()];
    for _ in 0..samples {
        through_endpoint.push(time(|| list(&sockets.endpoint))?);
        for (engine, times) in sockets.engines.iter().zip(&mut direct) {
            times.push(time(|| list(engine))?);
        }
    }
    let slowest = direct.iter().map(|times| median(times)).fold(0.0, f64::max);
    Ok(Row::new(title, &through_endpoint).compared_with("the slowest engine", slowest))
}
