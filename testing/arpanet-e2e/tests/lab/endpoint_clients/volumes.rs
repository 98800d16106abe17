//! Volumes move between real engines, and return from an archive.

use super::project::Compose;
use super::shop::Shop;
use super::{HOSTS, wait_for_all_engines};
use crate::host_routes::OuterNetwork;
use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq};

/// `writer` resolves the database for each row, and logs those that were committed. `tools` shares a volume, and can delay its stop.
const FILE: &str = r#"
name: shop
services:
  db:
    image: postgres
    restart: always
    ports: ["5433:5432"]
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data", "files:/files", "/anonymous"]
    healthcheck: {test: [CMD, pg_isready, -h, localhost, -U, postgres], interval: 1s, retries: 100}
  tools:
    image: psql
    restart: always
    command: [sh, -c, "trap 'touch /stopping; while [ -e /hold ]; do sleep 0.1; done; exit' TERM; sleep 3600 & wait"]
    stop_grace_period: 60s
    volumes: ["files:/files"]
  writer:
    image: psql
    labels: {arpanet.node: node3}
    stop_signal: SIGKILL
    depends_on: {db: {condition: service_healthy}}
    environment: [PGCONNECT_TIMEOUT=2]
    command: [sh, -c, "for n in $$(seq 99999); do timeout 5 psql -qAt -h db -U postgres -c \"insert into orders values ($$n) returning item\" 2>/dev/null; sleep 0.1; done"]
