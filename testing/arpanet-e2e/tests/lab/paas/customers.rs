//! What a PaaS needs for strangers, with real engines: disk limits, the reasons of exits, and the calls for bad deploys and whole projects.

use arpanet_core::ErrorKind;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::{Check, ContainerSpec};
use serde_json::{Value, json};

use super::{REPOSITORY, spawn};
use crate::test_lab::{DOCKER, TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for, wait_for_success, wait_for_text, wait_for_within};

const CURL: &str = "curl -sSN --unix-socket /run/arpanet2/agent.sock";
const LIMIT: u64 = 100 << 20;

fn script(text: &str) -> ContainerSpec {
    let text = format!("trap exit TERM; ({text}) & wait $!");
    ContainerSpec::image("arpanet2-lab").with_command(["sh", "-c", &text])
}

fn start_cluster(lab: &TestLab, last_node: &str) {
    lab.create_cluster();
    wait_for_text(last_node, || {
        lab.try_docker("node1", "--context arpanet2 info").out
    });
}

/// Returns the status and the body of a response of node1.
fn call(lab: &TestLab, options: &str, path: &str) -> (u16, Value) {
    let output = lab.shell(
        "node1",
        &format!("{CURL} -w ' %{{http_code}}' {options} 'http://agent/v1{path}'"),
    );
    let (body, status) = output.rsplit_once(' ').unwrap();
    (status.parse().unwrap(), serde_json::from_str(body).unwrap())
}

#[track_caller]
fn get(lab: &TestLab, path: &str) -> Value {
    let (status, body) = call(lab, "", path);
    assert_eq!(status, 200, "{body}");
    body
}

/// Each writer would fill the disk within 20 s.
fn stops_fast_writers_before_the_disk_is_full(lab: &TestLab) {
    lab.stop_docker("node1");
    lab.shell("node1", "cp -a /var/lib/docker /run/copy; mount -t tmpfs -o size=1200m tmpfs /var/lib/docker; cp -a /run/copy/. /var/lib/docker");
    lab.start_docker("node1");
    lab.shell(
        "node1",
        &format!("{REPOSITORY}/fixtures/shop/import-images"),
    );
    start_cluster(lab, "node1");
    let database =
        ContainerSpec::image("postgres").mount("data:/var/lib/postgresql/data".parse().unwrap());
    lab.apply("node1", &ServiceSpec::new("shop/db", database))
        .unwrap();
    let psql = format!("{DOCKER} exec -i shop-db-1 psql -h localhost -U postgres -At");
    let count = format!("{psql} -c 'select count(*) from orders'");
    wait_for_success(|| lab.try_run_args("node1", &["sh", "-c", &count]));
    let inserts = format!(
        "while [ ! -e /run/end ]; do echo \"insert into orders values (repeat('x', 1000));\"; sleep 0.05; done | {psql}; echo ended"
    );
    spawn(lab, "node1", &inserts, "/run/inserts");
    let events = format!("{CURL} 'http://agent/v1/events?applications=true'");
    spawn(lab, "node1", &events, "/run/events");

    for (project, path) in [("volume", "/data/file"), ("own", "/tmp/file")] {
        let writer = script(&format!(
            "sleep 3; while :; do sleep 0.1 & dd if=/dev/zero bs=1M count=5 >>{path}; wait; done"
        ));
        let spec = ServiceSpec::new(
            format!("{project}/web"),
            writer.mount("data:/data".parse().unwrap()),
        );
        // On a slow machine, the stop can come before the end of the deploy.
        let _ = lab.apply("node1", &spec.disk_bytes(LIMIT));
        let replica = || get(lab, &format!("/deployments/{project}/web"))["replicas"][0].clone();
        wait_for("the stop", replica, |own| own["cause"] == "disk_limit");
        let replica = replica();
        assert_contains(
            replica["reason"].as_str().unwrap(),
            &["has exceeded its disk limit of 100M"],
        );
        let usage = &get(lab, &format!("/projects/{project}/usage"))["replicas"][0];
        let bytes = usage[if project == "own" {
            "file_bytes"
        } else {
            "volume_bytes"
        }]
        .as_u64()
        .unwrap();
        assert!(bytes > LIMIT, "{usage}");
    }
    assert_contains(
        &lab.arpanet2("node1", "status"),
        &["warning: service own/web is stopped at its disk limit"],
    );
    wait_for_text("disk_limit", || lab.run("node1", "cat /run/events"));
    lab.run("node1", "touch /run/end");
    let log = || lab.run("node1", "cat /run/inserts");
    wait_for_text("ended", log);
    let log = log();
    assert_eq!(log.replace("INSERT 0 1\n", ""), "ended");
    assert_eq!(
        lab.shell("node1", &count),
        log.matches("INSERT").count().to_string()
    );

    lab.shell("node1", "cat /dev/zero >/var/lib/docker/ballast || true");
    let deploy = || {
        lab.apply("node1", &ServiceSpec::new("blog/web", script("sleep 600")))
            .unwrap_err()
    };
    let error = deploy();
    assert_eq!(error.kind(), ErrorKind::Exhausted, "{error:?}");
    let status = || lab.try_arpanet2("node1", "status").out;
    wait_for_within("the largest users", 2 * TIMEOUT, status, |text| {
        text.contains("the volume volume_data")
    });
    assert_eq!(deploy().kind(), ErrorKind::Exhausted);
}

