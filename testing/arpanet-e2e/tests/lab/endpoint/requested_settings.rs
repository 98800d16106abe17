//! Networks, volumes, events and the socket in a container look like those of one engine.

use std::collections::BTreeSet;

use super::Cluster;
use crate::test_lab::{DOCKER, assert_contains};
use crate::waiting::{wait_for_eq, wait_for_text};

#[arpanet_live::needs(docker)]
#[test]
fn three_engines_look_like_one() {
    let cluster = Cluster::start();
    shows_networks_and_volumes_as_requested(&cluster);
    cluster.sh(
        "node1",
        "docker rm -f user; docker network rm plain; docker volume rm data spare",
    );
    merges_events_in_the_order_of_time(&cluster);
    the_socket_in_a_container_has_the_group_of_the_engine(&cluster);
}

fn shows_networks_and_volumes_as_requested(cluster: &Cluster) {
    cluster.sh(
        "node1",
        "docker network create --label a=1 plain; docker network create -d arpanet own
        docker volume create data; docker volume create spare",
    );
    cluster.run("node1", "user", "-l arpanet.node=node2 --network plain");
    let inspect =
        "docker network inspect -f '{{.Driver}} {{.IPAM.Driver}} {{json .Labels}}' plain own";
    let list = |line: &str| {
        cluster.sh(
            "node3",
            &format!("docker {line} --format {{{{.Name}}}} | xargs"),
        )
    };
    wait_for_eq("own", || list("network ls -f driver=arpanet"));
    assert_eq!(
        cluster.sh("node3", inspect),
        "bridge default {\"a\":\"1\"}\narpanet default {}"
    );
    let users = "docker network inspect -f '{{range .Containers}}{{.Name}}{{end}}' plain";
    assert_eq!(cluster.sh("node3", users), "user");
    for (line, expected) in [
        ("network ls -f driver=bridge -f label=a", "plain"),
        ("volume ls -f 'name=^data$'", "data"),
        ("volume ls -f name=pend", ""),
        ("volume ls -f dangling=true", "data spare"),
    ] {
        assert_eq!(list(line), expected, "{line}");
    }
    let usage = cluster.sh("node3", "docker system df -v");
    assert!(
        usage.contains("spare") && !usage.contains("pending"),
        "{usage}"
    );
    assert_eq!(
        cluster.sh(
            "node3",
            "docker network prune -f --filter label!=a | grep -x -e own -e plain"
        ),
        "own"
    );
    let info = cluster.sh("node1", "docker info -f '{{json .}}'");
    assert_contains(&info, &["arpanet.node.node2=0.2, Docker "]);
    assert!(!info.contains("SystemStatus"), "{info}");
}

fn merges_events_in_the_order_of_time(cluster: &Cluster) {
    let since = cluster.sh("node1", "date +%s.%N");
    let events = format!("{DOCKER} --context arpanet2 events --since {since}");
    let networks =
        "-f type=network --format '{{.Action}} {{.Actor.ID}} {{.Actor.Attributes.type}}'";
    cluster.sh(
        "node1",
        &format!("{events} {networks} >/run/networks 2>&1 &"),
    );
    let id = cluster.sh("node1", "docker network create shop");
    cluster.sh(
        "node1",
        "docker volume create data; docker volume create spare; docker volume rm spare",
    );
    for (name, options) in [
        ("a1", "3 -v data:/v"),
        ("b1", "1"),
        ("c1", "2 --network shop"),
        ("d1", "1"),
    ] {
        cluster.run("node1", name, &format!("-l arpanet.node=node{options}"));
    }
    let past = |options: &str| {
        cluster.sh(
            "node1",
            &format!("{events} --until $(date +%s.%N) {options} | xargs"),
        )
    };
    let created = "-f type=container -f event=create --format {{.Actor.Attributes.name}}";
    assert_eq!(past(created), "a1 b1 c1 d1");
    let volumes = "-f type=volume --format {{.Action}}:{{.Actor.ID}}";
    assert_eq!(
        past(&format!("{volumes} -f event=create")),
        "create:data create:spare"
    );
    assert_eq!(
        past(&format!("{volumes} -f event=destroy")),
        "destroy:spare"
    );
    assert_eq!(
        past(&format!("-f network={id} --format {{{{.Action}}}}")),
        "create connect"
    );

    cluster.sh("node2", &format!("{events} {created} >/run/created 2>&1 &"));
    cluster.run("node1", "e1", "-l arpanet.node=node3");
    wait_for_eq("a1 b1 c1 d1 e1", || {
        cluster.sh("node2", "xargs </run/created")
    });

    cluster.sh("node1", "docker rm -f c1; docker network rm shop");
    let live = || cluster.sh("node1", "cat /run/networks");
    wait_for_text("destroy", live);
    let of_shop = live();
    let of_shop = of_shop
        .lines()
        .filter_map(|line| line.strip_suffix(&format!(" {id} bridge")));
    assert_eq!(
        BTreeSet::from_iter(of_shop),
        ["create", "connect", "disconnect", "destroy"].into(),
        "{}",
        live()
    );
}

fn the_socket_in_a_container_has_the_group_of_the_engine(cluster: &Cluster) {
    cluster.run(
        "node1",
        "tool",
        "-l arpanet.node=node2 -v /var/run/docker.sock:/docker.sock",
    );
    cluster.sh(
        "node2",
        "chgrp 4321 /run/docker.sock; chmod 660 /run/docker.sock; chmod 755 /run/arpanet2",
    );
    wait_for_eq("660 4321", || {
        cluster.sh("node1", "docker exec tool stat -c '%a %g' /docker.sock")
    });
    let member =
        format!("setpriv --reuid 1000 --regid 1000 --groups 4321 {DOCKER} --config /nonexistent");
    cluster.sh("node2", &format!("{member} -H unix:///run/docker.sock ps"));
    for socket in [
        "docker.sock",
        "containers/docker.sock",
        "containers/read-only/docker.sock",
    ] {
        let list = format!("{member} -H unix:///run/arpanet2/{socket} ps");
        cluster.refuses("node2", &list, &["permission denied"]);
    }
}
