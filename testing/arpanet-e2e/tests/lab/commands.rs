//! Commands that change a running node, `exec`, `setup`, and conventions of the output.

use arpanet_client::ErrorReport;

use crate::test_lab::{BINARY, ProcessOutput, TestLab, assert_contains};
use crate::waiting::{wait_for, wait_for_eq};

#[arpanet_live::needs(root)]
#[test]
fn changes_of_a_running_node_survive_a_restart_of_its_agent() {
    let lab = TestLab::start(2);
    lab.create_cluster();
    lab.arpanet2(
        "node1",
        "run --net 10.3.0.0/16 --service web --port 80 --name w1 -- busybox httpd -f -p 80 -h /etc",
    );
    lab.arpanet2("node2", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    let web = lab.resolve("node1", "web").remove(0);

    // `attach` adds a container to a second network.
    let ping = || lab.try_arpanet2("node2", &format!("exec c1 -- ping -c1 -W1 {web}"));
    let rejected = ping();
    assert_contains(&rejected.out, &["Packet filtered"]);
    let addr = lab.arpanet2("node2", "attach c1 10.3.0.0/16");
    assert!(addr.starts_with("10.3.") && addr.ends_with("/16"), "{addr}");
    assert_eq!(lab.arpanet2("node2", "attach c1 10.3.0.0/16"), addr);
    let wait_for_web = || {
        let fetch = "exec c1 -- busybox wget -qO- http://web.service.consul/hostname";
        wait_for_eq("w1", || lab.try_arpanet2("node2", fetch).out);
        assert!(lab.arpanet2("node2", "ps").contains(&addr));
    };
    wait_for_web();
    lab.expect_error(
        "node2",
        &format!("attach c1 {web}/16"),
        1,
        &["w1 on node 0.1"],
    );

    // `hide` disables the node's address in a system subnet.
    let wait_for_code = |description: &str, code: i32| {
        let ping = || lab.try_run("node1", "ping -c1 -W1 10.254.0.2").code;
        wait_for(description, ping, |result| *result == Some(code));
    };
    wait_for_code("the address responds", 0);
    lab.arpanet2("node2", "hide docker");
    wait_for_code("the address is hidden", 1);
    let notice = "the docker address of this node is closed";
    assert!(lab.arpanet2("node2", "status").contains(notice));
    lab.arpanet2("node2", "expose docker");
    wait_for_code("the address responds again", 0);
    assert!(!lab.arpanet2("node2", "status").contains(notice));
    lab.arpanet2("node2", "hide docker");
    lab.arpanet2("node2", "register api --port 80");
    let id = lab.arpanet2("node2", "register gone --port 81");
    lab.arpanet2("node2", &format!("deregister {id}"));
    lab.expect_error(
        "node2",
        &format!("deregister {id}"),
        1,
        &["no instance", &id],
    );
    let mode = lab.run("node2", "stat -c %a /var/lib/arpanet2/registrations.json");
    assert_eq!(mode, "600");

    lab.restart_agent("node2");
    assert_eq!(lab.wait_for_addresses("node1", "api", 1), ["10.255.0.2"]);
    assert!(lab.resolve("node1", "gone").is_empty());
    wait_for_web();
    wait_for_code("the address is still hidden", 1);

    let ip = addr.trim_end_matches("/16");
    let detach = format!("detach c1 {ip}");
    lab.arpanet2("node2", &detach);
    wait_for("the isolation", ping, |ping| ping.code == Some(1));
    lab.expect_error("node2", &detach, 1, &["does not have"]);
    lab.arpanet2("node2", "reset --yes");
}

#[arpanet_live::needs(root)]
#[test]
fn setup_lists_its_changes_and_applies_them_once() {
    let lab = TestLab::start(1);
    let file = "/etc/arpanet2/config.toml";
    let report = lab.arpanet2("node1", "setup --dry-run");
    assert_contains(&report, &[&format!("would write {file}")]);
    let exists = lab.try_run("node1", &format!("test -e {file}"));
    assert_eq!(exists.code, Some(1), "a dry run has written {file}");
    let report = lab.arpanet2("node1", "setup");
    assert_contains(&report, &[&format!("write {file}")]);
    let settings = lab.run("node1", &format!("cat {file}"));
    let report = lab.arpanet2("node1", "setup");
    assert_contains(&report, &["nothing to change"]);
    assert_eq!(lab.run("node1", &format!("cat {file}")), settings);
}

#[arpanet_live::needs(root)]
#[test]
fn shows_the_steps_of_boot_only_in_a_terminal() {
    let lab = TestLab::start(1);
    // script(1) provides a terminal. The progress bar also needs its type.
    let boot = format!("TERM=xterm {BINARY} boot 0.1 Apples");
    let shown = lab.try_run_args("node1", &["script", "-qec", &boot, "/dev/null"]);
    assert_eq!(shown.code, Some(0), "{shown:?}");
    assert_contains(&shown.out, &["booting 0.1: "]);
    assert_eq!(lab.arpanet2("node1", "stop"), "");
    let started = lab.try_arpanet2("node1", "start");
    assert_eq!(
        (started.code, &started.err[..]),
        (Some(0), "the node is up")
    );

    let killed = lab.hosts.exec("node1", &["sh", "-c", "kill -9 $$"]);
    assert_eq!(killed.unwrap().code(), Some(128 + 9));
}

#[arpanet_live::needs(docker)]
#[test]
fn exec_has_the_options_and_exit_codes_of_docker() {
    let lab = TestLab::start_with_docker(1);
    for (runtime, image) in [("process", ""), ("docker", "--image arpanet2-lab ")] {
        lab.arpanet2("node1", &format!("boot 0.1 Apples --runtime {runtime}"));
        lab.arpanet2("node1", &format!("run {image}--name web sleep 600"));
        for (args, code, text) in [
            ("web echo -t --json", 0, "-t --json"),
            ("web cat", 0, ""),
            ("-i web cat", 0, "input"),
            ("web test -t 1", 1, ""),
            ("-t web test -t 1", 0, ""),
            ("web sh -c 'exit 42'", 42, ""),
            ("web nonexistent", 127, ""),
            ("web /etc", 126, ""),
            ("nonexistent true", 125, ""),
            ("--nonexistent web true", 125, ""),
            ("--config /nonexistent web true", 125, ""),
        ] {
            let script = format!("echo input | {BINARY} exec {args}");
            let output = lab.try_run_args("node1", &["sh", "-c", &script]);
            assert_eq!(output.code, Some(code), "{runtime}: {args}: {output:?}");
            assert_eq!(output.out, text, "{runtime}: {args}");
        }
        lab.arpanet2("node1", "reset --yes");
    }
}

#[arpanet_live::needs(root)]
#[test]
fn prints_errors_as_json() {
    let lab = TestLab::start(1);
    for (line, code, kind) in [
        ("status", 1, "unavailable"),
        ("exec web ls", 125, "unavailable"),
        ("addr 0.0", 2, "invalid-input"),
        ("nonexistent", 2, "invalid-input"),
        ("start", 1, "not-found"),
        ("start --foreground", 1, "not-found"),
    ] {
        let line = format!("env ARPANET2_LOG=off {BINARY} --json {line}");
        let output = lab.try_run("node1", &line);
        assert_eq!((output.code, &*output.out), (Some(code), ""), "{line}");
        let report: ErrorReport = serde_json::from_str(&output.err).expect(&output.err);
        assert!(report.kind == kind && report.hint.is_some(), "{report:?}");
    }
}

#[arpanet_live::needs(consul)]
#[test]
fn a_closed_pipe_is_no_error() {
    let lab = TestLab::start_with_consul(1);
    lab.create_cluster();
    lab.arpanet2("node1", "kv put a b");
    lab.arpanet2("node1", "run --name web vmstat 1");
    for line in [
        "--help",
        "completions bash",
        "man",
        "status",
        "logs -f web",
        "exec web yes",
        "kv get a",
        "kv watch",
    ] {
        let (_, closed_pipe) = std::io::pipe().unwrap();
        let script = format!("timeout 30 {BINARY} {line}");
        let command = lab.hosts.command("node1", 0, &["sh", "-c", &script]);
        let output = ProcessOutput::from(command.unwrap().stdout(closed_pipe).output().unwrap());
        assert_eq!((output.code, &*output.err), (Some(0), ""), "{line}");
    }
}
