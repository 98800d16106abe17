//! The endpoint while hosts are lost, and engines do not respond.

use std::thread;

use super::{Cluster, HOSTS, IDLE};
use crate::test_lab::{DOCKER, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn works_around_engines_that_do_not_respond() {
    let cluster = Cluster::start();
    skips_an_engine_that_does_not_respond(&cluster);
    hides_a_removed_container_that_still_runs(&cluster);
}

fn hides_a_removed_container_that_still_runs(cluster: &Cluster) {
    let lab = &cluster.0;
    let labels = "-l arpanet.node=node3 -l arpanet.net=10.1.0.0/16 -l arpanet.service=web";
    cluster.run("node1", "kept", labels);
    let kept = lab.wait_for_addresses("node2", "web", 1);
    cluster.run("node1", "replaced", labels);
    lab.wait_for_addresses("node2", "web", 2);
    lab.cut("node3");
    wait_for_text("Lost", || {
        cluster.sh("node1", "docker ps -af name=replaced")
    });
    cluster.sh("node1", "docker rm -f replaced");
    // The engine cannot remove the container yet.
    lab.shell("node3", "kill -STOP $(cat /run/docker.pid)");
    lab.heal();
    for host in HOSTS {
        wait_for_eq(kept.clone(), || lab.resolve(host, "web"));
    }
    // Its own node withdraws it, too.
    wait_for(
        "the withdrawal",
        || lab.arpanet2("node2", "services web"),
        |list| !list.contains("replaced"),
    );
    lab.shell("node3", "kill -CONT $(cat /run/docker.pid)");
    wait_for_eq("", || lab.docker("node3", "ps -aq -f name=replaced"));
}

fn skips_an_engine_that_does_not_respond(cluster: &Cluster) {
    cluster.run("node1", "tool", "-l arpanet.node=node2");
    cluster.0.arpanet2("node2", "hide docker");
    cluster.wait_for_engines("node1", 2);
    let id = cluster.0.docker("node2", "ps -q --no-trunc -f name=tool");
    let create = format!("docker create -l arpanet.node=node2 {IDLE}");
    cluster.refuses(
        "node1",
        &create,
        &["node2 has an engine that does not respond"],
    );
    cluster.refuses(
        "node1",
        &format!("docker top {id}"),
        &["node2, which is unreachable"],
    );
    let push = cluster.0.try_arpanet2("node1", "push arpanet2-lab node2");
    assert_contains(&push.err, &["an earlier request has timed out"]);
    cluster.0.arpanet2("node2", "expose docker");
    cluster.wait_for_engines("node1", 3);
}

fn fails_a_creation_while_node3_dies(cluster: &Cluster) {
    // The engine waits 15 s for the unknown plugin, after it has created the container's directory.
    let options = "--name half -l arpanet.node=node3 --volume-driver unknown -v /v";
    let directories = || cluster.0.run("node3", "ls /var/lib/docker/containers");
    let before = directories();
    thread::scope(|threads| {
        let create = format!("docker create {options} {IDLE}");
        threads.spawn(move || cluster.refuses("node1", &create, &["node3 is down", "hint: "]));
        wait_for("the creation", directories, |now| *now != before);
        cluster.0.power_off("node3");
    });
}

#[arpanet_live::needs(docker)]
#[test]
fn keeps_the_data_of_a_lost_host() {
    let cluster = Cluster::start();
    let lab = &cluster.0;
    let on_node3 = "-l arpanet.node=node3 --restart always";
    cluster.run("node1", "web", on_node3);
    let label = r#"{{index .Config.Labels "arpanet.placement.id"}}"#;
    let web_key = lab.run_args("node3", &[DOCKER, "inspect", "-f", label, "web"]);
    let events = "--context arpanet2 events --format '{{.Action}} {{.Actor.Attributes.name}}'";
    lab.shell("node1", &format!("{DOCKER} {events} >/run/events 2>&1 &"));
    cluster.run("node1", "db", &format!("{on_node3} -v data:/v"));
    cluster.sh("node1", "docker exec db sh -c 'echo kept > /v/f; sync'");
    fails_a_creation_while_node3_dies(&cluster);

    let list = |host| {
        cluster.sh(
            host,
            "docker ps -a --format '{{.Names}}: {{.Status}}' | sort",
        )
    };
    wait_for_eq("db: Lost on node3\nweb: Lost on node3", || list("node2"));
    wait_for_text("die web", || lab.run("node1", "cat /run/events"));
    let lost = ["is on node3, which is unreachable"];
    cluster.refuses("node1", "docker exec web true", &lost);
    assert_contains(&cluster.sh("node1", "docker logs web 2>&1"), &lost);
    cluster.refuses(
        "node1",
        "docker start db",
        &["the volume data are on node3"],
    );
    cluster.refuses(
        "node1",
        &format!("docker create --name web {IDLE}"),
        &["already in use"],
    );
    cluster.refuses("node1", "docker rm web", &["can still be running"]);
    cluster.sh("node1", "docker rm -f web");
    // The command waits only for the disk of node1. The other nodes write the removal in the background.
    wait_for_text(&web_key, || {
        lab.run("node2", "cat /var/lib/arpanet2/endpoint-nodes/0.1.json")
    });

    // The removal and the location of the volume survive a power failure of all nodes.
    lab.power_off("node1");
    lab.reboot("node2");
    for script in [
        "docker volume create data",
        &format!("docker create -v data:/v {IDLE}"),
    ] {
        cluster.refuses("node2", script, &lost);
    }
    assert_eq!(lab.docker("node2", "volume ls -q"), "");
    assert_eq!(cluster.run("node2", "web", ""), "node2");
    for host in ["node1", "node3"] {
        lab.power_on(host);
        lab.arpanet2(host, "start");
    }
    wait_for_eq("db", || lab.docker("node3", "ps -a --format {{.Names}}"));
    let read = || cluster.try_sh("node1", "docker exec db cat /v/f");
    wait_for("the data", read, |output| output.out == "kept");
}
