//! Containers keep their network while their engine or the agent is restarted or replaced.

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::tcp_stream::{EchoStream, check_stalls};
use crate::test_lab::{BINARY, TestLab, assert_contains};
use crate::waiting::{check_for, wait_for, wait_for_eq, wait_for_success};

const PLACES: [(&str, &str); 2] = [
    ("labels", "--label arpanet.net=10.1.0.0/16"),
    ("driver", "--network shop"),
];

/// Starts an instance of a service with these options of the Docker client.
fn start(lab: &TestLab, host: &str, name: &str, options: &str, service: &str) {
    let service = format!("--label arpanet.service={service} --label arpanet.port=80");
    lab.docker_run_idle(host, name, &format!("--restart always {options} {service}"));
}

/// Returns the address of a container in 10.0.0.0/8.
fn overlay_address(lab: &TestLab, host: &str, name: &str) -> Ipv4Addr {
    let output = lab.docker(host, &format!("exec {name} ip -o -4 addr"));
    let cidrs = output
        .split_whitespace()
        .filter_map(|word| word.split_once('/'));
    let mut ips = cidrs.filter_map(|(ip, _)| ip.parse::<Ipv4Addr>().ok());
    ips.find(|ip| ip.octets()[0] == 10).unwrap()
}

#[arpanet_live::needs(docker)]
#[test]
fn containers_with_live_restore_keep_their_connections() {
    let lab = TestLab::start_with_docker(2);
    lab.enable_live_restore("node2");
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.2.0.0/16");
    for host in ["node1", "node2"] {
        for (service, options) in PLACES {
            start(&lab, host, &format!("{service}-{host}"), options, service);
        }
    }
    let mut streams = PLACES.map(|(service, _)| {
        lab.wait_for_addresses("node1", service, 2);
        let [client, server] = ["node1", "node2"]
            .map(|host| lab.container_namespace(host, &format!("{service}-{host}")));
        let ip = overlay_address(&lab, "node2", &format!("{service}-node2"));
        EchoStream::connect(&client, &server, ip)
    });
    let list = "ps -q --no-trunc";
    let containers = lab.docker("node2", list);
    for stop in [TestLab::stop_docker, TestLab::kill_docker] {
        check_stalls(streams.each_mut(), || {
            stop(&lab, "node2");
            // Without the engine, the new agent cannot list the containers.
            lab.restart_agent("node2");
            // Longer than other nodes keep records that are not repeated.
            check_for(Duration::from_secs(5), || {
                for (service, _) in PLACES {
                    assert_eq!(
                        lab.resolve("node1", service).len(),
                        2,
                        "{}",
                        lab.log("node2")
                    );
                }
            });
            let log = lab.log("node2");
            assert_contains(&log, &["the container engine is not available"]);
            lab.start_docker("node2");
        });
        assert_eq!(lab.docker("node2", list), containers);
        for (service, _) in PLACES {
            lab.wait_for_addresses("node1", service, 2);
        }
    }

    // A container that exits while its engine is stopped is removed from DNS afterwards.
    let run = "run --image arpanet2-lab --net 10.1.0.0/16 --service job --port 80 --name job -- sleep 600";
    lab.arpanet2("node2", run);
    lab.wait_for_addresses("node1", "job", 1);
    let pid = lab.docker("node2", "inspect -f {{.State.Pid}} job");
    lab.stop_docker("node2");
    lab.run("node2", &format!("kill -9 {pid}"));
    lab.start_docker("node2");
    lab.wait_for_addresses("node1", "job", 0);
    let status = lab.arpanet2("node2", "ps");
    // Newer engines do not report the real code of such a container.
    let exited = format!(
        "exited ({})",
        lab.docker("node2", "inspect -f {{.State.ExitCode}} job")
    );
    assert_contains(&status, &["running", &exited]);

    // Without live-restore, containers end with their engine, and start with it.
    lab.stop_docker("node1");
    for (service, _) in PLACES {
        lab.wait_for_addresses("node2", service, 1);
    }
    lab.start_docker("node1");
    for (service, _) in PLACES {
        for ip in lab.wait_for_addresses("node2", service, 2) {
            let ping = format!("exec {service}-node2 ping -c1 -W2 {ip}");
            wait_for_success(|| lab.try_docker("node2", &ping));
        }
    }
}

/// Returns the subcommands that run from this program on `node2`.
fn running_subcommands(lab: &TestLab, program: &str) -> Vec<String> {
    let processes = lab.run("node2", "ps -e -o args=");
    let processes = processes.lines().filter(|line| line.starts_with(program));
    let subcommands = processes.filter_map(|line| line.split(' ').nth(1));
    let mut subcommands: Vec<String> = subcommands.map(str::to_owned).collect();
    subcommands.sort();
    subcommands
}

#[arpanet_live::needs(docker)]
#[test]
fn an_upgrade_replaces_all_processes_and_keeps_connections() {
    let lab = TestLab::start_with_docker(2);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.2.0.0/16");
    for (host, name) in [("node1", "c1"), ("node2", "c2")] {
        start(&lab, host, name, "--network shop", "web");
    }
    lab.wait_for_addresses("node1", "web", 2);
    let mut stream = EchoStream::connect(
        &lab.container_namespace("node1", "c1"),
        &lab.container_namespace("node2", "c2"),
        overlay_address(&lab, "node2", "c2"),
    );
    // The new program differs by its size.
    let new = "/run/arpanet2-new";
    lab.shell("node2", &format!("cp {BINARY} {new} && echo >> {new}"));
    // The second proxy holds the sockets of the agent.
    let processes = ["agent", "plugin-proxy", "plugin-proxy"];
    assert_eq!(running_subcommands(&lab, BINARY), processes);

    check_stalls([&mut stream], || {
        // Like the Debian package: SIGTERM ends the agent without a message to other nodes.
        lab.shell("node2", "kill $(cat /run/arpanet2/agent.lock)");
        let running = || running_subcommands(&lab, BINARY);
        wait_for_eq(&processes[1..], running);
        lab.run("node2", &format!("{new} start"));
    });
    assert_eq!(running_subcommands(&lab, new), processes);
    let old = || running_subcommands(&lab, BINARY);
    wait_for("the end of the old processes", old, Vec::is_empty);
    lab.docker("node2", "run --rm --network shop arpanet2-lab true");
    lab.arpanet2("node2", "reset --yes");
    let running = || running_subcommands(&lab, new);
    wait_for("the end of the new processes", running, Vec::is_empty);
}
