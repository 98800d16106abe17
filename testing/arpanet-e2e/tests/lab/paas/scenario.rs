//! The life of a service, with the program of either guide.

use std::collections::BTreeSet;

use super::{create_web_images, spawn};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

/// Each process keeps a request of 4 s open, and they begin 0.3 s apart. A response is the version of its server.
const SLOW_REQUESTS: &str = "for client in $(seq 12); do \
    curl -fsSN -m 20 -H 'Connection: close' 'http://192.168.8.121:8080/cgi-bin/slow#[1-999]' & sleep 0.3; done";

/// Starts three hosts. Only the first one has the images.
pub(super) fn start_cluster() -> TestLab {
    let lab = TestLab::start_with_docker(3);
    create_web_images(&lab);
    lab.create_cluster();
    let engines = || lab.docker("node1", "--context arpanet2 info");
    wait_for_eq(3, || engines().matches(", Docker ").count());
    lab
}

/// `program` is a shell command, to which the arguments are appended.
pub(super) fn run(lab: &TestLab, program: &str) {
    let call = |host, arguments: &str| lab.shell(host, &format!("{program} {arguments}"));
    let refusal = |arguments: &str| {
        let output = lab.try_run_args("node1", &["sh", "-c", &format!("{program} {arguments}")]);
        assert_eq!(output.code, Some(1), "{output:?}");
        output.err
    };
    let running = |image: &str| {
        call("node1", "status")
            .matches(&format!("{image} running"))
            .count()
    };
    assert_contains(
        &call("node2", "deploy nginx:1 3"),
        &["shop-web-3", "serving"],
    );
    spawn(lab, "node1", &format!("{program} logs"), "/run/service.log");
    spawn(lab, "node1", SLOW_REQUESTS, "/run/responses");
    let responses = || lab.run("node1", "cat /run/responses");
    wait_for_text("v1", responses);

    for (host, version) in [("node3", 2), ("node1", 1)] {
        call(host, &format!("deploy nginx:{version} 3"));
        assert_eq!(running(&format!("nginx:{version}")), 3);
    }
    assert_contains(
        &refusal("deploy nginx:broken 3"),
        &["shop/web was rolled back", "no DATABASE_URL"],
    );
    assert_contains(
        &refusal("deploy nginx:1 100000"),
        &["cannot have 100000 replicas"],
    );
    for replicas in [4, 3] {
        call("node2", &format!("deploy nginx:1 {replicas}"));
        assert_eq!(running("nginx:1"), replicas);
    }
    // The requests that were open during the last change have then ended.
    let count = responses().lines().count();
    wait_for("further responses", responses, |text| {
        text.lines().count() >= count + 12
    });
    assert_eq!(
        BTreeSet::from_iter(responses().lines()),
        ["v1", "v2"].into()
    );
    let log = lab.run("node1", "cat /run/service.log");
    assert_contains(
        &log,
        &["shop-web-2 | starting v2", "shop-web-4 | starting v1"],
    );

    lab.arpanet2("node1", "failover --grace 5s");
    lab.power_off("node3");
    wait_for(
        "the failover",
        || call("node1", "status"),
        |text| {
            text.matches("running").count() == 3
                && text.lines().count() == 3
                && !text.contains(" 0.14 ")
        },
    );
    call("node2", "remove");
    assert_contains(&refusal("status"), &["the service shop/web does not exist"]);
}