volumes: {data: {}, files: {}}
"#;
const FILES: &str = "/var/lib/docker/volumes/shop_files/_data";
/// The attributes are an ACL whose user id is a line break, and the capability NET_RAW.
const FILL: &str = r#"
mkdir shared; echo text >shared/file; ln shared/file second; ln -s /etc/passwd link; mkfifo pipe; mknod null c 1 3
echo end | dd of=holes bs=1M seek=9000 status=none; head -c 30M /dev/urandom >random
chown -h 70:71 shared link second; chmod 2775 shared; chmod 4755 random
python3 -c "import os
os.setxattr('second', 'system.posix_acl_access', bytes.fromhex('0200000001000600ffffffff020004000a00000004000400ffffffff10000400ffffffff20000400ffffffff'))
os.setxattr('random', 'security.capability', bytes.fromhex('0100000200200000000000000000000000000000'))"
"#;
const DESCRIBE: &str = r#"
find . -printf '%p %y %m %U %G %n %l %T@\n' | sort; cksum random second; stat -c '%s %b' holes
python3 -c "import os; print([os.getxattr(f, a) for f in ['second', 'random'] for a in os.listxattr(f)])"
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_database_keeps_each_committed_row_through_moves_failures_and_a_restore() {
    let shop = Shop::new(Compose::V2);
    let lab = &shop.lab;
    std::fs::write(shop.path("compose.yaml"), FILE).unwrap();
    shop.run(
        "node1",
        "docker compose up -d; docker compose exec -T -u0 db touch /anonymous/kept",
    );
    let in_files =
        |host: &str, script: &str| lab.shell(host, &format!("set -e; cd {FILES}; {script}"));
    in_files("node1", FILL);
    let files = in_files("node1", DESCRIBE);
    let committed = || super::project::lines(&lab.docker("node3", "logs shop-writer-1"));
    let expect_database = |host: &str| {
        let before = committed().len();
        wait_for("further rows", || committed().len(), |it| *it > before + 1);
        let (committed, query) = (
            committed(),
            "psql -At -h 192.168.8.120 -p 5433 -U postgres -c 'select item from orders'",
        );
        wait_for(
            "all rows",
            || super::project::lines(&shop.try_run("node3", query).out),
            |it| it.is_superset(&committed),
        );
        for other in HOSTS {
            wait_for_eq(if other == host { 3 } else { 0 }, || {
                shop.volumes_on(other).lines().count()
            });
        }
        assert_eq!(in_files(host, DESCRIBE), files);
        lab.docker(host, "exec shop-db-1 ls /anonymous/kept");
    };
    expect_database("node1");

    let output = lab.arpanet2("node3", "move shop-db-1 --volumes --to node2");
    assert_eq!(output.matches("moved").count(), 2, "{output}");
    expect_database("node2");
    let before = shop.start_times();
    shop.run("node1", "docker compose up -d");
    assert_eq!(shop.start_times(), before);

    // The disk of node3 is too small, and then fills up during the last pass.
    let command = "move shop-db-1 --volumes --to node3";
    let volumes = "/var/lib/docker/volumes";
    lab.shell(
        "node3",
        &format!("mount -t tmpfs -o size=120M none {volumes}"),
    );
    let output = lab.try_arpanet2("node1", command);
    assert_contains(&output.err, &["node3 has disk space for only"]);
    assert_eq!(output.code, Some(1));
    assert_eq!(shop.start_times(), before);
    lab.shell("node3", &format!("mount -o remount,size=1G {volumes}"));
    let interrupt = |action: &dyn Fn()| {
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| lab.try_arpanet2("node1", command));
            action();
            moving.join().unwrap()
        })
    };
    lab.docker("node2", "exec shop-tools-1 touch /hold");
    let output = interrupt(&|| {
        wait_for_eq("/stopping", || {
            lab.try_docker("node2", "exec shop-tools-1 ls /stopping")
                .out
        });
        // The first pass has arrived before the stop. The last one has a further file.
        lab.shell("node3", &format!("ls {volumes}/shop_files.*/_data/random"));
        lab.shell("node3", &format!("! cat /dev/zero >{volumes}/filler"));
        lab.shell(
            "node2",
            &format!("echo late >{volumes}/shop_data/_data/late"),
        );
        lab.try_docker("node2", "exec shop-tools-1 rm /hold");
    });
    assert_contains(&output.err, &["its disk is full"]);
    expect_database("node2");
    lab.shell("node3", &format!("umount {volumes}"));

    // Under load, the move can have passed its commit.
    interrupt(&|| {
        let script = format!("until ls {volumes} | grep -q shop_; do sleep 0.01; done");
        lab.run_args("node3", &["timeout", "60", "sh", "-c", &script]);
        lab.power_off("node2");
    });
    lab.reboot("node2");
    wait_for_all_engines(lab);
    wait_for_eq(true, || {
        lab.try_arpanet2("node1", "status --check").is_success()
    });
    let holder = ["node2", "node3"][shop.containers_on("node3", "db").len()];
    expect_database(holder);

    let arpanet2 = |line: &str| shop.try_run("node1", &format!("{BINARY} volume {line}"));
    let output = arpanet2("export shop_files files.tar");
    assert!(output.is_success(), "{output:?}");
    assert_contains(
        &arpanet2("import shop_files files.tar --replace").err,
        &["running containers use"],
    );
    shop.run(
        "node1",
        "docker compose stop db tools; head -c 20M files.tar >part.tar; gzip -1 files.tar",
    );
    in_files(holder, "rm random; touch later");
    let output = arpanet2("import shop_files part.tar --replace");
    assert_contains(&output.err, &["is incomplete"]);
    assert_eq!(output.code, Some(2));
    assert_contains(
        &arpanet2("import shop_files --replace <files.tar.gz").out,
        &["imported", holder],
    );
    shop.run("node1", "docker compose up -d");
    expect_database(holder);
}

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn a_volume_moves_in_a_cloud_network_between_engines_that_map_users_alike() {
    // The containerd image store cannot map users.
    let lab = TestLab::start_with_classic_image_store(3);
    for host in ["node1", "node2"] {
        lab.shell(
            host,
            "echo nobody:200000:65536 | tee /etc/subuid /etc/subgid; echo nogroup:200000:65536 >>/etc/subgid",
        );
        lab.docker(host, "save -o /run/image.tar arpanet2-lab");
        lab.configure_docker(host, &serde_json::json!({"userns-remap": "nobody:nogroup"}));
        lab.docker(host, "load -i /run/image.tar");
    }
    let cloud = OuterNetwork::new("cloud", &[]);
    for (number, host) in (1..).zip(HOSTS) {
        let [address, gateway] = [2, 1].map(|last| format!("10.128.{number}.{last}"));
        cloud.connect(
            &lab,
            host,
            "ens5",
            [&format!("{address}/24"), &format!("{gateway}/24")],
        );
        lab.run(host, &format!("ip route add 10.0.0.0/8 via {gateway}"));
        match number {
            1 => lab.arpanet2(host, "boot 0.1 Apples"),
            _ => lab.arpanet2(host, &format!("server 0.{number} Apples 0.1 10.128.1.2")),
        };
    }
    wait_for_all_engines(&lab);
    assert_contains(&lab.arpanet2("node1", "nodes"), &["10.128.2.2"]);
    let docker = |line: &str| lab.docker("node1", &format!("-H {} {line}", super::ENDPOINT));
    docker(
        "run -d --name db -v data:/data --health-cmd true --stop-signal KILL arpanet2-lab sleep 3600",
    );
    docker("exec db touch /data/file");
    docker("exec db chown 70:71 /data/file");
    let holders = || HOSTS.map(|host| lab.docker(host, "volume ls -q"));
    assert_eq!(holders(), ["data", "", ""]);

    let refusal = lab.try_arpanet2("node2", "move db --volumes --to node3");
    assert_contains(
        &refusal.err,
        &["node3 maps the users of containers differently"],
    );
    assert_eq!(refusal.code, Some(1));
    assert_eq!(holders(), ["data", "", ""]);

    lab.arpanet2("node3", "move db --volumes --to node2");
    assert_eq!(holders(), ["", "data", ""]);
    assert_eq!(docker("exec db stat -c %u:%g /data/file"), "70:71");
}
