//! Ports of hosts and of other services, and what the commands report.

use super::server::greeting;
use super::{start_cluster, start_instance, wait_for_greetings};
use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq, wait_for_success, wait_for_text};

/// Returns the response of a host's own program, or else nothing.
fn fetch(lab: &TestLab, host: &str, address: &str) -> String {
    let fetch = format!("timeout 3 busybox wget -qO- http://{address}/hostname");
    lab.try_run(host, &fetch).out
}

#[arpanet_live::needs(docker)]
#[test]
fn hosts_and_services_keep_their_ports() {
    let lab = start_cluster(2);
    let (first, second) = (lab.namespace("node1"), lab.namespace("node2"));
    lab.shell("node1", "echo node1 > /run/hostname");
    let serve = |address: &str| {
        let httpd = format!("busybox httpd -f -p {address} -h /run");
        lab.shell("node1", &format!("{httpd} >/dev/null 2>&1 & echo $!"))
    };
    lab.shell("node2", &format!("{BINARY} events > /run/events 2>&1 &"));
    let program = serve("0.0.0.0:8080");
    let _server = start_instance(&lab, "node2", "w2", "--label arpanet.ingress.prefer=local");
    let conflict = "node 0.1 does not forward the port 8080/tcp: busybox (process";
    wait_for_text(conflict, || lab.arpanet2("node2", "ps"));
    wait_for_text(conflict, || lab.run("node2", "cat /run/events"));
    lab.expect_findings("node1", 1, &[&format!("FAIL ingress: {conflict}")]);
    assert_contains(
        &lab.try_arpanet2("node2", "why outside 0.1:8080").err,
        &["node1 does not forward the port 8080/tcp: busybox (process"],
    );
    for host in ["node1", "node2"] {
        assert_eq!(fetch(&lab, host, "192.168.8.120:8080"), "node1");
    }
    assert_eq!(greeting(&first, "192.168.8.121:8080"), "w2 192.168.8.120");

    // A program at 127.0.0.1 keeps only that address.
    lab.run("node1", &format!("kill {program}"));
    wait_for_greetings(&second, "192.168.8.120:8080", &["w2 192.168.8.121"]);
    serve("127.0.0.1:8080");
    wait_for_eq("node1", || fetch(&lab, "node1", "127.0.0.1:8080"));
    let listed = || lab.arpanet2("node2", "ingress");
    wait_for("no conflict", listed, |text| !text.contains("warning"));
    assert_contains(
        &listed(),
        &["8080/tcp  web", "5353/udp  web", "w2", "passing"],
    );
    let why = lab.arpanet2("node2", "why 203.0.113.7 192.168.8.120:8080");
    assert_contains(
        &why,
        &[
            "belongs to web",
            "go to w2 on node2",
            "accepted a connection",
        ],
    );
    lab.expect_error("node2", "why outside web", 2, &["a port of a node"]);

    let count = || {
        let metrics = lab.run(
            "node1",
            "curl -fsS --unix-socket /run/arpanet2/agent.sock http://agent/metrics",
        );
        let prefix = "arpanet2_ingress_connections_total{port=\"8080/tcp\",service=\"web\"} ";
        let count = metrics.lines().find_map(|line| line.strip_prefix(prefix));
        count.expect(&metrics).parse::<u64>().unwrap()
    };
    let before = count();
    assert_eq!(greeting(&second, "192.168.8.120:8080"), "w2 192.168.8.121");
    lab.docker_run_idle(
        "node1",
        "rival",
        "--network shop --label arpanet.ingress=22,51820,8080:80",
    );
    wait_for_text("8080/tcp belongs to web", || lab.arpanet2("node1", "ps"));
    wait_for_text("22/tcp: it is reserved for SSH", listed);
    assert_contains(&listed(), &["51820/tcp: the nodes use it"]);
    assert_eq!(count(), before + 1);
    wait_for_greetings(&second, "192.168.8.120:8080", &["w2 192.168.8.121"]);
    let run = "run --net shop --ingress 8080:80 --image arpanet2-lab sleep 1";
    lab.expect_error("node2", run, 1, &["8080/tcp belongs to web"]);

    lab.expect_error(
        "node2",
        "label node2 arpanet.ingress=eth0",
        2,
        &["not a valid value"],
    );
    lab.arpanet2("node1", "label node2 arpanet.ingress=127.0.0.1");
    wait_for_greetings(&first, "192.168.8.121:8080", &["connection refused"]);
    assert_eq!(greeting(&second, "127.0.0.1:8080"), "w2 169.254.1.2");
    lab.arpanet2("node1", "label node2 arpanet.ingress=203.0.113.5");
    wait_for_text("has no address of its host", listed);
    lab.arpanet2("node1", "label node2 arpanet.ingress=false");
    wait_for_greetings(&second, "127.0.0.1:8080", &["connection refused"]);
    assert_eq!(greeting(&second, "192.168.8.120:8080"), "w2 192.168.8.121");

    // Without an agent, a new program gets its port, too.
    lab.kill_agent("node1");
    serve("192.168.8.120:8080");
    wait_for_eq("node1", || fetch(&lab, "node2", "192.168.8.120:8080"));
}

#[arpanet_live::needs(docker)]
#[test]
fn missing_forwarding_is_reported_only_after_docker_has_started() {
    let (lab, warning) = (start_cluster(2), "forwards no packets");
    let _server = start_instance(&lab, "node1", "web1", "");
    wait_for_text("web1", || lab.arpanet2("node2", "ingress"));
    // As at a boot, the agent starts before Docker has enabled forwarding.
    lab.kill_agent("node2");
    lab.stop_docker("node2");
    lab.run("node2", "sysctl -w net.ipv4.ip_forward=0");
    lab.arpanet2("node2", "start");
    lab.start_docker("node2");
    wait_for_success(|| lab.try_arpanet2("node2", "status --check"));
    assert!(!lab.log("node2").contains(warning), "{}", lab.log("node2"));
    lab.run("node2", "sysctl -w net.ipv4.ip_forward=0");
    wait_for_text(warning, || lab.log("node2"));
}
