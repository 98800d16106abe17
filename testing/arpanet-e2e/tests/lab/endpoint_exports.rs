//! How often the copies of an image make an engine export it, and how long an export stays on the disk.
//!
//! `node1` and `node2` have the classic image store, and `node3` has the containerd store.

use std::thread;
use std::time::UNIX_EPOCH;

use serde_json::json;

use crate::test_lab::{DOCKER, TestLab};
use crate::waiting::{wait_for_eq, wait_for_success};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const ENDPOINT: &str = "--host unix:///run/arpanet2/docker.sock";

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn an_image_is_exported_at_most_once() {
    let lab = &TestLab::start_with_mixed_docker();
    lab.create_cluster();
    for host in HOSTS {
        let info = || lab.docker(host, &format!("{ENDPOINT} info"));
        wait_for_eq(3, || info().matches(", Docker ").count());
    }

    for source in HOSTS {
        build(lab, source, "direct");
        assert_eq!(run_on_all(lab, "direct"), [0, 0, 0], "from {source}");
    }

    // After the first copy, the entry node also has the image.
    build_unreadable(lab, "node2", "serial");
    let mut kept = String::new();
    let exports = count_exports(lab, || {
        run(lab, "serial", "node1");
        kept = open_exports(lab, "node2");
        run(lab, "serial", "node3");
    });
    assert_eq!((exports, kept.as_str()), ([0, 1, 0], "1"));
    wait_for_eq("0", || open_exports(lab, "node2"));

    build_unreadable(lab, "node1", "pushed");
    let exports = count_exports(lab, || {
        lab.arpanet2("node2", "push pushed node2");
        lab.arpanet2("node2", "push pushed");
    });
    assert_eq!(exports, [1, 0, 0]);

    build_unreadable(lab, "node2", "parallel");
    assert_eq!(run_on_all(lab, "parallel"), [0, 1, 0]);

    exports_only_from_an_unknown_directory(lab);
    keeps_no_export_on_a_small_disk(lab);
}

/// Builds an image on one engine that prints its name.
fn build(lab: &TestLab, host: &str, name: &str) {
    let steps = format!("FROM arpanet2-lab\\nRUN echo {name} | tee /{host} >/name\\nCMD cat /name");
    let build = format!("DOCKER_BUILDKIT=0 {DOCKER} build --network none -qt {name} -");
    lab.shell(host, &format!("printf '{steps}' | {build}"));
}

/// Builds an image in a classic store that only its engine can read.
fn build_unreadable(lab: &TestLab, host: &str, name: &str) {
    build(lab, host, name);
    lab.shell(host, &hide_top_layer(name));
}

/// Returns a script that hides the files of an image's last layer from the agent. The engine has their place in its memory.
pub(crate) fn hide_top_layer(image: &str) -> String {
    let files = format!("$({DOCKER} inspect -f {{{{.GraphDriver.Data.UpperDir}}}} {image})");
    let layers = "/var/lib/docker/image/overlay2/layerdb/sha256";
    format!("rm $(grep -l $(basename $(dirname {files})) {layers}/*/cache-id)")
}

/// Runs an image on all nodes at once, and returns their numbers of exports.
fn run_on_all(lab: &TestLab, image: &str) -> [usize; 3] {
    count_exports(lab, || {
        thread::scope(|threads| {
            for node in HOSTS {
                threads.spawn(move || run(lab, image, node));
            }
        });
    })
}

fn run(lab: &TestLab, image: &str, node: &str) {
    let line = format!("{ENDPOINT} run --rm --network none -l arpanet.node={node} {image}");
    assert_eq!(lab.docker("node1", &line), image);
}

/// Returns the number of events `save` on each engine during an action.
fn count_exports(lab: &TestLab, action: impl FnOnce()) -> [usize; 3] {
    let now = || format!("{:.9}", UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
    let since = now();
    action();
    let line = format!("events -f event=save --since {since} --until {}", now());
    HOSTS.map(|host| lab.docker(host, &line).lines().count())
}

/// Returns the number of files without a name that the agent has in its state directory.
fn open_exports(lab: &TestLab, host: &str) -> String {
    let files = "ls -l /proc/$(cat /run/arpanet2/agent.lock)/fd";
    let count = "grep -c '/var/lib/arpanet2/.*(deleted)'";
    lab.shell(host, &format!("{files} | {count} || true"))
}

/// Gives the engine a containerd that runs as a separate service, with another directory.
fn exports_only_from_an_unknown_directory(lab: &TestLab) {
    let settings = "version = 2\nroot = '/var/lib/docker/moved'\ndisabled_plugins = ['io.containerd.grpc.v1.cri']";
    let start =
        "setsid -f containerd -c /run/moved.toml -a /run/moved.sock </dev/null >/dev/null 2>&1";
    lab.docker("node3", "save -o /run/lab.tar arpanet2-lab");
    lab.shell(
        "node3",
        &format!("echo \"{settings}\" >/run/moved.toml; {start}"),
    );
    lab.configure_docker("node3", &json!({"containerd": "/run/moved.sock"}));
    lab.docker("node3", "load -i /run/lab.tar");
    wait_for_success(|| lab.try_arpanet2("node1", "push arpanet2-lab node3"));
    let copy = |image: &str| {
        build(lab, "node3", image);
        count_exports(lab, || run(lab, image, "node2"))
    };
    assert_eq!(copy("unknown"), [0, 0, 1]);
    lab.shell(
        "node3",
        "mkdir -p /etc/containerd; cp /run/moved.toml /etc/containerd/config.toml",
    );
    assert_eq!(copy("configured"), [0, 0, 0]);
}

fn keeps_no_export_on_a_small_disk(lab: &TestLab) {
    build_unreadable(lab, "node1", "small");
    lab.run(
        "node1",
        "mount -t tmpfs -o size=64m tmpfs /var/lib/arpanet2",
    );
    lab.arpanet2("node1", "push small node2");
    // An open file makes this fail.
    wait_for_success(|| lab.try_run("node1", "umount /var/lib/arpanet2"));
}
