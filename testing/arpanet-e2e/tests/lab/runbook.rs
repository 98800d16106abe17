//! The procedures of docs/recovery.md, with the commands on that page.

use std::time::Duration;

use tempfile::TempDir;

use crate::test_lab::{BINARY, ProcessOutput, SEED, TestLab, shared_directory};
use crate::waiting::{wait_for, wait_for_text, wait_for_within};

const PAGE: &str = include_str!("../../../../docs/recovery.md");
/// Time limit for Consul to restart, elect a leader, and receive the services of all nodes.
const CONSUL_TIMEOUT: Duration = Duration::from_secs(120);

struct Operator {
    lab: TestLab,
    /// The working directory on all hosts, for backups.
    directory: TempDir,
    password: &'static str,
    has_consul: bool,
}

impl Operator {
    /// Creates a cluster with the service `web` on `web_host`, and the container `client` on `client_host`.
    fn new(lab: TestLab, roles: [&str; 2], [web_host, client_host]: [&str; 2]) -> Self {
        lab.arpanet2("node1", "boot 0.1 Apples");
        lab.arpanet2("node2", &format!("{} 0.2 Apples 0.1 {SEED}", roles[0]));
        lab.arpanet2("node3", &format!("{} 0.3 Apples 0.1 {SEED}", roles[1]));
        lab.create_docker_network("node1", "shop", "10.1.0.0/16");
        lab.docker_run_web(web_host, "w1", "web");
        lab.docker_run_idle(client_host, "client", "--network shop");
        let operator = Self {
            has_consul: lab.status("node1")["stack"]["discovery"] == "consul",
            lab,
            directory: shared_directory(),
            password: "Apples",
        };
        operator.put("node1", "one");
        operator
    }

    /// Runs a shell block of the page. Its comments name the hosts.
    #[track_caller]
    fn follow(&self, procedure: &str) {
        for (host, commands) in crate::pages::procedure(PAGE, procedure) {
            let (directory, password) = (self.directory.path().display(), self.password);
            let script = format!(
                "set -e; cd {directory}; export ARPANET2_PASSWORD={password}\narpanet2() {{ {BINARY} \"$@\"; }}\n{commands}"
            );
            self.lab
                .run_args(host, &["timeout", "150", "sh", "-c", &script]);
        }
    }

    /// Powers a host off, and waits until another one has noticed it.
    fn power_off(&self, host: &str, observer: &str) {
        self.lab.power_off(host);
        self.wait_for_state(observer, host, "down");
    }

    /// Starts a host again, without the files of its node.
    fn replace_disk(&self, host: &str) {
        self.lab.power_on(host);
        self.lab.shell(host, "rm -r /var/lib/arpanet2/*");
    }

    #[track_caller]
    fn wait_for_state(&self, observer: &str, host: &str, state: &str) {
        let nodes = || self.lab.status(observer)["nodes"].clone();
        wait_for(&format!("{host} is {state}"), nodes, |nodes| {
            let mut nodes = nodes.as_array().unwrap().iter();
            nodes.any(|node| node["name"] == host && node["state"] == state)
        });
    }

    #[track_caller]
    fn wait_for_command(&self, command: impl FnMut() -> ProcessOutput, output: &str) {
        wait_for_within(output, CONSUL_TIMEOUT, command, |result| {
            result.is_success() && result.out.contains(output)
        });
    }

    #[track_caller]
    fn put(&self, host: &str, value: &str) {
        if self.has_consul {
            self.wait_for_command(
                || self.lab.try_arpanet2(host, &format!("kv put key {value}")),
                "",
            );
        }
    }

    #[track_caller]
    fn expect_value(&self, host: &str, value: &str) {
        if self.has_consul {
            self.wait_for_command(|| self.lab.try_arpanet2(host, "kv get key"), value);
        }
    }

