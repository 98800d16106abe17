//! Docker's network driver with a real engine.

#![cfg(target_os = "linux")]

mod fixture;
mod network_sync;
mod socket_proxy;

use arpanet_lab::StopMode;
use arpanet_testkit::waiting::wait_until;

use crate::driver::fixture::{CREATE_NETWORK, DriverFixture, SHOP};

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn containers_have_an_address_of_their_network_at_the_start() {
    let fixture = DriverFixture::start().await;
    fixture.create_network("shop", SHOP);
    assert_eq!(fixture.cluster.networks(), [SHOP.parse().unwrap()]);
    let output = fixture.docker(
        "run --rm --network shop --ip 10.1.0.5 $IMAGE \
         sh -c 'ip -4 -o addr show; ip route; ping -c1 -W2 169.254.1.1'",
    );
    for expected in [
        "10.1.0.5/16",
        "10.254.0.0/15 via 169.254.1.1",
        "default via 172.",
        "1 packets received",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert_eq!(fixture.cluster.reserved(), []);
    assert_eq!(fixture.cluster.link_count().await, 0);
    fixture.docker("network rm shop");
    assert_eq!(fixture.cluster.networks(), []);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_networks_with_a_hint() {
    let fixture = DriverFixture::start().await;
    fixture.create_network("shop", SHOP);

    let message = fixture.docker_error("network create -d arpanet --subnet 10.2.0.0/16 bad");
    assert!(
        message.contains(
            "docker network create -d arpanet --ipam-driver arpanet --subnet 10.2.0.0/16 NAME"
        ),
        "{message}"
    );
    for (args, expected) in [
        ("10.254.0.0/16", "10.254.0.0/16"),
        ("192.168.1.0/24", "192.168.1.0/24"),
        ("10.0.0.0/8", "10.0.0.0/8"),
        (SHOP, "overlaps 10.1.0.0/16"),
        ("10.1.7.0/24", "overlaps 10.1.0.0/16"),
        ("10.66.0.0/16", "overlaps the network old"),
        ("10.2.0.0/16 --ip-range 10.2.1.0/24", "--ip-range"),
    ] {
        let message = fixture.docker_error(&format!("{CREATE_NETWORK} --subnet {args} bad"));
        assert!(message.contains(expected), "{args:?}: {message}");
        assert!(!message.contains('\n'), "{args:?}: {message}");
    }
    assert_eq!(fixture.cluster.networks(), [SHOP.parse().unwrap()]);
    assert_eq!(fixture.cluster.reserved(), []);

    fixture.docker(&format!("{CREATE_NETWORK} any"));
    let subnet = fixture.docker("network inspect -f '{{(index .IPAM.Config 0).Subnet}}' any");
    assert_eq!(subnet, "10.7.0.0/16");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn assigns_an_address_to_one_container_only() {
    let fixture = DriverFixture::start().await;
    fixture.create_network("shop", SHOP);
    let run = |name, ip| format!("run -d --network shop --name {name} --ip {ip} $IMAGE sleep 600");
    fixture.docker(&run("c1", "10.1.0.5"));
    let message = fixture.docker_error(&run("c2", "10.1.0.5"));
    assert!(message.contains("10.1.0.5"), "{message}");
    fixture.docker_error(&run("c3", "10.9.0.5"));
    // The failed start of `c2` did not release the address of `c1`.
    assert_eq!(fixture.cluster.reserved(), ["10.1.0.5/16".parse().unwrap()]);
    assert_eq!(fixture.cluster.link_count().await, 1);
    fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
    fixture.docker("rm -f c1");
    fixture.docker("start c2");
    fixture.docker("exec c2 ping -c1 -W2 169.254.1.1");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn a_container_in_several_networks_has_one_route_into_the_overlay() {
    let fixture = DriverFixture::start().await;
    fixture.create_network("shop", SHOP);
    fixture.create_network("back", "10.2.0.0/16");
    fixture.docker("run -d --name c1 --network shop -p 8080:80 $IMAGE httpd -f -h /etc");
    fixture.docker("network connect --ip 10.2.0.9 back c1");
    let routes = fixture.docker("exec c1 ip route");
    assert_eq!(routes.matches("10.254.0.0/15").count(), 1, "{routes}");
    let addresses = fixture.docker("exec c1 ip -4 -o addr");
    assert!(addresses.contains("10.2.0.9/16"), "{addresses}");
    assert_eq!(fixture.cluster.link_count().await, 2);

    // Published ports are reachable on the host through Docker's own bridge.
    let fetched = fixture
        .engine
        .command("busybox")
        .args(["wget", "-qO-", "http://127.0.0.1:8080/passwd"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&fetched.stdout).contains("nobody"),
        "{fetched:?}"
    );
    fixture.docker("restart -t 0 c1");
    let addresses = fixture.docker("exec c1 ip -4 -o addr");
    assert!(addresses.contains("10.2.0.9/16"), "{addresses}");
    fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
    fixture.docker("network disconnect back c1");
    assert_eq!(fixture.cluster.link_count().await, 1);
    fixture.docker("rm -f c1");
    assert_eq!(fixture.cluster.link_count().await, 0);
    assert_eq!(fixture.cluster.reserved(), []);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn an_internal_network_has_no_default_route() {
    let fixture = DriverFixture::start().await;
    fixture.docker(&format!("{CREATE_NETWORK} --subnet {SHOP} --internal shop"));
    let output = fixture.docker(
        "run --rm --network shop --mac-address 02:01:02:03:04:05 $IMAGE \
         sh -c 'ip route; ip link show eth0; ping -c1 -W2 169.254.1.1'",
    );
    assert!(!output.contains("default"), "{output}");
    assert!(output.contains("02:01:02:03:04:05"), "{output}");
    assert!(output.contains("1 packets received"), "{output}");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn keeps_endpoints_over_restarts_of_engine_and_driver() {
    let mut fixture = DriverFixture::start().await;
    fixture.create_network("shop", SHOP);
    fixture.run_sleep("--name c1 --restart always --ip 10.1.0.5");
    fixture.run_sleep("--name c2");
    fixture.agent.stop();
    fixture.agent.start().await;
    fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
    let message = fixture.docker_error("run --rm --network shop --ip 10.1.0.5 $IMAGE true");
    assert!(message.contains("10.1.0.5"), "{message}");

    for mode in [StopMode::Graceful, StopMode::Kill] {
        fixture.engine.stop(mode).await.unwrap();
        fixture.engine.start_again().await.unwrap();
        // The engine can respond before it has restarted its containers.
        wait_until(
            "c1 is restarted",
            std::time::Duration::from_secs(30),
            async || {
                let running = fixture.docker("ps -q --filter name=c1 --filter status=running");
                !running.is_empty()
            },
        )
        .await;
        // `c1` was restarted with its address. `c2` has ended and has no endpoint.
        fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
        let addresses = fixture.docker("exec c1 ip -4 -o addr");
        assert!(addresses.contains("10.1.0.5/16"), "{addresses}");
        assert_eq!(fixture.cluster.reserved(), ["10.1.0.5/16".parse().unwrap()]);
        assert_eq!(fixture.cluster.link_count().await, 1);
        assert_eq!(fixture.agent.driver.endpoints().len(), 1);
    }
    fixture.docker("rm -f c1 c2");
    fixture.docker("network rm shop");
    assert_eq!(fixture.cluster.networks(), []);
    assert_eq!(fixture.cluster.link_count().await, 0);
}

const COMPOSE: &str = "
version: '2.4'
services:
  web:
    image: arpanet2-lab
    command: httpd -f -h /etc
    networks:
      shop:
        ipv4_address: 10.1.0.5
  client:
    image: arpanet2-lab
    command: sleep 600
    networks: [shop, back]
networks:
  shop:
    driver: arpanet
    ipam:
      driver: arpanet
      config: [{subnet: 10.1.0.0/16}]
  back:
    external: true
";

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn compose_creates_networks_and_uses_existing_ones() {
    let fixture = DriverFixture::start().await;
    fixture.create_network("back", "10.2.0.0/16");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("docker-compose.yml");
    std::fs::write(&file, COMPOSE).unwrap();
    let compose = |args: &[&str]| {
        let output = std::process::Command::new("/usr/bin/docker-compose")
            .args(["--project-name", "shop", "--file"])
            .arg(&file)
            .args(args)
            .env(
                "DOCKER_HOST",
                format!("unix://{}", fixture.engine.socket().display()),
            )
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    for _ in 0..2 {
        compose(&["up", "-d"]);
        assert_eq!(fixture.cluster.link_count().await, 3);
    }
    let name = fixture.docker("ps --filter name=client --format {{.Names}}");
    fixture.docker(&format!(
        "exec {name} wget -qO /tmp/passwd http://web/passwd"
    ));
    fixture.docker(&format!(
        "exec {name} wget -qO /tmp/passwd http://10.1.0.5/passwd"
    ));
    compose(&["down", "-t", "0"]);
    assert_eq!(fixture.cluster.link_count().await, 0);
    assert_eq!(fixture.cluster.networks(), ["10.2.0.0/16".parse().unwrap()]);
}
