//! Attacks by a container that creates its own packets, and by a host that does not have the password.

use std::path::Path;
use std::thread;

use crate::test_lab::{BINARY, SEED, TestLab, shared_directory};
use crate::waiting::{wait_for, wait_for_success, wait_for_text};

/// Writes the content and source of each datagram on UDP port 9999 to a file.
const LISTEN: &str = "
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', 9999))
with open(sys.argv[1], 'a', buffering=1) as out:
    print('ready', file=out)
    while True:
        data, source = s.recvfrom(100)
        print(data.decode(), source[0], file=out)
";

/// Sends a datagram with a forged source address. Arguments: SOURCE TARGET CONTENT.
const SPOOF: &str = "
import socket, struct, sys
source, target, content = sys.argv[1:]
def pack(ip): return socket.inet_aton(ip)
data = content.encode()
udp = struct.pack('!HHHH', 9998, 9999, 8 + len(data), 0) + data
head = struct.pack('!BBHHHBBH4s4s', 0x45, 0, 20 + len(udp), 7, 0, 64, 17, 0, pack(source), pack(target))
s = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
try:
    s.sendto(head + udp, (target, 0))
except PermissionError:
    pass
";

/// Sends ARP messages that claim addresses for a hardware address. Arguments: LINK ADDRESS…
const SPOOF_ARP: &str = "
import socket, struct, sys
link, *claimed = sys.argv[1:]
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
s.bind((link, 0))
mine, all = bytes.fromhex('02dead00beef'), b'\\xff' * 6
for _ in range(50):
    for ip in claimed:
        ip = socket.inet_aton(ip)
        for operation in (1, 2):
            s.send(all + mine + b'\\x08\\x06' + struct.pack('!HHBBH6s4s6s4s', 1, 0x800, 6, 4, operation, mine, ip, all, ip))
";

/// Runs a Python program in a container on `node1`.
fn run_python(lab: &TestLab, container: &str, program: &str, args: &[&str]) {
    let command = [BINARY, "exec", container, "--", "python3", "-c", program];
    lab.run_args("node1", &[&command, args].concat());
}

/// A container that records the datagrams that it receives.
struct Listener<'a> {
    lab: &'a TestLab,
    file: String,
}

impl<'a> Listener<'a> {
    fn start(lab: &'a TestLab, directory: &Path, host: &'a str, name: &str, addr: &str) -> Self {
        let file = directory.join(name).display().to_string();
        let run = [
            BINARY, "run", "--name", name, "--net", addr, "--", "python3", "-c", LISTEN, &file,
        ];
        lab.run_args(host, &run);
        let listener = Self { lab, file };
        wait_for_text("ready", || listener.received());
        listener
    }

    fn received(&self) -> String {
        std::fs::read_to_string(&self.file).unwrap_or_default()
    }

    /// Sends datagrams from a container to this one until one arrives.
    fn wait_for_datagram(&self, container: &str, source: &str, target: &str, content: &str) {
        let send = || {
            run_python(self.lab, container, SPOOF, &[source, target, content]);
            self.received()
        };
        wait_for_text(content, send);
    }
}

