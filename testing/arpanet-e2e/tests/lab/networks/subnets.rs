//! Subnets that the cluster chooses, and those that collide.

use std::thread;
use std::time::Duration;

use itertools::Itertools;

use super::{CREATE, HOSTS, expect_docker_error, listing, subnet, wait_for_ping};
use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text, wait_for_within};

#[arpanet_live::needs(docker)]
#[test]
fn three_hosts_create_30_networks_each_at_once() {
    let lab = TestLab::start_with_docker(3);
    lab.create_cluster();
    let on_all_hosts = |script: &(dyn Fn(usize) -> String + Sync)| {
        thread::scope(|threads| {
            let lab = &lab;
            let threads =
                [0, 1, 2].map(|at| threads.spawn(move || lab.shell(HOSTS[at], &script(at))));
            threads.map(|thread| thread.join().unwrap())
        })
    };
    on_all_hosts(&|at| format!("seq 30 | xargs -P 30 -I N docker {CREATE} n{at}-N"));
    let subnets = |host| {
        let format = "{{.Name}} {{(index .IPAM.Config 0).Subnet}}";
        let ids = "docker network ls -q --filter driver=arpanet";
        lab.shell(
            host,
            &format!("{ids} | xargs docker network inspect -f '{format}' | sort"),
        )
    };
    let is_complete =
        |lists: &[String; 3]| lists[0].lines().count() == 90 && lists.iter().all_equal();
    wait_for_within(
        "all networks",
        Duration::from_secs(120),
        || HOSTS.map(subnets),
        is_complete,
    );
    assert!(
        subnets("node1")
            .lines()
            .map(|line| line.split(' ').nth(1))
            .all_unique()
    );

    // Each host has a container in its own networks, and one in those of the next host.
    on_all_hosts(&|at| {
        let connect = |name, of| {
            format!(
                "docker run -d --name {name} --network n{of}-1 arpanet2-lab sleep 3600 && \
                 for n in $(seq 2 30); do docker network connect n{of}-$n {name} || exit; done"
            )
        };
        let next = (at + 1) % 3;
        format!(
            "{} && {}",
            connect(format!("own{at}"), at),
            connect(format!("guest{next}"), next)
        )
    });
    let addresses = |at: usize| {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
        lab.shell(HOSTS[at], &format!("docker inspect -f '{format}' own{at}"))
    };
    for (at, host) in HOSTS.into_iter().enumerate() {
        let next = (at + 1) % 3;
        let reached = |container: String, ips: &str| {
            let script = format!(
                "for ip in {ips}; do (ping -c1 -W2 $ip >/dev/null 2>&1 && echo $ip) & done; wait"
            );
            lab.run_args(host, &["docker", "exec", &container, "sh", "-c", &script])
                .lines()
                .count()
        };
        let ips = addresses(next);
        wait_for_eq(30, || reached(format!("guest{next}"), &ips));
        assert_eq!(reached(format!("own{at}"), &ips), 0);
    }
    assert!(!listing(&lab, "node1").contains("warning"));
}

#[arpanet_live::needs(docker)]
#[test]
fn subnets_avoid_the_routes_and_resolvers_of_all_hosts() {
    let lab = TestLab::start_with_installed_docker(2);
    for host in ["node1", "node2"] {
        lab.add_settings(host, "subnet_pool = [\"10.200.0.0/22\"]\nsubnet_size = 24");
    }
    lab.run("node2", "ip route add 10.200.0.0/24 dev eth0");
    lab.shell("node1", "echo nameserver 10.200.1.53 > /etc/resolv.conf");
    lab.create_cluster();
    let route = "overlaps the route to 10.200.0.0/24 via eth0 of node 0.2";
    let explicit = format!("{CREATE} --subnet 10.200.0.0/25 lan");
    expect_docker_error(&lab, "node1", &explicit, &[route]);
    lab.expect_error("node1", "networks create lan 10.200.0.0/25", 1, &[route]);

    // A failed creation releases its subnet.
    expect_docker_error(&lab, "node2", &format!("{CREATE} -o a=b bad"), &["a=b"]);
    lab.docker("node2", &format!("{CREATE} one"));
    let two = lab.arpanet2("node1", "networks create two");
    let subnets = [subnet(&lab, "node2", "one"), two].into_iter().sorted();
    assert_eq!(subnets.collect_vec(), ["10.200.2.0/24", "10.200.3.0/24"]);
    expect_docker_error(&lab, "node2", &format!("{CREATE} three"), &["subnet_pool"]);
    lab.expect_error("node1", "networks create three", 1, &["subnet_pool"]);
}

#[arpanet_live::needs(docker)]
#[test]
fn docker_stops_asking_on_a_host_with_a_route_to_all_of_10() {
    let lab = TestLab::start_with_docker(1);
    lab.create_cluster();
    lab.run("node1", "ip route add 10.0.0.0/8 dev eth0");
    expect_docker_error(
        &lab,
        "node1",
        &format!("{CREATE} shop"),
        &["route to all of 10.0.0.0/8"],
    );
    lab.run("node1", "ip route del 10.0.0.0/8 dev eth0");
    lab.docker("node1", &format!("{CREATE} shop"));
}

#[arpanet_live::needs(docker)]
#[test]
fn networks_with_one_explicit_subnet_stay_apart_after_a_partition() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.cut("node2");
    for (host, name, last) in [("node1", "red", 5), ("node2", "blue", 6)] {
        lab.docker(host, &format!("{CREATE} --subnet 10.1.0.0/24 {name}"));
        lab.docker_run_idle(host, name, &format!("--network {name} --ip 10.1.0.{last}"));
    }
    lab.heal();
    for host in ["node1", "node2"] {
        wait_for_text("overlaps the network red", || listing(&lab, host));
        lab.expect_findings(
            host,
            1,
            &["network red: its subnet 10.1.0.0/24 overlaps the network blue"],
        );
    }
    lab.wait_for_ping("node1", "10.255.0.2");
    for (host, line) in [
        ("node1", "exec red ping -c2 -W1 10.1.0.6"),
        ("node2", "exec blue ping -c2 -W1 10.1.0.5"),
    ] {
        assert!(!lab.try_docker(host, line).is_success(), "{line}");
    }
    wait_for_eq(false, || {
        lab.try_docker("node1", "exec red nslookup -type=a blue")
            .out
            .contains("10.1.0.6")
    });
    lab.docker_run_idle("node2", "second", "--network blue --ip 10.1.0.7");
    wait_for_ping(&lab, "node2", "second", "10.1.0.6");

    // The hint solves the problem.
    assert_contains(&listing(&lab, "node1"), &["run arpanet2 networks rm blue"]);
    lab.docker("node2", "rm -f blue second");
    wait_for(
        "the removal",
        || lab.try_run("node1", &format!("{BINARY} networks rm blue")),
        |output| output.is_success(),
    );
    wait_for_eq("red", || lab.docker_networks("node2"));
    lab.docker_run_idle("node2", "guest", "--network red");
    wait_for_ping(&lab, "node2", "guest", "red");
    wait_for(
        "no problem",
        || listing(&lab, "node1"),
        |text| !text.contains("blue"),
    );
}
