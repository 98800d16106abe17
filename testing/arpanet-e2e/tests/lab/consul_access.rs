//! Access control for Consul: ACL tokens, certificates, datacenters, and local users.

use std::path::Path;
use std::process::Command;

use crate::consul::wait_for_write;
use crate::test_lab::{BINARY, SEED, TestLab, consul_program};
use crate::waiting::wait_for;

pub(crate) const TOKEN: &str = "8f4b2b5c-6f0e-4a53-9d34-0a3c5c0d9a11";
const UNKNOWN_TOKEN: &str = "c0ffee00-0000-4000-8000-000000000000";

/// Writes a file with this token that only root can read.
pub(crate) fn write_token(lab: &TestLab, host: &str, token: &str) {
    let file = "/etc/arpanet2/consul.token";
    let write = format!("mkdir -p /etc/arpanet2; echo {token} > {file}; chmod 600 {file}");
    lab.shell(host, &write);
}

/// Waits until Consul has this number of servers, including unreachable ones.
fn wait_for_servers(lab: &TestLab, count: usize) {
    let peers = || lab.arpanet2("node1", "consul -- operator raft list-peers");
    wait_for("the servers", peers, |peers| {
        peers.matches(":8300").count() == count
    });
}

#[arpanet_live::needs(consul)]
#[test]
fn requires_the_acl_token_and_never_reveals_it() {
    let lab = TestLab::start_with_consul(3);
    for host in ["node1", "node2", "node3"] {
        lab.add_settings(host, "consul_token_file = \"/etc/arpanet2/consul.token\"");
        write_token(&lab, host, TOKEN);
    }
    lab.run("node1", "chmod 644 /etc/arpanet2/consul.token");
    let texts = ["consul.token", "its mode is 644", "chmod 600"];
    lab.expect_error("node1", "boot 0.1 Apples", 2, &texts);
    lab.run("node1", "chmod 600 /etc/arpanet2/consul.token");

    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
    lab.arpanet2("node2", "register web --port 80");
    assert_eq!(lab.wait_for_addresses("node1", "web", 1), ["10.255.0.2"]);
    lab.arpanet2("node2", "kv put paas/web one");
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "one");
    let anonymous = format!("{BINARY} fetch http://127.0.0.1:8500/v1/kv/paas/web");
    let anonymous = lab.try_run("node1", &anonymous);
    assert_eq!(anonymous.out, "Permission denied", "{anonymous:?}");
    wait_for_servers(&lab, 2);

    // A server with an unknown token, or without one, cannot join.
    let join = format!("server 0.3 Apples 0.1 {SEED}");
    write_token(&lab, "node3", UNKNOWN_TOKEN);
    lab.expect_error("node3", &join, 1, &["ACL not found", "ACL token"]);
    let files = lab.try_run("node3", "ls -A /var/lib/arpanet2 /run/arpanet2");
    assert!(!files.out.contains("consul"), "{files:?}");
    wait_for_servers(&lab, 2);
    let remove_token = "grep -v token /etc/arpanet2/config.toml > /etc/arpanet2/none.toml";
    lab.shell("node3", remove_token);
    let without_token = format!("--config /etc/arpanet2/none.toml {join}");
    lab.expect_error(
        "node3",
        &without_token,
        1,
        &["Permission denied", "ACL token"],
    );

    // Consul's own DNS server uses the anonymous token, which first needs permissions.
    write_token(&lab, "node3", TOKEN);
    lab.arpanet2("node3", &format!("{join} --dns consul"));
    assert_eq!(lab.arpanet2("node3", "kv get paas/web"), "one");
    let status = || lab.arpanet2("node3", "status");
    let advice = "advice: Consul's DNS does not return services: with ACLs";
    wait_for("the advice", status, |status| status.contains(advice));
    assert!(lab.log("node3").contains("the anonymous token"));
    assert!(lab.resolve("node3", "web").is_empty());
    assert_eq!(lab.resolve("node1", "web"), ["10.255.0.2"]);
    let rules = "service_prefix \"\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" }";
    for command in [
        format!("acl policy create -name names -rules '{rules}'"),
        "acl token update -id anonymous -policy-name names".to_owned(),
    ] {
        lab.shell("node3", &format!("{BINARY} consul -- {command}"));
    }
    assert_eq!(lab.wait_for_addresses("node3", "web", 1), ["10.255.0.2"]);
    wait_for("no advice", status, |status| !status.contains(advice));

    lab.restart_agent("node2");
    lab.arpanet2("node2", "kv put paas/web two");
    for host in ["node1", "node2", "node3"] {
        for token in [TOKEN, UNKNOWN_TOKEN] {
            let logs = "/var/lib/arpanet2/agent.log /var/lib/arpanet2/consul/log";
            for search in [
                format!("grep -rl {token} {logs}"),
                format!("pgrep -af {token}"),
            ] {
                let found = lab.try_run(host, &search);
                assert_eq!(found.out, "", "{host}: {found:?}");
            }
        }
        let readable = "find /var/lib/arpanet2/consul -type f -perm /077 -name *.json";
        assert_eq!(lab.run(host, readable), "", "{host}");
    }
}

