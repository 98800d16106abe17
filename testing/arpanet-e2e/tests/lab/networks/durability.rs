//! Networks of both commands are one kind, and survive power cuts.

use std::thread;

use super::{CREATE, listing, wait_for_ping};
use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_success, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn docker_and_arpanet2_manage_the_same_networks() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.arpanet2("node1", "networks create shop");
    lab.docker_run_idle("node1", "db", "--network shop");
    lab.docker("node1", &format!("{CREATE} My_App"));
    wait_for_eq("My_App\nshop", || lab.docker_networks("node2"));
    lab.docker_run_idle("node2", "web", "--label arpanet.net=shop");
    wait_for_ping(&lab, "node2", "web", "db");
    let rows = listing(&lab, "node2");
    assert!(
        rows.lines().skip(1).all(|row| row.contains(" arpanet ")),
        "{rows}"
    );
    let id = rows
        .lines()
        .nth(1)
        .unwrap()
        .split_whitespace()
        .nth(3)
        .unwrap();
    lab.arpanet2("node2", &format!("networks rm {id}"));
    assert_contains(
        &lab.try_arpanet2("node2", "networks rm My_App").err,
        &["nothing was removed"],
    );
    assert_eq!(lab.docker_networks("node2"), "shop");

    // Docker removes a network of `networks create` only if no container uses it, and never prunes it.
    lab.docker("node2", "network rm shop");
    wait_for_eq("shop", || lab.docker_networks("node2"));
    lab.docker("node1", "rm -f db");
    lab.docker("node2", "rm -f web");
    wait_for(
        "no containers",
        || lab.arpanet2("node2", "ps"),
        |list| !list.contains("web"),
    );
    assert_contains(&lab.docker("node2", "network prune -f"), &["shop"]);
    wait_for_eq("shop", || lab.docker_networks("node2"));
    lab.docker("node2", "network rm shop");
    wait_for_eq("", || lab.docker_networks("node1"));
    assert!(!listing(&lab, "node1").contains("shop"));
}

#[arpanet_live::needs(docker)]
#[test]
fn a_removed_network_gets_its_subnet_again() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/24");
    lab.docker_run_idle("node1", "db", "--network shop");
    lab.docker("node2", "network rm shop");
    wait_for_text("(removed;", || listing(&lab, "node2"));
    assert_eq!(lab.arpanet2("node2", "networks create shop"), "10.1.0.0/24");
    lab.docker_run_idle("node2", "web", "--network shop");
    wait_for_ping(&lab, "node2", "web", "db");
    lab.docker("node2", "rm -f web");
    wait_for_text("is used by db on node 0.1", || {
        lab.try_arpanet2("node2", "networks rm shop").err
    });
}

#[arpanet_live::needs(docker)]
#[test]
fn creations_and_removals_survive_a_power_cut_of_all_hosts() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "pruned", "10.1.0.0/24");
    lab.create_docker_network("node1", "changed", "10.2.0.0/24");
    lab.arpanet2("node1", "networks create removed");
    wait_for_text("removed", || lab.docker_networks("node2"));
    lab.cut("node2");
    lab.shell(
        "node2",
        &format!(
            "{BINARY} networks rm removed && {BINARY} networks create named && {BINARY} drain 0.1 && \
             docker network rm pruned changed && docker {CREATE} --subnet 10.2.0.0/24 --internal changed"
        ),
    );
    lab.power_off("node2");
    lab.power_off("node1");
    lab.heal();
    for host in ["node1", "node2"] {
        thread::scope(|threads| {
            threads.spawn(|| lab.power_on(host));
            let start = || lab.hosts.output(host, &[BINARY, "start"]);
            wait_for("the agent", start, |output| {
                output.as_ref().is_ok_and(|output| output.status.success())
            });
        });
    }
    for host in ["node1", "node2"] {
        wait_for_eq("changed\nnamed", || lab.docker_networks(host));
        wait_for_eq("true", || {
            super::inspect(&lab, host, "changed", ".Internal")
        });
        wait_for_text("drained", || lab.arpanet2(host, "nodes"));
    }
    wait_for_success(|| lab.try_docker("node1", "run --rm --network named arpanet2-lab true"));
}
