//! Commands that talk to an agent. A server in the test has fixed responses, and records the requests.

#![allow(clippy::unwrap_used)]

use std::process::Output;
use std::sync::mpsc;

use arpanet_core::application::Applications;
use arpanet_core::backup::{Backup, BackupsStatus, ServiceBackups};
use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use serde_json::{Value, from_value, json};
use tokio::net::UnixListener;
use tokio::process::Command;

/// The result of a command, and its requests.
#[derive(Debug)]
struct Run {
    code: Option<i32>,
    out: String,
    err: String,
    /// The path, the query and the body of each request.
    requests: Vec<String>,
}

impl Run {
    fn has_requested(&self, text: &str) -> bool {
        self.requests.iter().any(|request| request.contains(text))
    }
}

fn applications() -> Applications {
    let service = |name: &str, states: &[&str]| {
        let containers = Vec::from_iter(states.iter().zip(1..).map(|(state, number)| {
            let name = format!("shop-{name}-{number}");
            json!({"node": format!("0.{number}"), "name": name, "state": state})
        }));
        let name = format!("shop/{name}");
        json!({"name": name, "project": "shop", "running": 1, "expected": states.len(), "containers": containers})
    };
    let services = json!([
        service("db", &["running"]),
        service("web", &["crashed", "running", "running"])
    ]);
    let mut applications = Applications::default();
    applications.services = from_value(services).unwrap();
    applications
}

/// Returns one backup for each service. Its id is `id-` and the position of the service.
fn backups() -> BackupsStatus {
    let names = [
        "blog",
        "blog/db",
        "other/shop",
        "shop/db",
        "shop/files",
        "shop2/db",
        "shopping",
    ];
    let mut status = BackupsStatus::default();
    for (position, name) in names.into_iter().enumerate() {
        let (mut service, mut backup) = (ServiceBackups::default(), Backup::default());
        backup.id = format!("id-{position}");
        (service.name, service.backups) = (name.to_owned(), vec![backup]);
        (service.is_overdue, service.is_restoring) = (name == "shop/db", name == "shop/files");
        status.services.push(service);
    }
    status
}

fn log_line() -> Value {
    json!({"replica": "shop-db-1", "node": "0.1", "stream": "stderr", "text": "failed", "revision": 3})
}

fn respond(path: &str) -> Result<Json<Value>, StatusCode> {
    Ok(Json(match path {
        "/v1/applications" => json!(applications()),
        "/v1/nodes" => json!([]),
        "/v1/backups" => json!(backups()),
        "/v1/cluster/containers" => json!({"containers": [], "unreachable": []}),
        // The logs of `shop/db`.
        _ if path.ends_with("/logs/%64%62") => json!({"line": log_line()}),
        // The client encodes each letter of the name `ops`.
        "/v1/alerts/%6f%70%73/test" => {
            json!({"is_accepted": true, "response": "200 OK {\"id\":1}"})
        }
        _ => return Err(StatusCode::NOT_FOUND),
    }))
}

async fn arpanet2(line: &str) -> Run {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("config.toml");
    std::fs::write(&config, "").unwrap();
    let listener = UnixListener::bind(directory.path().join("agent.sock")).unwrap();
    let (sender, requests) = mpsc::channel();
    let router = Router::new().fallback(move |uri: Uri, body: String| {
        sender.send(format!("{uri} {body}")).unwrap();
        std::future::ready(respond(uri.path()))
    });
    tokio::spawn(axum::serve(listener, router).into_future());
    let mut command = Command::new(env!("CARGO_BIN_EXE_arpanet2"));
    command
        .args(line.split(' '))
        .env("ARPANET2_CONFIG", config)
        .env("ARPANET2_RUN_DIR", directory.path())
        .env("ARPANET2_STATE_DIR", directory.path());
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().await.unwrap();
    Run {
        code: status.code(),
        out: String::from_utf8(stdout).unwrap(),
        err: String::from_utf8(stderr).unwrap(),
        requests: requests.try_iter().collect(),
    }
}

fn backup_ids(run: &Run) -> Vec<&str> {
    let words = run.out.split_whitespace();
    words.filter(|word| word.starts_with("id-")).collect()
}