#[arpanet_live::needs(root)]
#[test]
fn containers_cannot_forge_addresses() {
    let lab = TestLab::start(2);
    let directory = shared_directory();
    lab.create_cluster();
    for (name, addr) in [
        ("red", "10.1.0.11"),
        ("pink", "10.1.0.21"),
        ("blue", "10.2.0.11"),
    ] {
        lab.arpanet2(
            "node1",
            &format!("run --net {addr}/16 --name {name} -- sleep 600"),
        );
    }
    let listen = |host, name, addr| Listener::start(&lab, directory.path(), host, name, addr);
    let near = listen("node1", "near", "10.2.0.12/16");
    let far = listen("node2", "far", "10.2.0.13/16");
    let flat = listen("node2", "flat", "10.3.0.9/8");
    let own = listen("node2", "own", "10.1.0.12/16");

    // Allowed datagrams arrive, so that missing ones were rejected.
    near.wait_for_datagram("blue", "10.2.0.11", "10.2.0.12", "first");
    far.wait_for_datagram("blue", "10.2.0.11", "10.2.0.13", "first");

    // Red's own address, and those of other containers, the router, hosts, system subnets and nobody.
    for source in [
        "10.1.0.11",
        "10.2.0.11",
        "10.2.0.99",
        "10.1.0.21",
        "169.254.1.1",
        "10.255.0.1",
        "10.255.0.2",
        "10.254.0.1",
        "10.3.0.9",
        "192.168.8.120",
        "127.0.0.1",
    ] {
        for target in ["10.2.0.12", "10.2.0.13", "10.3.0.9"] {
            run_python(&lab, "red", SPOOF, &[source, target, "attack"]);
        }
    }
    // In its own network, red can only use its own address.
    run_python(&lab, "red", SPOOF, &["10.1.0.21", "10.1.0.12", "attack"]);
    own.wait_for_datagram("red", "10.1.0.11", "10.1.0.12", "honest");

    // Datagrams arrive in order, so the attacks would be received by now.
    near.wait_for_datagram("blue", "10.2.0.11", "10.2.0.12", "last");
    far.wait_for_datagram("blue", "10.2.0.11", "10.2.0.13", "last");
    for listener in [near, far, flat, own] {
        let received = listener.received();
        assert!(
            !received.contains("attack"),
            "{}: {received}",
            listener.file
        );
    }

    // Containers share no link, so forged ARP messages reach no other container.
    let find_link = "ip -o link | sed -n 's/^[0-9]*: \\(ap[^@:]*\\).*/\\1/p' | head -n 1";
    let link = lab.run_args("node1", &[BINARY, "exec", "red", "sh", "-c", find_link]);
    assert!(link.starts_with("ap"), "{link}");
    let args = [
        &link,
        "10.1.0.21",
        "10.1.0.12",
        "10.2.0.12",
        "169.254.1.1",
        "10.255.0.1",
    ];
    run_python(&lab, "red", SPOOF_ARP, &args);
    for (container, target) in [
        ("pink", "10.1.0.12"),
        ("blue", "10.2.0.12"),
        ("blue", "10.2.0.13"),
    ] {
        let ping = format!("exec {container} -- ping -c 3 -i 0.2 -W 2 {target}");
        let report = lab.arpanet2("node1", &ping);
        assert!(report.contains(" 0% packet loss"), "{container}: {report}");
    }
}

#[arpanet_live::needs(root)]
#[test]
fn containers_cannot_read_the_files_of_the_agent() {
    let lab = TestLab::start(1);
    lab.arpanet2("node1", "boot 0.1 Apples");
    lab.add_settings("node1", "# a secret");
    lab.arpanet2(
        "node1",
        "run --net 10.1.0.0/16 --service web --port 80 --name w1 -- python3 -m http.server 80",
    );
    lab.arpanet2("node1", "run --net 10.1.0.0/16 --name c1 -- sleep 1h");
    for directory in ["/var/lib/arpanet2", "/run/arpanet2", "/etc/arpanet2"] {
        let list = format!("find {directory} -mindepth 1");
        assert_ne!(lab.run("node1", &list), "", "{directory}");
        let visible = lab.try_arpanet2("node1", &format!("exec c1 -- {list}"));
        assert_eq!(visible.out, "", "{directory}");
    }
    // The containers of the README work nevertheless.
    let ping = || lab.try_arpanet2("node1", "exec c1 -- ping -c1 web.service.consul");
    wait_for_success(ping);
    let fetch = "import urllib.request as r; r.urlopen('http://web.service.consul/').read()";
    run_python(&lab, "c1", fetch, &[]);
}

/// Opens up to 200 connections to the join port for six seconds, and sends nothing or random data, also by UDP.
const FLOOD: &str = "
import os, socket, sys, time
target = (sys.argv[1], 51820)
end = time.time() + 6
open(sys.argv[2], 'w').close()
held = []
while time.time() < end:
    try:
        s = socket.create_connection(target, timeout=0.2)
        s.send(os.urandom(64) if len(held) % 2 else b'arpanet2')
        held.append(s)
    except OSError:
        time.sleep(0.01)
    if len(held) > 200:
        held.pop(0).close()
    u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    for _ in range(20):
        u.sendto(os.urandom(1200), target)
    u.close()
";

#[arpanet_live::needs(root)]
#[test]
fn a_flood_from_another_host_does_not_prevent_joins() {
    let lab = TestLab::start(3);
    lab.arpanet2("node1", "boot 0.1 Apples");
    let guess = format!("client 0.14 Pears 0.1 {SEED}");
    lab.expect_error("node3", &guess, 1, &["password"]);

    let directory = tempfile::tempdir().unwrap();
    let started = directory.path().join("started");
    let args = ["python3", "-c", FLOOD, SEED, started.to_str().unwrap()];
    thread::scope(|threads| {
        threads.spawn(|| lab.run_args("node3", &args));
        wait_for("the flood", || started.exists(), |exists| *exists);
        lab.arpanet2("node2", &format!("server 0.2 Apples 0.1 {SEED}"));
    });
    let nodes = lab.arpanet2("node1", "nodes");
    assert!(nodes.contains("0.2") && !nodes.contains("0.14"), "{nodes}");
    let nodes = || lab.arpanet2("node1", "nodes");
    wait_for("both nodes", nodes, |nodes| {
        nodes.matches("alive").count() == 2
    });
}