    /// Checks that a service that is registered now reaches the other hosts.
    #[track_caller]
    fn expect_registration(&self, host: &str, service: &str) {
        let register = format!("register {service} --port 80");
        self.wait_for_command(|| self.lab.try_arpanet2(host, &register), "");
        let resolve = format!("resolve {service}");
        self.wait_for_command(|| self.lab.try_arpanet2("node3", &resolve), "10.255.0.");
    }

    /// Checks that the containers, which have no restart policy, still reach each other.
    #[track_caller]
    fn expect_connection(&self, client_host: &str) {
        let fetch = "exec client busybox timeout 5 busybox wget -qO /dev/null http://web/busybox";
        self.wait_for_command(|| self.lab.try_docker(client_host, fetch), "");
    }
}

fn survives_the_loss_of_the_only_server(lab: TestLab) {
    let mut operator = Operator::new(lab, ["client"; 2], ["node2", "node3"]);
    operator.follow("backup");
    operator
        .lab
        .create_docker_network("node2", "later", "10.2.0.0/16");
    operator.power_off("node1", "node2");
    operator.replace_disk("node1");
    operator.follow("restore");
    operator.wait_for_state("node2", "node1", "alive");
    wait_for_text("later", || operator.lab.arpanet2("node1", "networks"));
    operator.expect_value("node3", "one");
    operator.expect_registration("node1", "restored");
    // The engine has kept its networks, and the restored node must take them over.
    operator
        .lab
        .docker_run_idle("node1", "client", "--network shop");
    operator.expect_connection("node1");
    operator.lab.docker("node1", "rm -f client");

    operator.power_off("node1", "node2");
    operator.wait_for_state("node3", "node1", "down");
    operator.replace_disk("node1");
    operator.password = "Pears";
    operator.follow("last-server");
    operator.expect_connection("node3");
    if operator.has_consul {
        operator.follow("restore-consul");
        operator.expect_registration("node1", "replaced");
        operator.expect_value("node3", "one");
    }
    // These networks are older than the state of the node.
    operator.lab.arpanet2("node1", "reset");
    assert_eq!(operator.lab.docker_networks("node1"), "");
}

fn survives_the_loss_of_hosts_password_and_quorum(lab: TestLab) {
    let mut operator = Operator::new(lab, ["server", "client"], ["node1", "node1"]);
    operator.follow("promote");
    if operator.has_consul {
        let peers = || {
            operator
                .lab
                .try_arpanet2("node1", "consul operator raft list-peers")
        };
        operator.wait_for_command(peers, "10.253.0.3");
    }
    operator.password = "Pears";
    operator.follow("password");

    operator.power_off("node3", "node1");
    operator.follow("forget");
    operator.lab.power_on("node3");
    operator.lab.try_arpanet2("node3", "start");
    wait_for_text("arpanet2 rejoin", || {
        operator.lab.try_arpanet2("node3", "doctor").out
    });
    operator.follow("rejoin");
    operator.wait_for_state("node2", "node3", "alive");

    operator.power_off("node3", "node1");
    operator.replace_disk("node3");
    operator.follow("replace");
    operator.expect_value("node3", "one");

    if operator.has_consul {
        operator.power_off("node2", "node1");
        operator.power_off("node3", "node1");
        operator.follow("quorum");
        operator.expect_value("node1", "one");
        operator.put("node1", "two");
    }
    operator.expect_connection("node1");
}

#[arpanet_live::needs(docker)]
#[test]
fn embedded_stack_without_its_only_server() {
    survives_the_loss_of_the_only_server(TestLab::start_with_docker(3));
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn classic_stack_without_its_only_server() {
    survives_the_loss_of_the_only_server(TestLab::start_with_classic_stack(3));
}

#[arpanet_live::needs(docker)]
#[test]
fn embedded_stack_without_hosts_and_password() {
    survives_the_loss_of_hosts_password_and_quorum(TestLab::start_with_docker(3));
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn classic_stack_without_hosts_password_and_quorum() {
    survives_the_loss_of_hosts_password_and_quorum(TestLab::start_with_classic_stack(3));
}
