//! The service API where it depends on details of a real engine: its start after a crash, and the volumes of images.

use std::time::Duration;

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;

use crate::test_lab::{DOCKER, TestLab};
use crate::waiting::{check_for, wait_for_eq, wait_for_success, wait_for_text};

const ENDPOINT: &str = "-H unix:///run/arpanet2/docker.sock";

/// Returns a container that exits with 0 on its stop signal, as most servers do.
fn server(image: &str) -> ContainerSpec {
    let mut container = ContainerSpec::image(image).ingress("8080:80".parse().unwrap());
    let script = "trap 'exit 0' TERM; httpd -f & wait";
    container.command = ["sh", "-c", script].map(str::to_owned).into();
    container
}

fn start_cluster(hosts: u8) -> TestLab {
    let lab = TestLab::start_with_docker(hosts);
    lab.create_cluster();
    wait_for_text(&format!("node{hosts}"), || {
        lab.try_docker("node1", &format!("{ENDPOINT} info")).out
    });
    lab
}

#[arpanet_live::needs(docker)]
#[test]
fn replicas_return_after_a_crash_of_their_engine_unless_they_were_stopped() {
    let lab = start_cluster(1);
    let container = server("arpanet2-lab").env("WEAVE_CIDR", "10.3.0.9/8");
    lab.apply(
        "node1",
        &ServiceSpec::new("shop/web", container).replicas(2),
    )
    .unwrap();
    let inside =
        ["env", "ip -4 addr"].map(|line| lab.docker("node1", &format!("exec shop-web-1 {line}")));
    assert_eq!(
        inside.map(|text| text.contains("10.3.0.9/8")),
        [true, false]
    );

    lab.docker("node1", &format!("{ENDPOINT} stop shop-web-2"));
    let running = || lab.docker("node1", "ps -f name=shop --format {{.Names}}");
    lab.kill_docker("node1");
    lab.start_docker("node1");
    wait_for_eq("shop-web-1", running);
    wait_for_success(|| lab.try_arpanet2("node1", "status --check"));

    lab.docker("node1", &format!("{ENDPOINT} stop shop-web-1"));
    lab.reboot("node1");
    wait_for_success(|| lab.try_docker("node1", &format!("{ENDPOINT} ps")));
    check_for(Duration::from_secs(3), || assert_eq!(running(), ""));
}

#[arpanet_live::needs(docker)]
#[test]
fn volumes_with_an_unclean_path_follow_deploys_and_moves_without_leftovers() {
    let lab = start_cluster(2);
    lab.shell(
        "node1",
        &format!(
            r#"{DOCKER} create --name base arpanet2-lab
            {DOCKER} export base | {DOCKER} import -c 'VOLUME ["/slash/", "relative"]' - store; {DOCKER} rm base"#
        ),
    );
    let apply = |version| {
        let spec = ServiceSpec::new("shop/db", server("store").env("VERSION", version));
        lab.apply("node1", &spec).unwrap().deployment.replicas[0].node
    };
    apply("1");
    let write = "echo rows | tee /slash/table /relative/table";
    lab.shell(
        "node1",
        &format!("{DOCKER} {ENDPOINT} exec shop-db-1 sh -c '{write}'"),
    );
    let target = if apply("2").index() == 1 {
        "node2"
    } else {
        "node1"
    };
    lab.arpanet2("node1", &format!("move shop-db-1 --volumes --to {target}"));
    let tables = lab.docker(target, "exec shop-db-1 cat /slash/table /relative/table");
    assert_eq!(tables, "rows\nrows");
    for host in ["node1", "node2"] {
        wait_for_eq("", || lab.docker(host, "ps -aq -f name=arpanet2-keeper"));
        wait_for_eq("", || lab.docker(host, "volume ls -qf dangling=true"));
    }
}
