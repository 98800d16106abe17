//! The classic stack, with weave and Consul as programs and as images.

use std::time::{Duration, Instant};

use crate::consul_container::{IMAGE, import_image};
use crate::test_lab::{
    BINARY, ProcessOutput, SEED, TestLab, assert_contains, consul_program, shared_directory,
};
use crate::waiting::{
    TIMEOUT, check_for, wait_for, wait_for_success, wait_for_text, wait_for_within,
};

/// A request to Consul takes 10 s without a leader.
const MAX_DELAY: Duration = Duration::from_secs(15);

#[track_caller]
fn assert_prompt<T>(operation: impl FnOnce() -> T) {
    let started = Instant::now();
    operation();
    assert!(started.elapsed() < MAX_DELAY, "{:?}", started.elapsed());
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn works_with_programs() {
    check_stack(&TestLab::start_with_classic_stack(2));
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn works_with_images() {
    let consul = consul_program();
    let lab = TestLab::start_with_weave_image(2);
    for host in ["node1", "node2"] {
        import_image(&lab, host, &consul);
        lab.add_settings(
            host,
            &format!("stack = \"embedded\"\nconsul_image = \"{IMAGE}\""),
        );
        assert_contains(
            &lab.arpanet2(host, "setup --stack classic"),
            &[
                "ok   consul: its agent is the image",
                "config.toml: the stack",
            ],
        );
    }
    check_stack(&lab);
}

fn check_stack(lab: &TestLab) {
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("client 0.2 Apples 0.1 {SEED}"));
    assert_eq!(
        lab.wait_for_addresses("node2", "consul.service.consul", 1),
        ["10.253.0.1"]
    );
    lab.wait_for_addresses("node1", "docker", 2);
    wait_for_text("established encrypted", || lab.arpanet2("node2", "status"));
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    for name in ["web1", "web2"] {
        lab.docker_run_idle(
            "node1",
            name,
            "--network shop --restart always --stop-timeout 0",
        );
    }
    lab.docker_run_idle("node2", "client", "--network shop");
    let check_containers = || {
        assert_eq!(
            lab.docker("node1", "inspect -f {{.State.Running}} web1 web2"),
            "true\ntrue"
        );
        // An engine waits 15 s for a missing driver, and this is its last attempt.
        let log = lab.docker_log("node1");
        assert!(!log.contains("retrying in 8s"), "{log}");
        let ping = || lab.try_docker("node2", "exec client ping -c1 -W1 web1");
        wait_for_within("a reply", 2 * TIMEOUT, ping, ProcessOutput::is_success);
    };
    check_containers();
    lab.stop_docker("node1");
    // With images, Consul has stopped, too.
    lab.wait_for_addresses("node1", "docker", 1);
    let status = lab.arpanet2("node1", "status");
    assert!(!status.contains("majority"), "{status}");
    lab.start_docker("node1");
    check_containers();
    lab.power_off("node1");
    lab.reboot("node1");
    check_containers();

    lab.docker_run_idle("node1", "published", "-p 8080:80");
    lab.docker("node1", "exec published httpd -h /etc");
    wait_for_success(|| lab.try_arpanet2("node2", "fetch http://10.255.0.1:8080/hostname"));

    lab.docker_run_idle("node2", "flat", "--label arpanet.ip=10.3.0.9/8");
    for ip in ["10.254.0.1", "10.254.0.2"] {
        let fetch = |name| {
            lab.try_docker(
                "node2",
                &format!("exec {name} timeout 3 wget -qO- http://{ip}:2375/version"),
            )
        };
        wait_for_success(|| fetch("flat"));
        assert!(!fetch("client").is_success());
        let why = lab.arpanet2("node2", &format!("why flat {ip}:2375"));
        assert!(!why.contains("root"), "{why}");
    }
    lab.docker_run_idle("node2", "invalid", "--label arpanet.net=10.0.0.0/8");
    for command in ["ps", "doctor"] {
        wait_for_text("10.3.0.9/8)", || lab.try_arpanet2("node2", command).out);
    }

    for host in ["node2", "node1"] {
        lab.arpanet2(host, "reset --yes");
        let remains = lab.shell(host, "iptables-save; ip link").to_lowercase();
        assert!(
            !remains.contains("weave") && !remains.contains("gwbridge"),
            "{remains}"
        );
    }
}

test_each_stack!(a_dead_engine_leaves_dns_but_its_containers_stay, 2, docker);
fn a_dead_engine_leaves_dns_but_its_containers_stay(lab: TestLab) {
    lab.create_cluster();
    lab.docker_run_web("node2", "w1", "web");
    lab.wait_for_addresses("node1", "web", 1);
    lab.wait_for_addresses("node1", "docker", 2);
    lab.kill_docker("node2");
    lab.wait_for_addresses("node1", "docker", 1);

    // Discovery removes instances that a new agent does not register within seconds.
    lab.restart_agent("node2");
    lab.wait_for_addresses("node1", "web", 1);
    check_for(Duration::from_secs(4), || {
        assert_eq!(lab.resolve("node1", "web").len(), 1, "{}", lab.log("node2"));
    });
    lab.start_docker("node2");
    lab.wait_for_addresses("node1", "docker", 2);
}

#[arpanet_live::needs(consul)]
#[test]
fn a_cut_off_node_runs_containers_and_gives_up_its_lock() {
    let lab = TestLab::start_with_consul(2);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.arpanet2("node2", &format!("client 0.2 Apples 0.1 {SEED}"));
    lab.run_hello("node2", "early", "early");
    let directory = shared_directory();
    let file = directory.path().join("tokens");
    let tokens = || -> Vec<u64> {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        text.lines().map(|line| line.parse().unwrap()).collect()
    };
    // The worker is a child of the command, and ignores SIGTERM.
    let worker = format!(
        "trap \"\" TERM; while sleep 0.1; do echo $ARPANET2_FENCING >> {}; done & wait",
        file.display()
    );
    for host in ["node2", "node1"] {
        lab.shell(
            host,
            &format!("{BINARY} kv lock -- job sh -c '{worker}' >/dev/null 2>&1 &"),
        );
        wait_for("the first holder", tokens, |tokens| !tokens.is_empty());
    }
    lab.cut("node2");
    assert_prompt(|| lab.run_hello("node2", "late", "late"));
    lab.arpanet2("node2", "rm early");
    assert_eq!(lab.resolve("node2", "late").len(), 1);
    assert!(lab.resolve("node2", "early").is_empty());
    let first = tokens()[0];
    let later_tokens = || tokens().into_iter().filter(|token| *token > first).count();
    wait_for_within("the second holder", 3 * TIMEOUT, later_tokens, |count| {
        *count > 10
    });
    assert!(tokens().is_sorted(), "{:?}", tokens());
    lab.heal();
    lab.wait_for_addresses("node1", "late", 1);
    lab.wait_for_addresses("node1", "early", 0);
}

#[arpanet_live::needs(consul)]
#[test]
fn no_process_outlives_its_lock() {
    let lab = TestLab::start_with_consul(1);
    lab.arpanet2("node1", "boot 0.1 Apples");
    for ending in [
        "sleep 600 & exit",
        "sleep 600 & kill -KILL $PPID; wait",
        // timeout creates a process group.
        "timeout 600 sh -c \"kill $PPID; exec sleep 600\"; exit",
        // The watchdog receives the id of the command shortly after its start.
        "exec timeout 600 sh -c \"sleep 1; kill -KILL $PPID; exec sleep 600\"",
        "kill -STOP $(cat /run/arpanet2/agent.lock); sleep 600",
    ] {
        // The worker holds a file lock while it lives.
        let script = format!("exec 9>/run/job >/dev/null 2>&1; flock 9; {ending}");
        let started = Instant::now();
        lab.try_run_args(
            "node1",
            &[BINARY, "kv", "lock", "--", "job", "sh", "-c", &script],
        );
        assert!(started.elapsed() < TIMEOUT, "{ending}");
        lab.run("node1", "test -e /run/job");
        lab.run("node1", "flock --wait 20 /run/job rm /run/job");
    }
}

#[arpanet_live::needs(consul)]
#[test]
fn a_write_survives_a_change_of_leader() {
    let lab = TestLab::start_with_consul(3);
    lab.arpanet2("node1", "boot 0.1 Apples");
    for number in [2, 3] {
        lab.arpanet2(
            &format!("node{number}"),
            &format!("server 0.{number} Apples 0.1 {SEED}"),
        );
    }
    let peers = || {
        lab.try_arpanet2("node1", "consul operator raft list-peers")
            .out
    };
    wait_for_within("three voters", 2 * TIMEOUT, peers, |peers| {
        peers.matches(" true ").count() == 3
    });
    lab.arpanet2("node2", "kv put key before");
    lab.cut("node1");
    lab.arpanet2("node2", "kv put key after");
}
