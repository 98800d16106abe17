//! Real engines that are frozen, whose containerd hangs, or whose disk is full, and a link that loses packets.

use super::Cluster;
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{TIMEOUT, wait_for_text, wait_for_within};

impl Cluster {
    #[track_caller]
    fn wait_for_problem(&self, text: &str) {
        let status = || self.0.try_arpanet2("node1", "status").out;
        wait_for_within(text, 2 * TIMEOUT, status, |status| status.contains(text));

        assert!(!self.0.try_arpanet2("node1", "status --check").is_success());
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        let check = || self.0.try_arpanet2("node1", "status --check");
        wait_for_within("a healthy cluster", 2 * TIMEOUT, check, |check| {
            check.is_success()
        });
    }
}

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn a_hung_engine_is_reported_and_avoided_while_its_containers_are_listed() {
    let cluster = Cluster::with(TestLab::start_with_current_docker(3));
    let lab = &cluster.0;
    let labels = "-l arpanet.node=node3 -l arpanet.service=web -l proxy.rule=web";
    cluster.run("node1", "web", labels);
    // A start returns before its node has read the new state, and a frozen engine would not report that any more.
    wait_for_text("1/1", || lab.arpanet2("node1", "services --containers"));
    for (process, problem) in [
        ("/run/docker.pid", "has a frozen engine"),
        (
            "/run/docker/containerd/containerd.pid",
            "whose containerd does not respond",
        ),
    ] {
        lab.shell("node3", &format!("kill -STOP $(cat {process})"));
        cluster.wait_for_problem(problem);
        let list = "docker ps -f label=proxy.rule=web --format '{{.Names}}: {{.Status}}'";
        assert_eq!(cluster.sh("node1", list), "web: Last seen running on node3");
        cluster.sh("node2", "docker events --until 0s");
        assert_eq!(
            cluster.run("node1", "new", "-l arpanet.node=!node1"),
            "node2"
        );
        cluster.refuses(
            "node1",
            "docker exec web true",
            &["restart the Docker engine of node3"],
        );
        cluster.sh("node1", "docker rm -f new");
        lab.shell("node3", &format!("kill -CONT $(cat {process}) || true"));
        cluster.wait_until_healthy();
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn a_full_disk_and_a_lossy_link_are_reported() {
    let cluster = Cluster::start();
    let lab = &cluster.0;

    lab.stop_docker("node3");
    lab.shell("node3", "cp -a /var/lib/docker /run/copy && mount -t tmpfs -o size=32m tmpfs /var/lib/docker && cp -a /run/copy/. /var/lib/docker");
    lab.start_docker("node3");
    cluster.wait_until_healthy();
    lab.shell("node3", "cat /dev/zero >/var/lib/docker/ballast || true");
    assert_eq!(
        cluster.run("node1", "early", "-l arpanet.node=!node1"),
        "node2"
    );
    cluster.wait_for_problem("node3 (0.14) has a full disk");
    cluster.run("node1", "late", "-l arpanet.node=!node1");
    let reason = "docker inspect -f '{{index .Config.Labels \"arpanet.placement\"}}' late";
    assert_contains(&cluster.sh("node1", reason), &["node3 has a full disk"]);
    lab.run("node3", "rm /var/lib/docker/ballast");
    cluster.wait_until_healthy();

    let loss = "INPUT -i eth0 -m statistic --mode random --probability 0.3 -j DROP";
    lab.run("node3", &format!("iptables -A {loss}"));
    cluster.wait_for_problem("of its pings to node3");
    lab.run("node3", &format!("iptables -D {loss}"));
    cluster.wait_until_healthy();
}
