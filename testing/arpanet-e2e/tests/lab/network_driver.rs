//! Docker's network driver: a network exists on every engine, and connects the containers of all hosts.

use std::thread;

use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

const CREATE_NETWORK: &str =
    "network create -d arpanet --ipam-driver arpanet --subnet 10.1.0.0/16 --label a=b shop";

#[track_caller]
fn wait_for_container_ping(lab: &TestLab, host: &str, container: &str, ip: &str) {
    let ping = || can_ping(lab, host, container, ip);
    wait_for("a ping", ping, |is_reachable| *is_reachable);
}

fn can_ping(lab: &TestLab, host: &str, container: &str, ip: &str) -> bool {
    let line = format!("exec {container} ping -c1 -W1 {ip}");
    lab.try_docker(host, &line).is_success()
}

test_each_stack!(connects_containers_on_all_engines, 3, docker);

pub(crate) fn connects_containers_on_all_engines(lab: TestLab) {
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", "server 0.2 Apples 0.1 192.168.8.120");
    lab.docker("node1", CREATE_NETWORK);
    wait_for_eq("shop", || lab.docker_networks("node2"));
    lab.arpanet2("node3", "client 0.14 Apples 0.1 192.168.8.120");
    wait_for_eq("shop", || lab.docker_networks("node3"));
    let overlapping = "network create -d arpanet --ipam-driver arpanet --subnet 10.1.7.0/24 bad";
    let rejected = lab.try_docker("node3", overlapping);
    assert_eq!(rejected.code, Some(1), "{rejected:?}");
    assert_contains(&rejected.err, &["overlaps 10.1.0.0/16"]);

    let run_c1 =
        "run -d --name c1 --network shop --network-alias db --ip 10.1.0.5 arpanet2-lab sleep 600";
    lab.docker("node1", run_c1);
    lab.docker_run_idle("node3", "c2", "--network shop --restart always");
    let inspect = "inspect -f {{.NetworkSettings.Networks.shop.IPAddress}} c2";
    let c2 = lab.docker("node3", inspect);
    wait_for_container_ping(&lab, "node1", "c1", &c2);
    wait_for_container_ping(&lab, "node3", "c2", "10.1.0.5");
    assert_eq!(lab.wait_for_addresses("node2", "db", 1), ["10.1.0.5"]);
    for ip in ["10.255.0.1", "10.254.0.1", "10.255.0.14", "10.253.0.14"] {
        assert!(!can_ping(&lab, "node1", "c1", ip), "{ip}");
    }
    let rejected = lab.try_docker("node1", "network rm shop");
    assert_eq!(rejected.code, Some(1), "{rejected:?}");

    // Without an agent, containers keep their network and can be removed.
    lab.restart_agent("node1");
    wait_for_container_ping(&lab, "node1", "c1", &c2);
    assert!(lab.arpanet2("node1", "ps").contains("10.1.0.5"));
    lab.kill_agent("node1");
    lab.docker("node1", "rm -f c1");
    lab.arpanet2("node1", "start");
    let ping = || can_ping(&lab, "node3", "c2", "10.1.0.5");
    wait_for("the removal", ping, |is_reachable| !is_reachable);

    // After a power failure, the engine does not respond before its containers run, and these need the agent.
    lab.power_off("node3");
    thread::scope(|threads| {
        threads.spawn(|| lab.power_on("node3"));
        let start = || lab.hosts.output("node3", &[BINARY, "start"]);
        wait_for("the agent", start, |output| {
            output.as_ref().is_ok_and(|output| output.status.success())
        });
    });
    let c2 = lab.docker("node3", inspect);
    lab.docker("node1", run_c1);
    wait_for_container_ping(&lab, "node1", "c1", &c2);

    lab.docker("node3", "rm -f c2");
    lab.docker("node1", "rm -f c1");
    lab.docker("node2", "network rm shop");
    for host in ["node1", "node3"] {
        wait_for(
            "the removal",
            || lab.docker_networks(host),
            String::is_empty,
        );
    }
    lab.docker("node2", CREATE_NETWORK);
    for host in ["node1", "node2", "node3"] {
        lab.arpanet2(host, "reset --yes");
        assert_eq!(lab.docker_networks(host), "", "{host}");
        lab.assert_no_state(host);
        assert_eq!(
            lab.try_run(host, "ls /run/docker/plugins").out,
            "",
            "{host}"
        );
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn engines_retain_a_removed_network_for_their_containers() {
    let lab = TestLab::start_with_docker(3);
    lab.create_cluster();
    let wait_for_networks = |expected: [&str; 3]| {
        wait_for_eq(expected, || {
            ["node1", "node2", "node3"].map(|host| lab.docker_networks(host))
        });
    };
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab.docker_run_idle("node2", "db", "--network shop");
    lab.docker("node1", "network rm shop");
    wait_for_networks(["", "shop", ""]);
    wait_for_text("(removed;", || lab.arpanet2("node1", "networks"));

    // Without a subnet, a network gets that of the retained one, as after `compose down` and `up` on one host.
    lab.docker(
        "node1",
        "network create -d arpanet --ipam-driver arpanet shop",
    );
    lab.docker_run_idle("node1", "web", "--network shop");
    wait_for_container_ping(&lab, "node1", "web", "db");
    assert!(lab.container_ip("node2", "db", "shop").starts_with("10.1."));
    lab.docker("node1", "rm -f web");
    lab.docker("node1", "network rm shop");
    wait_for_networks(["", "shop", ""]);

    // A network with the same name and subnet has the same containers.
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab.docker("node3", "run --rm --network shop arpanet2-lab ping -c1 db");

    lab.docker("node2", "stop -t 0 db");
    lab.docker("node1", "network rm shop");
    wait_for_networks(["", "shop", ""]);
    lab.restart_agent("node2");
    wait_for_text("shop", || lab.arpanet2("node2", "networks"));
    lab.docker("node2", "start db");

    lab.docker("node2", "stop -t 0 db");
    lab.docker("node2", "container prune -f");
    wait_for_networks([""; 3]);
    wait_for(
        "the removal",
        || lab.arpanet2("node1", "networks"),
        |list| !list.contains("shop"),
    );
    let log = lab.log("node2");
    assert!(!log.contains("cannot inspect"), "{log}");

    // A retained subnet gets its new name when the engine no longer needs the old one.
    lab.create_docker_network("node1", "old", "10.1.0.0/16");
    lab.docker_run_idle("node2", "db", "--network old");
    lab.docker("node1", "network rm old");
    lab.docker("node1", CREATE_NETWORK);
    wait_for_networks(["shop", "old", "shop"]);
    lab.docker("node2", "rm -f db");
    wait_for_networks(["shop"; 3]);
}

#[arpanet_live::needs(docker)]
#[test]
fn containers_keep_a_fixed_address_across_restarts() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab.docker_run_idle("node2", "client", "--network shop");
    lab.docker(
        "node1",
        "run -d --name crash --restart always --network shop --ip 10.1.9.101 arpanet2-lab sleep 1",
    );
    lab.docker_run_idle("node1", "db", "--network shop --ip 10.1.9.100");
    for _ in 0..5 {
        lab.docker("node1", "restart -t 0 db");
        wait_for_container_ping(&lab, "node2", "client", "db");
    }
    lab.docker_run_idle("node1", "web", "--network shop");
    wait_for_text("is assigned to web", || {
        lab.try_arpanet2("node2", "why client web").out
    });
    let restarts = || {
        lab.docker("node1", "inspect -f {{.RestartCount}} crash")
            .parse::<u32>()
            .unwrap()
    };
    wait_for("restarts", restarts, |count| *count >= 6);
}

#[arpanet_live::needs(docker)]
#[test]
fn ps_omits_an_address_that_was_lost_in_a_partition() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab.cut("node2");
    let hosts = ["node1", "node2"];
    for host in hosts {
        lab.docker_run_idle(host, "db", "--network shop --ip 10.1.0.5");
    }
    lab.heal();
    let lists = || hosts.map(|host| lab.arpanet2(host, "ps")).concat();
    wait_for("one holder", lists, |text| {
        text.matches("10.1.0.5").count() == 1 && text.contains("lost its address to db on node")
    });
}
