//! Clusters with Consul: its key-value store, its ports, and restarts of its process.

use serde_json::Value;

use crate::test_lab::{BINARY, ProcessOutput, SEED, TestLab, consul_program};
use crate::waiting::wait_for;

/// Server RPC, gossip, HTTP and DNS.
const PORTS: [u16; 4] = [8300, 8301, 8500, 8600];

/// Returns the leader that the Consul agent of a host reports on the loopback interface.
fn leader(lab: &TestLab, host: &str) -> String {
    let line = format!("{BINARY} fetch http://127.0.0.1:8500/v1/status/leader");
    lab.try_run(host, &line).out
}

/// Returns the process id of a host's Consul.
pub(crate) fn consul_pid(lab: &TestLab, host: &str) -> i64 {
    let text = lab.run(host, "cat /var/lib/arpanet2/consul/process.json");
    let process: Value = serde_json::from_str(&text).unwrap();
    process["pid"].as_i64().unwrap()
}

/// Waits until a host runs another Consul process than before.
pub(crate) fn wait_for_new_process(lab: &TestLab, host: &str, previous: i64) {
    let pid = || consul_pid(lab, host);
    wait_for("a new Consul process", pid, |pid| *pid != previous);
}

/// Waits until `kv get` returns a value on a host.
pub(crate) fn wait_for_value(lab: &TestLab, host: &str, key: &str, expected: &str) {
    let value = || lab.try_arpanet2(host, &format!("kv get {key}"));
    wait_for(key, value, |value| value.out == expected);
}

/// Waits until a host can change the key-value store.
pub(crate) fn wait_for_write(lab: &TestLab, host: &str, entry: &str) {
    let write = || lab.try_arpanet2(host, &format!("kv put {entry}"));
    wait_for("a write", write, ProcessOutput::is_success);
}

/// Returns a script that prints which of Consul's ports accept connections at these addresses.
pub(crate) fn port_scan(ips: &[&str]) -> String {
    let mut script = String::new();
    for ip in ips {
        for port in PORTS {
            script += &format!("(busybox nc -w 3 {ip} {port} -e true && echo {ip}:{port}) & ");
        }
    }
    script + "wait"
}

#[arpanet_live::needs(consul)]
#[test]
fn hosts_share_a_key_value_store_and_locks() {
    let lab = TestLab::start_with_consul(3);
    lab.create_cluster();
    lab.arpanet2("node1", "kv put paas/web one");
    assert_eq!(lab.arpanet2("node3", "kv get paas/web"), "one");
    assert_eq!(lab.arpanet2("node2", "kv ls paas/"), "paas/web");
    let entry = lab.arpanet2("node2", "kv get --json paas/web");
    let entry: Value = serde_json::from_str(&entry).unwrap();
    let put = format!("kv put --expect {} paas/web", entry["revision"]);
    lab.arpanet2("node3", &format!("{put} two"));
    let outdated = lab.try_arpanet2("node2", &format!("{put} three"));
    assert_eq!(outdated.code, Some(1), "{outdated:?}");
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "two");
    lab.arpanet2("node1", "kv del paas/web");
    let missing = lab.try_arpanet2("node2", "kv get paas/web");
    assert_eq!(missing.code, Some(1), "{missing:?}");
    let [first, second] = ["node3", "node2"].map(|host| -> u64 {
        let token = lab.arpanet2(host, "kv lock paas/leader -- printenv ARPANET2_FENCING");
        token.parse().unwrap()
    });
    assert!(second > first);

    // `arpanet2 consul` runs Consul's own client.
    let members = lab.arpanet2("node3", "consul -- members");
    assert_eq!(members.matches("alive").count(), 3, "{members}");
    let peers = lab.arpanet2("node1", "consul -- operator raft list-peers");
    assert_eq!(peers.matches(":8300").count(), 2, "{peers}");
    let status = lab.arpanet2("node1", "status");
    assert!(status.contains("three or five are recommended"), "{status}");
}

/// Connects to a port on the loopback interface. Returns `refused`, `closed`, or `open` if the connection lasts for a second.
fn connect(lab: &TestLab, host: &str, port: u16) -> String {
    let script = format!(
        "exec 3<>/dev/tcp/127.0.0.1/{port} || exit; read -t 1 -u 3; (($? > 128)) && echo open || echo closed"
    );
    let output = lab.try_run_args(host, &["bash", "-c", &script]);
    match output.err.contains("refused") {
        true => "refused".to_owned(),
        false => output.out,
    }
}

/// Starts a server on this port of `node1`, and returns its process id.
fn occupy_port(lab: &TestLab, port: u16) -> String {
    let script = format!("{BINARY} hello --port {port} >/dev/null 2>&1 & echo $!");
    let pid = lab.shell("node1", &script);
    wait_for(
        "the server",
        || connect(lab, "node1", port),
        |state| state == "open",
    );
    pid
}