#[arpanet_live::needs(docker, clients)]
#[test]
fn the_classic_image_store_stops_fast_writers() {
    stops_fast_writers_before_the_disk_is_full(&TestLab::start_with_classic_image_store(1));
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn the_image_store_of_containerd_stops_fast_writers() {
    stops_fast_writers_before_the_disk_is_full(&TestLab::start_with_current_docker(1));
}

#[arpanet_live::needs(docker)]
#[test]
fn exits_cancellations_and_projects_work_for_another_node() {
    let lab = TestLab::start_with_docker(2);
    start_cluster(&lab, "node2");
    let spec = |name: &str, container| ServiceSpec::new(name, container).nodes("node2");
    let counter = script("i=0; while sleep 0.2; do echo $((i += 1)); done");
    for name in ["shop/web", "blog/web"] {
        lab.apply("node1", &spec(name, counter.clone())).unwrap();
    }
    lab.shell(
        "node2",
        &format!("kill -KILL $({DOCKER} inspect -f {{{{.State.Pid}}}} blog-web-1)"),
    );
    let replica = || get(&lab, "/deployments?project=blog")[0]["replicas"][0].clone();
    wait_for("the restart", replica, |own| own["restarts"] == 1);
    let replica = replica();
    assert_eq!(replica["last_exit"]["signal"], 9, "{replica}");

    let hungry = script("tail /dev/zero").memory_bytes(16 << 20);
    let error = lab.apply("node1", &spec("shop/web", hungry)).unwrap_err();
    assert_contains(
        &error.to_string(),
        &["shop-web-1 on node2 has run out of memory"],
    );

    let logs = |query: &str| {
        let lines = lab.shell(
            "node1",
            &format!("{CURL} 'http://agent/v1/deployments/shop/web/logs{query}'"),
        );
        Vec::from_iter(
            lines
                .lines()
                .map(|line| serde_json::from_str::<Value>(line).unwrap()),
        )
    };
    let first = logs("");
    let rest = logs(&format!(
        "?since_time={}",
        first[2]["time"].as_str().unwrap()
    ));
    assert_eq!(rest[..2], first[2..4]);

    let never_ready = json!({"spec": spec("shop/web", script("sleep 600").check(Check::new("tcp:80".parse().unwrap())))});
    std::fs::write(
        lab.host_path("node1", "/run/request".as_ref()),
        never_ready.to_string(),
    )
    .unwrap();
    let apply = format!("{CURL} --json @/run/request http://agent/v1/deployments");
    for (log, stage) in [("/run/first", "starting"), ("/run/second", "waiting")] {
        spawn(&lab, "node1", &apply, log);
        wait_for_text(stage, || lab.run("node1", &format!("cat {log}")));
    }
    let (status, service) = call(&lab, "-X POST", "/deployments/shop/web/cancel");
    assert_eq!((status, &service["running"]), (200, &json!(1)), "{service}");
    for log in ["/run/first", "/run/second"] {
        wait_for_text("rolled-back", || lab.run("node1", &format!("cat {log}")));
    }

    let command =
        json!({"spec": spec("shop/web", counter), "command": ["sh", "-c", "echo done; exit 3"]});
    std::fs::write(
        lab.host_path("node1", "/run/request".as_ref()),
        command.to_string(),
    )
    .unwrap();
    let (_, result) = call(&lab, "--json @/run/request", "/commands/wait");
    assert_eq!(
        (&result["exit_code"], &result["output"][0]["text"]),
        (&json!(3), &json!("done")),
        "{result}"
    );
    assert_eq!(
        call(&lab, "-X POST", "/deployments/wiki/web/stop/wait").0,
        404
    );
    assert_eq!(call(&lab, "-X DELETE", "/images?name=arpanet2-lab").0, 409);
    assert_eq!(
        call(&lab, "-X DELETE", "/projects/shop").1["removed"],
        json!(["shop-web-1"])
    );
    assert_eq!(get(&lab, "/deployments?project=shop"), json!([]));
    assert_eq!(get(&lab, "/deployments")[0]["name"], "blog/web");
}
