//! Traffic on the underlay is encrypted, and the files of a node are private.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread;

use arpanet_netlink::Namespace;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::test_lab::{BINARY, TestLab};
use crate::waiting::wait_for_eq;

/// Part of a request that a container sends over the overlay.
const SECRET: &str = "A-SECRET-PAGE";

/// Records the packets on all links of a namespace. The result ends that, and returns them.
pub(crate) fn capture(namespace: &Namespace) -> impl FnOnce() -> Vec<u8> + use<> {
    let capture = namespace.run(|| {
        Command::new("tcpdump")
            .args("-i any -U -w - --immediate-mode -B 8192".split(' '))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    });
    let mut capture = capture.unwrap().unwrap();
    let messages = BufReader::new(capture.stderr.take().unwrap());
    let mut messages = messages.lines().map(Result::unwrap);
    assert!(messages.any(|line| line.contains("listening on")));
    let pid = Pid::from_raw(capture.id() as i32);
    let reader = thread::spawn(move || capture.wait_with_output().unwrap().stdout);

    move || {
        kill(pid, Signal::SIGINT).unwrap();
        messages.for_each(drop);
        reader.join().unwrap()
    }
}

#[arpanet_live::needs(root)]
#[test]
fn hides_traffic_passwords_and_state_files() {
    let lab = TestLab::start(2);
    let finish_capture = capture(&lab.hosts.switch_namespace().unwrap());
    lab.create_cluster();
    lab.run_hello("node2", "w1", "quietweb");
    lab.arpanet2("node1", "run --net 10.1.0.0/16 --name c1 -- sleep 600");
    let fetch = format!("exec c1 -- {BINARY} fetch http://quietweb.service.consul/{SECRET}");
    wait_for_eq("hello from w1", || lab.try_arpanet2("node1", &fetch).out);

    let bytes = finish_capture();
    assert!(bytes.len() > 10_000, "captured only {} bytes", bytes.len());
    for text in [SECRET, "quietweb", "hello from", "Apples", "GET /"] {
        let mut windows = bytes.windows(text.len());
        assert!(!windows.any(|window| window == text.as_bytes()), "{text}");
    }

    for host in ["node1", "node2"] {
        for command in ["ps -e -o args=", "cat /var/lib/arpanet2/agent.log"] {
            let output = lab.run(host, command);
            assert!(!output.contains("Apples"), "{host}: {command}: {output}");
        }
        let readable = "find /var/lib/arpanet2 /run/arpanet2 -type f -perm /077 -not -path */containers/* -not -path /run/arpanet2/router";
        assert_eq!(lab.run(host, readable), "", "{host}: files of other users");
        let modes = lab.run(host, "stat -c %a /var/lib/arpanet2 /run/arpanet2");
        assert_eq!(modes, "700\n700", "{host}");
    }
}
