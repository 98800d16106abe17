//! The files that an engine writes for its containers, and the paths that it reports.

use crate::test_lab::{DOCKER, TestLab, assert_contains};
use crate::waiting::{wait_for_success, wait_for_text};

const HOST: &str = "node1";

#[arpanet_live::needs(docker)]
#[test]
fn the_hosts_file_has_the_ipv4_addresses_of_a_container() {
    check_hosts_file(TestLab::start_with_docker(1));
}

pub(crate) fn check_hosts_file(lab: TestLab) {
    lab.create_cluster();
    lab.create_docker_network(HOST, "shop", "10.1.0.0/24");
    lab.create_docker_network(HOST, "back", "10.2.0.0/24");
    let options = "--network shop --ip 10.1.0.7 --hostname me";
    let entries = "grep -w me /etc/hosts";
    for (more, names) in [("", "me"), ("--read-only --domainname corp", "me.corp me")] {
        let line = format!("run --rm {options} {more} arpanet2-lab {entries}");
        assert_eq!(lab.docker(HOST, &line), format!("10.1.0.7\t{names}"));
    }
    lab.docker_run_idle(HOST, "c1", options);
    let entries = || lab.docker(HOST, &format!("exec c1 {entries}"));
    lab.docker(HOST, "network connect --ip 10.2.0.7 back c1");
    assert_eq!(entries(), "10.1.0.7\tme\n10.2.0.7\tme");
    lab.docker(HOST, "network disconnect back c1");
    let hosts = lab.docker(HOST, "exec c1 cat /etc/hosts");
    assert!(!hosts.contains("10.2.0.7"), "{hosts}");
}

/// Restarts the engine with the paths of Docker's snap, in its own mount namespace. Its data is visible only there.
fn restart_like_the_snap(lab: &TestLab) {
    let command_line = lab.shell(HOST, "tr '\\0' ' ' < /proc/$(cat /run/docker.pid)/cmdline");
    let is_kept =
        |word: &&str| word.starts_with("--cgroup-parent") || word.starts_with("--feature");
    let options: Vec<&str> = command_line.split(' ').filter(is_kept).collect();
    lab.stop_docker(HOST);
    lab.shell(HOST, "mkdir -p /run/snap.docker /run/private /var/lib/snap/config && echo {} > /var/lib/snap/config/daemon.json");
    let script = format!(
        "mount --bind /var/lib/docker /run/private && exec dockerd {} --data-root=/run/private --exec-root=/run/snap.docker \
        --pidfile=/run/snap.docker/docker.pid --config-file=/var/lib/snap/config/daemon.json",
        options.join(" ")
    );
    lab.shell(HOST, &format!("PATH=/usr/sbin:/usr/bin setsid -f unshare --mount sh -c '{script}' </dev/null >/dev/null 2>&1"));
    wait_for_success(|| lab.try_run(HOST, &format!("{DOCKER} info")));
}

#[arpanet_live::needs(docker)]
#[test]
fn works_with_an_engine_in_its_own_mount_namespace() {
    check_own_mount_namespace(TestLab::start_with_docker(1));
}

pub(crate) fn check_own_mount_namespace(lab: TestLab) {
    restart_like_the_snap(&lab);
    lab.create_cluster();
    lab.create_docker_network(HOST, "shop", "10.2.0.0/16");
    lab.docker_run_idle(HOST, "driver", "--network shop --hostname me --ip 10.2.0.7");
    lab.docker_run_web(HOST, "label", "web");
    let lookup = |name: &str| {
        lab.try_docker(HOST, &format!("exec {name} nslookup node1.node.consul"))
            .out
    };
    for name in ["driver", "label"] {
        wait_for_text("10.255.0.1", || lookup(name));
    }
    assert_eq!(
        lab.docker(HOST, "exec driver grep -w me /etc/hosts"),
        "10.2.0.7\tme"
    );
    lab.restart_agent(HOST);
    wait_for_text("10.255.0.1", || lookup("driver"));

    let config = || lab.run(HOST, "cat /var/lib/snap/config/daemon.json");
    lab.arpanet2(HOST, "setup --docker-api daemon");
    assert_contains(&config(), &["live-restore"]);
    lab.arpanet2(HOST, "reset --yes");
    assert_eq!(config(), "{}");
    let resolv_conf = lab.docker(HOST, "exec label cat /etc/resolv.conf");
    assert!(!resolv_conf.contains("169.254.1.1"), "{resolv_conf}");
}