/// Creates a certificate authority, with a certificate for servers and one for clients.
pub(crate) fn create_certificates(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    for line in [
        "tls ca create",
        "tls cert create -server",
        "tls cert create -client",
    ] {
        let output = Command::new(consul_program())
            .args(line.split(' '))
            .current_dir(directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Returns the settings for the certificate of a `server` or `client`.
pub(crate) fn tls_settings(directory: &Path, role: &str) -> String {
    let directory = directory.display();
    format!(
        "consul_ca = \"{directory}/consul-agent-ca.pem\"\nconsul_certificate = \"{directory}/dc1-{role}-consul-0.pem\"\nconsul_key = \"{directory}/dc1-{role}-consul-0-key.pem\""
    )
}

/// Checks that Consul's HTTPS port accepts connections.
pub(crate) fn check_https_port(lab: &TestLab, host: &str) {
    let connected = lab.try_run_args(host, &["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/8501"]);
    assert!(connected.is_success(), "{connected:?}");
}

#[arpanet_live::needs(consul)]
#[test]
fn rejects_certificates_of_another_authority() {
    let lab = TestLab::start_with_consul(3);
    let directory = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| directory.path().join(name));
    create_certificates(&own);
    create_certificates(&other);
    let settings = lab.run("node1", "cat /etc/arpanet2/config.toml");
    lab.add_settings("node1", &tls_settings(&own, "server"));
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.add_settings("node2", &tls_settings(&own, "client"));
    lab.arpanet2("node2", &format!("client 0.2 Apples 0.1 {SEED}"));
    lab.arpanet2("node2", "kv put paas/web one");
    assert_eq!(lab.arpanet2("node1", "kv get paas/web"), "one");
    check_https_port(&lab, "node2");

    let join = |role: &str, tls_settings: &str| {
        let file = "/etc/arpanet2/other.toml";
        let write = format!("printf '%s\\n' '{settings}' '{tls_settings}' > {file}");
        lab.shell("node3", &write);
        format!("--config {file} {role} 0.3 Apples 0.1 {SEED}")
    };
    let complete = tls_settings(&own, "client");
    let (incomplete, _) = complete.rsplit_once('\n').unwrap();
    let texts = ["consul_ca, consul_certificate and consul_key"];
    lab.expect_error("node3", &join("client", incomplete), 2, &texts);
    let missing = join("client", &tls_settings(Path::new("/nowhere"), "client"));
    let texts = ["/nowhere/consul-agent-ca.pem can't be read"];
    lab.expect_error("node3", &missing, 2, &texts);
    for role in ["client", "server"] {
        let line = join(role, &tls_settings(&other, role));
        lab.expect_error("node3", &line, 1, &["certificate", "one authority"]);
        wait_for_servers(&lab, 1);
    }
    lab.expect_error("node3", &join("client", ""), 1, &[]);
    lab.arpanet2("node2", "kv put paas/web two");
    lab.arpanet2("node3", &join("server", &tls_settings(&own, "server")));
    assert_eq!(lab.arpanet2("node3", "kv get paas/web"), "two");
}

#[arpanet_live::needs(consul)]
#[test]
fn requires_the_same_datacenter_on_all_nodes() {
    let lab = TestLab::start_with_consul(2);
    lab.add_settings("node1", "consul_datacenter = \"a b\"");
    let texts = ["\"a b\" can't be a datacenter"];
    lab.expect_error("node1", "boot 0.1 Apples", 2, &texts);
    lab.run("node1", "sed -i s/a.b/east/ /etc/arpanet2/config.toml");
    lab.arpanet2("node1", "boot 0.1 Apples");
    let join = format!("server 0.2 Apples 0.1 {SEED}");
    let texts = ["wrong datacenter", "the same datacenter"];
    lab.expect_error("node2", &join, 1, &texts);
    lab.add_settings("node2", "consul_datacenter = \"east\"");
    lab.arpanet2("node2", &join);
    lab.arpanet2("node2", "kv put k v");
}

/// Sends requests and closes each connection at once, so that the kernel no longer reports its user.
const WRITE_AND_CLOSE: &str = "
import socket
for _ in range(50):
    s = socket.create_connection(('127.0.0.1', 8500))
    try:
        s.send(b'PUT /v1/kv/stolen HTTP/1.1\\r\\nHost: a\\r\\nContent-Length: 1\\r\\n\\r\\n1')
    except OSError:
        pass
    s.close()
";

#[arpanet_live::needs(consul)]
#[test]
fn only_root_reaches_consul_but_all_users_resolve_names() {
    let lab = TestLab::start_with_consul(2);
    lab.create_cluster();
    let version = lab.try_run_as_nobody("node1", &[BINARY, "--version"]);
    assert!(version.is_success(), "{version:?}");
    lab.arpanet2("node2", "register web --port 80");
    for host in ["node1", "node2"] {
        for ip in ["127.0.0.1", "10.253.0.1", "10.253.0.2"] {
            let url = format!("http://{ip}:8500/v1/status/leader");
            let as_root = || lab.try_run(host, &format!("{BINARY} fetch {url}")).out;
            wait_for(&url, as_root, |leader| leader.contains(":8300"));
            let args = ["timeout", "10", BINARY, "fetch", &url];
            let leader = lab.try_run_as_nobody(host, &args);
            assert!(!leader.out.contains("8300"), "{host}: {ip}: {leader:?}");
            if ip != "127.0.0.1" {
                assert_eq!(lab.connect_as_nobody(host, ip, 8500), "", "{host}: {ip}");
            }
        }
        let lookup = ["busybox", "nslookup", "web.service.consul", "10.253.0.1"];
        let response = || lab.try_run_as_nobody(host, &lookup).out;
        wait_for("the name", response, |response| {
            response.contains("10.255.0.2")
        });
        let args = ["/usr/bin/python3", "-c", WRITE_AND_CLOSE];
        let written = lab.try_run_as_nobody(host, &args);
        assert!(written.is_success(), "{written:?}");
    }
    wait_for_write(&lab, "node1", "paas/web one");
    let list = format!("{BINARY} fetch http://127.0.0.1:8500/v1/kv/?keys");
    let keys = lab.run("node1", &list);
    assert!(
        keys.contains("paas/web") && !keys.contains("stolen"),
        "{keys}"
    );
}
