//! Jobs on a schedule, with real engines and the real clock.

use std::time::Duration;

use serde_json::Value;

use super::HOSTS;
use super::shop::Shop;
use crate::pages::block;
use crate::test_lab::{BINARY, assert_contains};
use crate::waiting::{wait_for, wait_for_within};

const GUIDE: &str = include_str!("../../../../../docs/guides/jobs.md");
/// Two scheduled times.
const RUN_TIMEOUT: Duration = Duration::from_secs(150);

/// The entrypoint ignores its arguments, and the secret is a file of the first host.
const COMPOSE_FILE: &str = r#"
name: shop
services:
  web:
    image: arpanet2-lab
    entrypoint: [sh, -c, "sleep 9000"]
    stop_grace_period: 1s
    restart: unless-stopped
    scale: 3
    ports: ["8080:80"]
    environment: {GREETING: hello}
    secrets: [key]
    labels:
      arpanet.job.tick: '* * * * * echo "$$GREETING $$(cat /run/secrets/key) $$(date +%H:%M)"'
      arpanet.job.fails: "@yearly sh -c 'echo 100% broken >&2; exit 7'"
      arpanet.job.traps: "0 0 29 2 * trap 'exit 0' TERM; echo begun; sleep 9000 & wait"
      GUIDE
secrets:
  key: {file: key.txt}
"#;

const STOP_A_RUN: &str = r#"
(arpanet2 jobs run traps || echo "code $?") >traps.txt 2>&1 &
until grep -qs begun traps.txt; do sleep 0.2; done
docker stop "$(docker ps -q --filter name=job-traps)"
wait
cat traps.txt
"#;

/// Waits for a successful run of `tick` after a scheduled time, and returns it.
fn wait_for_tick(shop: &Shop, host: &str, after: u64) -> Value {
    let last_run = || {
        let jobs: Value = serde_json::from_str(&shop.lab.arpanet2(host, "jobs --json")).unwrap();
        let mut all = jobs.as_array().unwrap().iter();
        (all.find(|job| job["name"] == "tick")).map_or(Value::Null, |job| job["last"].clone())
    };
    let is_new =
        |run: &Value| run["outcome"] == "succeeded" && run["scheduled"].as_u64() > Some(after);
    wait_for_within("a run of the job", RUN_TIMEOUT, last_run, is_new);
    last_run()
}

fn a_job_of_each_minute_outlasts_the_node_that_ran_it(shop: &Shop) {
    let label = block(GUIDE, "yaml").lines().last().unwrap().trim();
    let file = COMPOSE_FILE.replace("GUIDE", label);
    std::fs::write(
        shop.path("compose.yaml"),
        file.replace("@yearly", "0 25 * * *"),
    )
    .unwrap();
    shop.run("node1", "echo apples >key.txt");
    let refused = shop.try_run("node1", "docker compose up -d 2>&1");
    assert!(!refused.is_success());
    assert_contains(&refused.out, &["arpanet.job.fails", "is not a valid hour"]);
    std::fs::write(shop.path("compose.yaml"), file).unwrap();
    shop.run("node1", "docker compose up -d");

    let run = |host, script: &str| shop.run(host, &script.replace("arpanet2", BINARY));
    let failed = run("node2", "arpanet2 jobs run shop/web/fails 2>&1 || echo $?");
    assert_eq!(failed, "100% broken\n7");
    assert_contains(
        &shop.lab.arpanet2("node3", "jobs"),
        &["shop/web/invoices", "failed with 7"],
    );
    let status = run("node3", "arpanet2 status --check 2>&1 || echo degraded");
    assert_contains(&status, &["the job shop/web/fails has failed", "degraded"]);

    let stopped = run("node2", STOP_A_RUN);
    assert_contains(&stopped, &["has stopped it", "code 1"]);

    let first = wait_for_tick(shop, "node1", 0);
    let container = first["container"].as_str().unwrap();
    let has_run = |log: &String| log.contains(container) && log.contains("hello apples");
    let is_removed = |names: &String| !names.contains(container);
    wait_for(
        "its removal",
        || shop.run("node1", "docker ps -a"),
        is_removed,
    );
    wait_for(
        "its output",
        || shop.lab.arpanet2("node1", "logs shop/web"),
        has_run,
    );

    let mut addresses = ["0.1", "0.2", "0.14"].into_iter();
    let index = addresses.position(|node| first["node"] == node).unwrap();
    shop.lab.power_off(HOSTS[index]);
    let second = wait_for_tick(
        shop,
        HOSTS[(index + 1) % 3],
        first["scheduled"].as_u64().unwrap(),
    );
    assert_ne!(second["node"], first["node"]);
}

test_each_compose!(a_job_of_each_minute_outlasts_the_node_that_ran_it);
