//! Passwords do not remain in the agent's memory and environment, or in the arguments of any process.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::net::TcpListener;
use std::process::Stdio;

use arpanet_netlink::Namespace;
use itertools::Itertools;

use crate::test_lab::{BINARY, SEED, TestLab};
use crate::waiting::wait_for;

/// Passwords that no other data contains, with characters that JSON escapes.
const FIRST: &str = r#"Quinces"and\Medlars-4711"#;
const SECOND: &str = r#"Loquats"and\Sloes-0815"#;
/// A node name that identifies the command of this test.
const NODE_NAME: &str = "unseen-4711";
/// A variable of the process that starts the agent. The agent must not inherit it.
const TOKEN: &str = "token-of-the-starter-1234";

/// Returns the agent's process id in the namespace of this process.
fn agent_pid(lab: &TestLab, host: &str) -> i32 {
    let host_pid = lab.run(host, "cat /run/arpanet2/agent.lock");
    let host_namespace = lab.namespace(host);
    let is_agent = |pid: i32| {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let status = read("status")?;
        let pids = status
            .lines()
            .find_map(|line| line.strip_prefix("NSpid:"))?;
        let is_on_host = Namespace::open(format!("/proc/{pid}/ns/net"))
            .is_ok_and(|namespace| namespace.same_as(&host_namespace));
        let is_agent = pids.split_whitespace().nth(1) == Some(host_pid.as_str())
            && read("cmdline")?.starts_with(BINARY)
            && is_on_host;
        is_agent.then_some(pid)
    };
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find_map(is_agent).unwrap()
}

/// Returns all writable memory regions of a process, with their descriptions.
fn read_memory(pid: i32) -> Vec<(String, Vec<u8>)> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mut memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let read_region = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        if !rest.starts_with("rw") {
            return None;
        }
        let (start, end) = range.split_once('-')?;
        let [start, end] = [start, end].map(|text| u64::from_str_radix(text, 16).unwrap());
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        memory.seek(SeekFrom::Start(start)).ok()?;
        memory.read_exact(&mut bytes).ok()?;
        Some((line.to_owned(), bytes))
    };
    maps.lines().filter_map(read_region).collect()
}

/// Finds a text in the memory of a process, and returns each place with its surroundings.
fn find_in_memory(pid: i32, text: &str) -> Vec<String> {
    let text = text.as_bytes();
    let mut found = Vec::new();
    for (region, bytes) in read_memory(pid) {
        for start in positions(text, &bytes) {
            let end = (start + text.len() + 16).min(bytes.len());
            let surroundings = String::from_utf8_lossy(&bytes[start.saturating_sub(48)..end]);
            found.push(format!("{region}: {surroundings:?}"));
        }
    }
    found
}

fn positions(text: &[u8], bytes: &[u8]) -> Vec<usize> {
    let starts = bytes.iter().positions(|byte| *byte == text[0]);
    let matches = starts.filter(|start| bytes[*start..].starts_with(text));
    matches.collect()
}

fn assert_erased(lab: &TestLab, host: &str, secret: &str, after: &str) {
    let pid = agent_pid(lab, host);
    for file in ["environ", "cmdline"] {
        let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap();
        assert!(!bytes.is_empty());
        assert!(
            positions(secret.as_bytes(), &bytes).is_empty(),
            "{after}: {file}"
        );
    }
    // Also finds a secret whose beginning was overwritten.
    for part in [secret, &secret[secret.len() / 2..]] {
        let found = find_in_memory(pid, part);
        assert!(found.is_empty(), "{after}: {part:?} is at {found:#?}");
    }
}

#[arpanet_live::needs(root)]
#[test]
fn agents_erase_passwords_and_inherit_no_variables() {
    let lab = TestLab::start(3);
    let run = |host: &str, args: &[&str]| {
        let variable = format!("STARTERS_TOKEN={TOKEN}");
        let command = ["env", "ARPANET2_LOG=debug", &variable, BINARY];
        lab.run_args(host, &[&command, args].concat());
    };
    run("node1", &["boot", "0.1", FIRST]);
    // The search works: it finds the node's name.
    assert!(!find_in_memory(agent_pid(&lab, "node1"), "node1").is_empty());
    assert_erased(&lab, "node1", FIRST, "boot");
    assert_erased(&lab, "node1", TOKEN, "boot");
    for (host, role, node) in [("node2", "client", "0.2"), ("node3", "server", "0.3")] {
        run(host, &[role, node, FIRST, "0.1", SEED]);
        assert_erased(&lab, host, FIRST, role);
        assert_erased(&lab, host, TOKEN, role);
    }
    assert_erased(&lab, "node1", FIRST, "an admission");
    run("node1", &["passwd", SECOND]);
    assert_erased(&lab, "node1", SECOND, "passwd");
}

/// Whether the arguments of a process contain both the name of this test's node and a text.
fn is_listed(text: &str) -> bool {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let mut arguments =
        processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    arguments.any(|arguments| {
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        arguments.contains(text) && arguments.contains(NODE_NAME)
    })
}

#[arpanet_live::needs(root)]
#[test]
fn commands_hide_the_password_in_their_arguments() {
    check_argument_is_hidden(FIRST, "-");
}

#[arpanet_live::needs(root)]
#[test]
fn commands_hide_a_token_in_their_arguments() {
    let token = format!("arpanet2-server-{:032x}", std::process::id());
    check_argument_is_hidden(&token, &"*".repeat(token.len()));
}

fn check_argument_is_hidden(secret: &str, replacement: &str) {
    let lab = TestLab::start(2);
    // The seed accepts the connection and never responds, so that the command keeps running.
    let seed = lab.namespace("node1");
    let listener = seed
        .run(|| TcpListener::bind("0.0.0.0:51820"))
        .unwrap()
        .unwrap();
    // From a file, because the lab's own processes have the whole command as arguments.
    lab.shell("node2", &format!("printf %s '{secret}' > /run/password"));
    let script =
        format!("exec {BINARY} server 0.2 \"$(cat /run/password)\" 0.1 {SEED} --name {NODE_NAME}");
    let command = lab.hosts.command("node2", 0, &["sh", "-c", &script]);
    let mut command = command
        .unwrap()
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let is_hidden = || is_listed(&format!("server 0.2 {replacement} 0.1"));
    wait_for("the replaced argument", is_hidden, |is_hidden| *is_hidden);
    let is_visible = is_listed(secret);
    drop(listener);
    command.wait().unwrap();
    assert!(!is_visible);
}
