//! Streams, networks, volumes and sockets of real engines. The simulation of `arpanet-endpoint` tests the placement.

use super::{Cluster, IDLE};
use crate::test_lab::{DOCKER, assert_contains};
use crate::waiting::wait_for_text;

#[arpanet_live::needs(docker)]
#[test]
fn routes_requests_to_real_engines() {
    let cluster = Cluster::start();
    routes_streams(&cluster);
    shares_networks(&cluster);
    creates_a_volume_with_its_first_container(&cluster);
    gives_containers_the_endpoint(&cluster);
}

fn routes_streams(cluster: &Cluster) {
    // Docker 20.10 lacks `context show`.
    let context = "context inspect --format {{.Name}}";
    assert_eq!(cluster.0.docker("node1", context), "default");
    let socket = "stat -c %a /run/arpanet2/docker.sock";
    assert_eq!(cluster.0.run("node1", socket), "600");
    assert_eq!(
        cluster.run("node1", "far", "-l arpanet.node=node3"),
        "node3"
    );
    let listed = cluster.sh("node2", "docker ps --format '{{.Names}} {{.Status}}'");
    assert_contains(&listed, &["far Up ", " on node3"]);
    let piped = "head -c 3000000 /dev/zero | docker exec -i far wc -c";
    assert_eq!(cluster.sh("node1", piped), "3000000");
    let run = "echo in | docker run -i --rm -l arpanet.node=node2 arpanet2-lab sh -c 'cat; exit 7'";
    let output = cluster.try_sh("node1", run);
    assert_eq!((output.code, output.out.as_str()), (Some(7), "in"));
    let copy = "echo text > /run/a; docker cp /run/a far:/a; docker cp far:/a /run/b; cat /run/b";
    assert_eq!(cluster.sh("node2", copy), "text");
    cluster.refuses("node1", "docker rm far", &["running", "(on node3)"]);
    let files = "/var/lib/arpanet2/docker-client";
    let tls =
        format!("--tlscacert {files}/ca.pem --tlscert {files}/cert.pem --tlskey {files}/key.pem");
    let list = "-H tcp://10.254.0.2:2377 ps --format {{.Names}}";
    assert_eq!(
        cluster
            .0
            .docker("node1", &format!("--tlsverify {tls} {list}")),
        "far"
    );
    let without_certificate = format!("--tlsverify --tlscacert {files}/ca.pem {list}");
    assert!(
        !cluster
            .0
            .try_docker("node1", &without_certificate)
            .is_success()
    );
    cluster.sh("node2", "docker rm -f far");
}

fn shares_networks(cluster: &Cluster) {
    let id = cluster.sh("node1", "docker network create shop");
    cluster.run(
        "node1",
        "db",
        &format!("--network {id} --network-alias store -l arpanet.node=node2"),
    );
    cluster.run("node3", "web", "-l arpanet.node=node3");
    cluster.sh("node1", "docker network connect shop web");
    wait_for_text("1 packets received", || {
        cluster
            .try_sh("node1", "docker exec web ping -c1 -W1 store")
            .out
    });
    let ids = "docker network ls -q --no-trunc -f name=shop; docker inspect -f {{.NetworkSettings.Networks.shop.NetworkID}} db web";
    assert_eq!(cluster.sh("node2", ids), [id.as_str(); 3].join("\n"));
    assert_eq!(cluster.sh("node1", "docker network prune -f"), "");
    cluster.refuses("node1", "docker network rm shop", &["active endpoints"]);
    cluster.refuses("node2", "docker network create shop", &["already exists"]);

    cluster.sh(
        "node2",
        "docker network create --subnet 172.28.0.0/24 local",
    );
    assert_eq!(cluster.run("node1", "near", "--network local"), "node2");
    cluster.sh(
        "node1",
        "docker rm -f db web near; docker network rm shop; docker network prune -f",
    );
    assert_eq!(
        cluster
            .on_engines("network ls -qf name=shop -f name=local")
            .concat(),
        ""
    );
}

fn gives_containers_the_endpoint(cluster: &Cluster) {
    let mount = "-l arpanet.node=node2 -v /var/run/docker.sock:/docker.sock";
    cluster.run("node1", "tool", mount);
    cluster.run(
        "node1",
        "plain",
        &format!("{mount} -l arpanet.socket=engine"),
    );
    cluster.run("node1", "other", "-l arpanet.node=node3");
    let list_in = |name: &str| {
        let pid = format!("$({DOCKER} inspect -f {{{{.State.Pid}}}} {name})");
        let list = "ps -f name=other --format {{.Names}}";
        let script = format!("{DOCKER} -H unix:///proc/{pid}/root/docker.sock {list}");
        cluster.0.shell("node2", &script)
    };
    assert_eq!([list_in("tool"), list_in("plain")], ["other", ""]);
    cluster.0.restart_agent("node2");
    wait_for_text("other", || list_in("tool"));
}

fn creates_a_volume_with_its_first_container(cluster: &Cluster) {
    cluster.0.arpanet2("node1", "label node2 disk=ssd");
    cluster.sh("node1", "docker volume create --label keep=1 data");
    assert_eq!(
        cluster.sh("node2", "docker volume ls -qf label=keep"),
        "data"
    );
    assert_eq!(
        cluster.run("node1", "ssd", "-l arpanet.node=disk=ssd -v data:/v"),
        "node2"
    );
    let why = cluster.0.arpanet2("node3", "why ssd");
    assert_contains(
        &why,
        &["ssd is on node2", "node1 does not have the label disk=ssd"],
    );
    assert_eq!(
        cluster.on_engines("volume ls -qf label=keep"),
        ["", "data", ""]
    );
    let copy = "docker exec ssd sh -c 'echo kept > /v/f'; docker run --rm -v data:/v arpanet2-lab cat /v/f";
    assert_eq!(cluster.sh("node3", copy), "kept");
    assert_eq!(cluster.run("node3", "port1", "-p 8080:80"), "node3");
    let taken = format!("docker run -d -p 8080:80 {IDLE}");
    cluster.refuses("node3", &taken, &["port is already allocated"]);

    // A failed creation leaves the request, and no volume.
    let invalid = format!("docker volume create new; docker create -v new:/v --cpus 999 {IDLE}");
    cluster.refuses("node1", &invalid, &["CPUs"]);
    assert_eq!(
        cluster.on_engines("volume ls -qf name=new").concat(),
        "new.arpanet2-pending"
    );
    cluster.sh(
        "node3",
        "docker rm -f $(docker ps -aq); docker volume rm data new",
    );
    assert_eq!(cluster.on_engines("volume ls -q").concat(), "");
}
