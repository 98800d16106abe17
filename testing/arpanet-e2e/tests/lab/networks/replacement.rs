//! Engines that have another network under a name than the cluster.

use super::{CREATE, expect_docker_error, inspect, listing, subnet, wait_for_ping};
use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_success, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn one_name_from_two_hosts_ends_as_one_network() {
    check_one_name_from_two_hosts(&TestLab::start_with_docker(2));
}

#[arpanet_live::needs(docker)]
#[test]
fn one_name_from_two_hosts_ends_as_one_network_with_installed_docker() {
    check_one_name_from_two_hosts(&TestLab::start_with_installed_docker(2));
}

fn check_one_name_from_two_hosts(lab: &TestLab) {
    lab.create_cluster();
    lab.cut("node2");
    for host in ["node1", "node2"] {
        lab.docker(host, &format!("{CREATE} shop_default"));
        let options = format!("--network shop_default --network-alias web-{host} -p 8080:80");
        lab.docker(
            host,
            &format!("run -d --name app {options} arpanet2-lab httpd -f"),
        );
        lab.docker_run_idle(host, "stopped", "--network shop_default");
        lab.docker(host, "stop -t 0 stopped");
        lab.docker(
            host,
            "create --name created --network shop_default arpanet2-lab sleep 600",
        );
    }
    let subnets = || ["node1", "node2"].map(|host| subnet(lab, host, "shop_default"));
    assert_ne!(subnets()[0], subnets()[1]);
    lab.heal();
    wait_for("one subnet", subnets, |[a, b]| a == b);
    wait_for(
        "one network",
        || listing(lab, "node1"),
        |text| text.lines().count() == 2,
    );
    for (host, other) in [("node1", "node2"), ("node2", "node1")] {
        wait_for_ping(lab, host, "app", &format!("web-{other}"));
        wait_for_text("8080", || lab.docker(host, "port app"));
        lab.docker(host, "start stopped created");
        for container in ["stopped", "created"] {
            wait_for_ping(lab, host, container, &format!("web-{other}"));
        }
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn an_engine_starts_nothing_in_a_network_that_should_be_internal() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "back", "10.1.0.0/24");
    lab.docker_run_idle("node2", "db", "--network back");
    lab.docker("node1", "network rm back");
    lab.docker(
        "node1",
        &format!("{CREATE} --subnet 10.1.0.0/24 --internal back"),
    );
    let problem = "on node 0.2, the engine's network is not internal yet, because db runs in it";
    wait_for_text(problem, || listing(&lab, "node1"));
    lab.expect_findings("node2", 1, &[problem]);
    let run = "run --rm --network back arpanet2-lab true";
    expect_docker_error(&lab, "node2", run, &["back is now internal"]);
    lab.docker_run_idle("node1", "web", "--network back");
    wait_for_ping(&lab, "node1", "web", "db");

    lab.docker("node2", "stop -t 0 db");
    wait_for_eq("true", || inspect(&lab, "node2", "back", ".Internal"));
    wait_for(
        "no problem",
        || listing(&lab, "node1"),
        |text| !text.contains("warning"),
    );
    lab.docker("node2", "start db");
    wait_for_ping(&lab, "node2", "db", "web");
    assert!(
        !lab.try_docker("node2", "exec db ping -c1 -W1 192.168.8.120")
            .is_success()
    );
}

/// Compose does this if the engine gets the network between its check and its request.
#[arpanet_live::needs(docker)]
#[test]
fn a_name_that_the_engine_has_accepted_twice_becomes_unique() {
    let lab = TestLab::start_with_installed_docker(1);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/24");
    lab.docker_run_idle("node1", "db", "--network shop");
    let request = r#"{"Name": "shop", "Driver": "arpanet", "IPAM": {"Driver": "arpanet"}}"#;
    let script = format!(
        "import socket; s = socket.socket(socket.AF_UNIX); s.connect('/run/docker.sock'); \
         s.send(b'POST /networks/create HTTP/1.0\\nContent-Type: application/json\\nContent-Length: {}\\n\\n{request}'); print(s.recv(99))",
        request.len()
    );
    let response = lab.run_args("node1", &["python3", "-c", &script]);
    // Docker 25 and later refuse it.
    assert!(
        response.contains(" 201 ") || response.contains(" 409 "),
        "{response}"
    );
    wait_for_eq("shop", || lab.docker_networks("node1"));
    lab.docker("node1", "run --rm --network shop arpanet2-lab ping -c1 db");
}

#[arpanet_live::needs(docker)]
#[test]
fn a_local_network_keeps_its_name() {
    let lab = TestLab::start_with_installed_docker(2);
    lab.create_cluster();
    lab.docker("node2", "network create shop.eu");
    lab.docker("node2", "network create shop-us");
    for name in ["shop.eu", "shop.us"] {
        lab.docker("node1", &format!("{CREATE} {name}"));
    }
    wait_for_eq("shop.us", || lab.docker_networks("node2"));
    wait_for_text("the engine has a bridge network with the same name", || {
        listing(&lab, "node1")
    });
    assert_contains(&listing(&lab, "node1"), &["run docker network rm shop.eu"]);
    lab.docker("node2", "run --rm --network shop.eu arpanet2-lab true");
    lab.docker("node2", "network rm shop.eu");
    wait_for_success(|| lab.try_docker("node2", "network inspect shop.eu"));
}
