//! The cluster endpoint with the Docker client: routing, placement, volumes, networks and lost hosts.

use std::thread;

use crate::test_lab::{DOCKER, ProcessOutput, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_text};

const IDLE: &str = "--stop-timeout 0 arpanet2-lab sleep 600";
const HOSTS: [&str; 3] = ["node1", "node2", "node3"];

/// Three nodes. Scripts get `docker` with the context that the join has written.
struct Cluster(TestLab);

impl Cluster {
    fn start() -> Self {
        let cluster = Self(TestLab::start_with_docker(3));
        cluster.0.create_cluster();
        for host in HOSTS {
            cluster.wait_for_engines(host, 3);
        }
        cluster
    }

    #[track_caller]
    fn wait_for_engines(&self, host: &str, count: usize) {
        let engines = || self.sh(host, "docker info").matches(", Docker ").count();
        wait_for_eq(count, engines);
    }

    fn try_sh(&self, host: &str, script: &str) -> ProcessOutput {
        let script =
            format!("set -e; docker() {{ {DOCKER} --context arpanet2 \"$@\"; }}; {script}");
        self.0
            .try_run_args(host, &["timeout", "60", "sh", "-c", &script])
    }

    #[track_caller]
    fn sh(&self, host: &str, script: &str) -> String {
        let output = self.try_sh(host, script);
        assert!(output.is_success(), "{host}: {script}: {output:?}");
        output.out
    }

    #[track_caller]
    fn refuses(&self, host: &str, script: &str, texts: &[&str]) {
        let output = self.try_sh(host, script);
        assert!(!output.is_success(), "{host}: {script}: {output:?}");
        assert_contains(&output.err, texts);
    }

    /// Starts an idle container, and returns its node.
    #[track_caller]
    fn run(&self, host: &str, name: &str, options: &str) -> String {
        let inspect = format!("docker inspect -f {{{{.Node.Name}}}} {name}");
        let run = format!("docker run -d --name {name} {options} {IDLE} >/dev/null");
        self.sh(host, &format!("{run}; {inspect}"))
    }

    /// Returns the output of a command of the Docker client for each engine.
    fn on_engines(&self, line: &str) -> [String; 3] {
        HOSTS.map(|host| self.0.docker(host, line))
    }