#[arpanet_live::needs(consul)]
#[test]
fn forwards_consul_ports_on_the_loopback_interface() {
    let lab = TestLab::start_with_consul(3);
    let pid = occupy_port(&lab, 8301);
    lab.create_cluster();
    let log = lab.log("node1");
    let warning = format!("tcp 127.0.0.1:8301 is in use by arpanet2 (process {pid})");
    assert!(log.contains(&warning), "{log}");
    for host in ["node1", "node2", "node3"] {
        let leader = leader(&lab, host);
        assert!(leader.contains(":8300"), "{host}: {leader}");
    }
    // Only servers have the port 8300. DNS is not forwarded.
    for (host, port, expected) in [
        ("node2", 8300, "open"),
        ("node2", 8301, "open"),
        ("node2", 8600, "refused"),
        ("node3", 8300, "refused"),
        ("node3", 8301, "open"),
    ] {
        assert_eq!(connect(&lab, host, port), expected, "{host}: {port}");
    }
    // Consul rejects datagrams without its key.
    for (host, ip) in [("node1", "10.253.0.1"), ("node3", "10.253.0.14")] {
        let script = format!("echo plain >/dev/udp/{ip}/8301; cat /var/lib/arpanet2/consul/log/*");
        let log = || lab.try_run_args(host, &["bash", "-c", &script]).out;
        wait_for("the rejection", log, |log| {
            log.contains("Decrypt packet failed")
        });
    }
    // The agent uses the port after it was freed.
    lab.run("node1", &format!("kill {pid}"));
    let state = || connect(&lab, "node1", 8301);
    wait_for("the end of the server", state, |state| state != "closed");
    wait_for("Consul", state, |state| state == "open");
    lab.arpanet2("node3", "stop");
    assert_eq!(connect(&lab, "node3", 8301), "refused");
}

#[arpanet_live::needs(consul)]
#[test]
fn containers_cannot_reach_consul() {
    let lab = TestLab::start_with_consul(2);
    lab.create_cluster();
    lab.arpanet2("node1", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    let consul_ips = ["10.253.0.1", "10.253.0.2"];
    let other_ips = ["10.255.0.1", "10.254.0.1", "169.254.1.1", "127.0.0.1"];
    let scan = port_scan(&[&consul_ips[..], &other_ips].concat());
    let found = lab.try_run_args("node1", &[BINARY, "exec", "c1", "--", "sh", "-c", &scan]);
    assert_eq!((found.code, &found.out[..]), (Some(0), ""), "{found:?}");
    // The host can reach all ports.
    let found = lab.shell("node1", &port_scan(&consul_ips));
    assert_eq!(found.lines().count(), 2 * PORTS.len(), "{found}");
}

#[arpanet_live::needs(consul)]
#[test]
fn restarts_consul_and_keeps_it_while_the_agent_restarts() {
    let lab = TestLab::start_with_consul(2);
    lab.create_cluster();
    lab.arpanet2("node2", "register web --port 80");
    let check_service = || assert_eq!(lab.wait_for_addresses("node1", "web", 1), ["10.255.0.2"]);
    check_service();
    let pid = consul_pid(&lab, "node2");
    lab.run("node2", &format!("kill -9 {pid}"));
    wait_for_new_process(&lab, "node2", pid);
    check_service();
    wait_for_write(&lab, "node2", "k v");

    let pid = consul_pid(&lab, "node2");
    lab.restart_agent("node2");
    assert_eq!(consul_pid(&lab, "node2"), pid);
    check_service();
}

#[arpanet_live::needs(consul)]
#[test]
fn reports_why_consul_cannot_start() {
    let lab = TestLab::start_with_consul(2);
    // A Consul agent that the host runs already keeps running.
    let program = consul_program();
    let program = program.display();
    let start = format!("{program} agent -dev -bind 192.168.8.120 >/dev/null 2>&1 & echo $!");
    let pid = lab.shell("node1", &start);
    let leader = || leader(&lab, "node1");
    wait_for("a leader", leader, |leader| leader.contains(":8300"));
    let boot = "boot 0.1 Apples";
    let conflict = format!("TCP port 8500 is in use by consul (process {pid})");
    lab.expect_error("node1", boot, 1, &[&conflict, "--discovery gossip"]);
    assert!(leader().contains(":8300"));
    lab.run("node1", &format!("kill {pid}"));
    let process = || lab.try_run("node1", &format!("test -e /proc/{pid}"));
    wait_for("the end of Consul", process, |process| {
        !process.is_success()
    });

    let pid = occupy_port(&lab, 8500);
    let conflict = format!("TCP port 8500 is in use by arpanet2 (process {pid})");
    lab.expect_error("node1", boot, 1, &[&conflict]);
    lab.run("node1", &format!("kill {pid}"));

    let settings = "discovery = \"consul\"\nconsul = \"/nowhere/consul\"\n";
    lab.shell(
        "node1",
        &format!("printf '%s' '{settings}' > /etc/arpanet2/other.toml"),
    );
    lab.expect_error(
        "node1",
        "boot --config /etc/arpanet2/other.toml 0.1 Apples",
        1,
        &["/nowhere/consul", "hint: install consul"],
    );
    lab.assert_no_state("node1");

    wait_for(
        "boot",
        || lab.try_arpanet2("node1", boot),
        ProcessOutput::is_success,
    );
    lab.expect_error(
        "node2",
        &format!("server --discovery gossip 0.2 Apples 0.1 {SEED}"),
        1,
        &["the cluster's is consul"],
    );
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
}
