//! Fixed addresses of Docker containers: a running holder keeps its address, and that of a stopped container is not assigned.

use crate::test_lab::{TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_success, wait_for_text};

fn start_cluster() -> TestLab {
    let lab = TestLab::start_with_docker(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", "server 0.2 Apples 0.1 192.168.8.120");
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab
}

#[arpanet_live::needs(docker)]
#[test]
fn replacements_keep_their_addresses_when_a_host_returns() {
    let lab = start_cluster();
    let run_containers = |host| {
        lab.docker_run_idle(host, "db", "--restart always --network shop --ip 10.1.0.50");
        lab.docker_run_idle(host, "cache", "--restart always -l arpanet.ip=10.1.0.51/16");
        lab.wait_for_container_address(host, "cache", "10.1.0.51");
    };
    lab.docker_run_idle("node2", "client", "--network shop");
    run_containers("node1");
    wait_for_success(|| lab.try_docker("node2", "exec client ping -c1 -W1 10.1.0.51"));
    lab.power_off("node1");
    wait_for_text("down", || lab.try_arpanet2("node2", "status").out);
    run_containers("node2");

    for is_isolated in [false, true] {
        if is_isolated {
            lab.cut("node1");
        }
        lab.reboot("node1");
        if is_isolated {
            wait_for_success(|| lab.try_docker("node1", "exec db true"));
            lab.wait_for_container_address("node1", "cache", "10.1.0.51");
            lab.heal();
        }
        for name in ["db", "cache"] {
            let warning = format!("{name}: lost its address to {name} on node 0.2");
            wait_for_text(&warning, || lab.arpanet2("node1", "ps"));
        }
        if !is_isolated {
            let error = lab.docker("node1", "inspect -f {{.State.Error}} db");
            assert_contains(&error, &["10.1.0.50 is held by db on node 0.2"]);
            for name in ["container=db", "container=cache"] {
                wait_for(
                    "an event",
                    || lab.log("node1"),
                    |log| {
                        log.lines()
                            .any(|line| line.contains("address-lost") && line.contains(name))
                    },
                );
            }
        }
        let log = lab.log("node2");
        assert!(!log.contains("address-lost"), "{log}");
    }

    // A loser that runs gets the address when it is free.
    lab.docker("node2", "rm -f db");
    wait_for_success(|| lab.try_docker("node2", "exec client ping -c1 -W1 10.1.0.50"));
}

#[arpanet_live::needs(docker)]
#[test]
fn fixed_addresses_of_stopped_containers_are_not_assigned() {
    let lab = start_cluster();
    // The founder assigns the lowest addresses.
    for (host, created, stopped) in [("node1", 2, 3), ("node2", 4, 5)] {
        let create = format!(
            "create --name new --network shop --ip 10.1.0.{created} arpanet2-lab sleep 600"
        );
        lab.docker(host, &create);
        lab.docker_run_idle(host, "db", &format!("--network shop --ip 10.1.0.{stopped}"));
        lab.docker(host, "stop -t 0 db");
        wait_for_text("exited", || lab.arpanet2(host, "ps"));
    }
    lab.docker_run_idle("node1", "web", "--network shop");
    assert_eq!(lab.container_ip("node1", "web", "shop"), "10.1.0.6");
    for host in ["node1", "node2"] {
        lab.docker(host, "start new db");
    }
}
