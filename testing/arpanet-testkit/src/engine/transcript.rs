//! Requests whose results must be the same for the fake engine and a real one.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};

use super::routes::{text, texts};
use super::volumes::is_anonymous;
use super::{IMAGE, call, filters};

/// Returns the names of an engine's events for a container, with their signals.
fn actions(events: &Value, id: &str) -> Vec<String> {
    let events = events
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["Actor"]["ID"] == id);
    let actions = events.map(|it| {
        format!(
            "{}{}",
            text(&it["Action"]),
            text(&it["Actor"]["Attributes"]["signal"])
        )
    });
    // Versions differ in the order of `die` and `stop`.
    let mut actions = Vec::from_iter(actions);
    actions.sort();
    actions
}

fn volume_names(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let names = names.into_iter().map(|it| {
        if is_anonymous(&it) {
            "anonymous".to_owned()
        } else {
            it
        }
    });
    let mut names = Vec::from_iter(names);
    names.sort();
    names
}

/// Describes a listed container without ids and times.
fn describe(container: &Value) -> String {
    let mounts = container["Mounts"].as_array().unwrap().iter().map(|mount| {
        let source = volume_names([text(mount.get("Name").unwrap_or(&mount["Source"])).to_owned()]);
        format!(
            "{} {source:?} {} {}",
            mount["Type"], mount["Destination"], mount["RW"]
        )
    });
    let mut mounts = Vec::from_iter(mounts);
    mounts.sort();
    let status = text(&container["Status"]);
    let status = status
        .split_once(')')
        .or(status.split_once(' '))
        .map_or(status, |it| it.0);
    let networks = texts(&container["NetworkSettings"]["Networks"]);
    format!(
        "{} {} {status} {} {networks:?} {mounts:?}",
        container["Names"], container["State"], container["Labels"]
    )
}

/// Sends a fixed sequence of requests to an engine without containers and volumes, and returns a line for each result.
pub async fn transcript<F, S>(connect: impl Fn() -> F) -> Vec<String>
where
    F: Future<Output = S>,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let send = async |line: &str, body: &Value| call(connect().await, line, body).await;
    let get = async |path: &str| send(&format!("GET {path}"), &Value::Null).await.1;
    let container = |command: &str, host: Value| json!({"Image": IMAGE, "Cmd": ["sh", "-c", command], "Labels": {"a": "b"}, "Volumes": {"/anonymous": {}}, "HostConfig": host});
    let binds = json!({"Init": true, "Binds": ["named:/n", "/etc:/e:ro"], "Mounts": [{"Type": "volume", "Source": "", "Target": "/m"}]});
    let (idle, none) = (container("exec sleep 600", binds), Value::Null);
    let all = format!("POST /volumes/prune?{}", filters(&json!({"all": ["true"]})));
    let nfs = json!({"Name": "nfs", "DriverOpts": {"type": "nfs", "device": ":/"}});
    let steps = [
        ("POST /containers/create?name=idle", &idle),
        ("POST /containers/create?name=idle", &idle),
        ("POST /containers/create", &json!({"Image": "missing"})),
        ("POST /containers/idle/stop", &none),
        ("POST /containers/idle/start", &none),
        ("POST /containers/idle/start", &none),
        ("DELETE /containers/idle", &none),
        ("DELETE /volumes/named", &none),
        ("POST /containers/idle/kill", &none),
        ("POST /containers/idle/kill", &none),
        ("POST /containers/idle/rename?name=renamed", &none),
        ("POST /containers/idle/start", &none),
        ("DELETE /containers/renamed?v=1", &none),
        (
            "POST /containers/create?name=crash",
            &container("exit 3", json!({})),
        ),
        ("POST /containers/crash/start", &none),
        ("POST /containers/prune", &none),
        ("POST /volumes/create", &nfs),
        ("POST /volumes/prune", &none),
        ("POST /volumes/create", &json!({"Name": "second"})),
        ("POST /v1.41/volumes/prune", &none),
        ("POST /volumes/create", &json!({"Name": "third"})),
        (&all, &none),
        ("DELETE /volumes/missing", &none),
        ("POST /containers/create?name=forced", &idle),
        ("POST /containers/forced/start", &none),
        ("DELETE /containers/forced?force=1", &none),
        (
            "POST /containers/create?name=stopped",
            &container(
                "trap 'exit 143' TERM; sleep 600 & wait",
                json!({"Init": true}),
            ),
        ),
        ("POST /containers/stopped/start", &none),
        ("POST /containers/stopped/stop", &none),
    ];
    let (mut lines, mut ids) = (Vec::new(), Vec::new());
    for (line, body) in steps {
        let (status, reply) = send(line, body).await;
        ids.extend(reply["Id"].as_str().map(str::to_owned));
        while line.ends_with("crash/start")
            && get("/containers/crash/json").await["State"]["Running"] == true
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The list can lag behind a change. An inspection waits for its end.
        for id in &ids {
            get(&format!("/containers/{id}/json")).await;
        }
        let containers = get("/containers/json?all=1").await;
        let containers = Vec::from_iter(containers.as_array().unwrap().iter().map(describe));
        let volumes = get("/volumes").await;
        let volumes = volumes["Volumes"].as_array().into_iter().flatten();
        let volumes = volume_names(volumes.map(|it| text(&it["Name"]).to_owned()));
        lines.push(format!("{line}: {status} {containers:?} {volumes:?}"));
    }
    let state = &get("/containers/stopped/json").await["State"];
    lines.push(format!(
        "{} {} {} {}",
        state["Status"], state["ExitCode"], state["Error"], state["OOMKilled"]
    ));
    let unused = get(&format!(
        "/volumes?{}",
        filters(&json!({"dangling": ["true"], "name": ["named"]}))
    ))
    .await;
    lines.push(unused["Volumes"][0]["Name"].to_string());
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let events = get(&format!(
        "/events?since=1&until={}.{:09}",
        now.as_secs(),
        now.subsec_nanos()
    ))
    .await;
    lines.extend(ids.iter().map(|id| actions(&events, id).join(" ")));
    lines
}