    /// Runs a script on all hosts at once.
    fn at_once(&self, script: &str) -> [ProcessOutput; 3] {
        thread::scope(|threads| {
            let runs = HOSTS.map(|host| threads.spawn(move || self.try_sh(host, script)));
            runs.map(|run| run.join().unwrap())
        })
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn serves_three_engines_as_one() {
    let cluster = Cluster::start();
    // Docker 20.10 lacks `context show`.
    let context = "context inspect --format {{.Name}}";
    assert_eq!(cluster.0.docker("node1", context), "default");
    let socket = "stat -c %a /run/arpanet2/docker.sock";
    assert_eq!(cluster.0.run("node1", socket), "600");
    routes_streams(&cluster);
    places_containers(&cluster);
    keeps_names_and_volumes_unique(&cluster);
    shares_networks(&cluster);
    gives_containers_the_endpoint(&cluster);
    hides_a_removed_container_that_still_runs(&cluster);
    skips_an_engine_that_does_not_respond(&cluster);
}

fn routes_streams(cluster: &Cluster) {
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

fn places_containers(cluster: &Cluster) {
    let six = format!("for n in 1 2 3 4 5 6; do docker create {IDLE} & done; wait");
    cluster.sh("node1", &six);
    let counts = cluster.on_engines("ps -aq").map(|ids| ids.lines().count());
    assert_eq!(counts, [2, 2, 2]);

    cluster.0.arpanet2("node1", "label node2 disk=ssd");
    assert_eq!(
        cluster.run("node1", "ssd", "-l arpanet.node=disk=ssd"),
        "node2"
    );
    let why = cluster.0.arpanet2("node3", "why ssd");
    assert_contains(
        &why,
        &["ssd is on node2", "node1 does not have the label disk=ssd"],
    );
    assert_eq!(
        cluster.run("node3", "beside", "--network container:ssd"),
        "node2"
    );
    assert_eq!(
        cluster.run("node3", "path", "-v /etc/hostname:/name:ro"),
        "node3"
    );
    assert_eq!(cluster.run("node3", "port1", "-p 8080:80"), "node3");
    assert_ne!(cluster.run("node3", "port2", "-p 8080:80"), "node3");

    cluster.0.arpanet2("node1", "drain node2");
    let before = cluster.on_engines("ps -aq");
    for (options, texts) in [
        (
            "-l arpanet.node=node4",
            &["node4 in arpanet.node is neither"][..],
        ),
        ("-l arpanet.socket=no", &["use cluster or engine"]),
        (
            "-l arpanet.node=node2",
            &["no node fits", "node2 is drained"],
        ),
        (
            "-v /etc:/e --pid container:path",
            &[
                "node3 does not have the entry node's path /etc",
                "the label arpanet.node=node1",
            ],
        ),
    ] {
        cluster.refuses("node1", &format!("docker create {options} {IDLE}"), texts);
    }
    assert_eq!(cluster.on_engines("ps -aq"), before);
    cluster.0.arpanet2("node1", "undrain node2");
    cluster.sh("node1", "docker rm -f $(docker ps -aq)");
}

fn keeps_names_and_volumes_unique(cluster: &Cluster) {
    let created = cluster.at_once(&format!(
        "docker create --name one -l arpanet.node=$(hostname) {IDLE}"
    ));
    assert_eq!(
        created.iter().filter(|it| it.is_success()).count(),
        1,
        "{created:?}"
    );
    assert!(
        cluster
            .at_once(&format!("docker create -v race:/v {IDLE}"))
            .iter()
            .all(ProcessOutput::is_success)
    );
    assert_eq!(cluster.on_engines("volume ls -q").concat(), "race");

    cluster.sh("node1", "docker volume create --label keep=1 data");
    assert_eq!(
        cluster.sh("node2", "docker volume ls -qf label=keep"),
        "data"
    );
    let write =
        "docker run --rm -l arpanet.node=node2 -v data:/v arpanet2-lab sh -c 'echo kept > /v/f'";
    cluster.sh("node1", write);
    assert_eq!(
        cluster.on_engines("volume ls -qf label=keep"),
        ["", "data", ""]
    );
    let read = "docker run --rm -v data:/v arpanet2-lab cat /v/f";
    assert_eq!(cluster.sh("node3", read), "kept");

    // A failed creation leaves the request, and no volume.
    let invalid = format!("docker volume create new; docker create -v new:/v --cpus 999 {IDLE}");
    cluster.refuses("node1", &invalid, &["CPUs"]);
    assert_eq!(
        cluster.on_engines("volume ls -qf name=new").concat(),
        "new.arpanet2-pending"
    );

    cluster.0.docker("node3", "volume create data");
    cluster.refuses(
        "node1",
        read,
        &["node2 and node3 have different volumes named data"],
    );
    cluster.refuses("node1", "docker volume rm data", &["different volumes"]);
    cluster.0.docker("node3", "volume rm data");
    cluster.sh(
        "node3",
        "docker rm $(docker ps -aq); docker volume rm data race new",
    );
    assert_eq!(cluster.on_engines("volume ls -q").concat(), "");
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
    cluster.sh("node1", "docker rm replaced");
    // The engine cannot remove the container yet.
    lab.shell("node3", "kill -STOP $(cat /run/docker.pid)");
    lab.heal();
    for host in HOSTS {
        wait_for_eq(kept.clone(), || lab.resolve(host, "web"));
    }
    assert_contains(&lab.arpanet2("node2", "services web"), &[":replaced:"]);
    lab.shell("node3", "kill -CONT $(cat /run/docker.pid)");
    wait_for_eq("", || lab.docker("node3", "ps -aq -f name=replaced"));
}

fn skips_an_engine_that_does_not_respond(cluster: &Cluster) {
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
    cluster.sh("node1", "docker rm web");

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