#[tokio::test]
async fn backups_ls_lists_the_services_of_a_project_and_no_others() {
    let run = arpanet2("backups ls shop").await;
    assert_eq!(backup_ids(&run), ["id-3", "id-4"], "{run:?}");
    assert!(run.out.starts_with("shop/db\n") && run.out.contains("\nshop/files\n"));

    let run = arpanet2("--json backups ls shop").await;
    let status: BackupsStatus = serde_json::from_str(&run.out).unwrap();
    assert_eq!(status.services, backups().services[3..5]);

    assert_eq!(backup_ids(&arpanet2("backups ls shop/db").await), ["id-3"]);
    let run = arpanet2("backups ls sho").await;
    assert!(
        run.code == Some(1) && run.err.contains("has no backups"),
        "{run:?}"
    );
}

#[tokio::test]
async fn backups_ls_prints_overdue_backups_and_running_restores() {
    let run = arpanet2("backups ls").await;
    for warning in [
        "shop/db: its backup is overdue",
        "shop/files: it is restoring",
    ] {
        assert!(run.out.contains(warning), "{run:?}");
    }
}

#[tokio::test]
async fn backups_ls_reaches_a_project_with_the_name_of_a_container() {
    let run = arpanet2("backups ls blog").await;
    assert_eq!(backup_ids(&run), ["id-0"], "{run:?}");
    assert!(run.err.contains("backups ls blog/"), "{run:?}");
    assert_eq!(backup_ids(&arpanet2("backups ls blog/").await), ["id-1"]);
}

#[tokio::test]
async fn alerts_test_prints_the_response_only_with_json() {
    let run = arpanet2("alerts test ops").await;
    assert_eq!(run.out, "the test message has reached ops\n", "{run:?}");
    let run = arpanet2("--json alerts test ops").await;
    let results: Value = serde_json::from_str(&run.out).unwrap();
    assert_eq!(results["ops"]["response"], "200 OK {\"id\":1}");
}

#[tokio::test]
async fn logs_prints_a_line_as_text_or_as_json() {
    let run = arpanet2("logs shop/db --tail all").await;
    assert_eq!(run.err, "0.1/shop-db-1 v3 | failed\n", "{run:?}");
    assert!(!run.has_requested("tail"), "{run:?}");
    let run = arpanet2("--json logs shop/db").await;
    let line: Value = serde_json::from_str(&run.out).unwrap();
    assert_eq!(line, log_line());
}

#[tokio::test]
async fn commands_send_requests_for_the_replicas_of_a_service() {
    for (line, request) in [
        ("exec shop/web ls", "/0.2/containers/shop-web-2/exec"),
        (
            "exec --node 0.3 shop/web ls",
            "/0.3/containers/shop-web-3/exec",
        ),
        ("logs shop/web --previous", "?follow=false&version=previous"),
        ("logs shop-web-3 --grep x", "replica=shop-web-3"),
        ("logs shop-web-job-mail -t", "replica=shop-web-job-mail"),
        ("move shop/db other", r#"["shop-db-1","other"]"#),
        (
            "why shop/web shop/db:5432",
            "from=shop-web-2&to=shop-db-1%3A5432",
        ),
        (
            "why web example.com/health",
            "from=web&to=example.com%2Fhealth",
        ),
        ("why web dns:53/udp", "from=web&to=dns%3A53%2Fudp"),
    ] {
        let run = arpanet2(line).await;
        assert!(run.has_requested(request), "{line}: {run:?}");
    }
}

#[tokio::test]
async fn commands_explain_why_they_cannot_select_a_replica() {
    for (line, code, message) in [
        ("exec shop/api ls", 125, "there is no service shop/api"),
        ("why shop/api", 1, "there is no service shop/api"),
        ("why web shop/api:80", 1, "there is no service shop/api"),
        (
            "move shop/web",
            2,
            "shop-web-1 on 0.1 (crashed), shop-web-2 on 0.2 (running)",
        ),
        ("logs web --previous", 2, "needs a service"),
        ("logs shop/web --since 2999-01-01", 2, "in the future"),
    ] {
        let run = arpanet2(line).await;
        assert_eq!(run.code, Some(code), "{line}: {run:?}");
        assert!(run.err.contains(message), "{line}: {run:?}");
    }
}
