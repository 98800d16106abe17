//! Runs the benchmark with one round. Tests with hosts need root, and `arpanet2` in the directory of `arpanet-bench`.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use arpanet_test_support::weave_router;
use tempfile::TempDir;

const BINARY: &str = env!("CARGO_BIN_EXE_arpanet-bench");
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const GENERATED_FILES: [&str; 2] = ["performance.md", "images/benchmark.svg"];

/// Copies the documentation to a temporary directory.
fn copy_docs() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("images")).unwrap();
    for file in ["benchmark.json", GENERATED_FILES[0]] {
        let source = Path::new(REPOSITORY).join("docs").join(file);
        fs::copy(source, directory.path().join(file)).unwrap();
    }
    directory
}

/// Measures in one round, and returns the output and the results.
fn measure(
    metrics: &str,
    systems: &str,
    consul: &Path,
    weaver: &Path,
) -> (Output, serde_json::Value) {
    let docs = copy_docs();
    let output = Command::new(BINARY)
        .args(["--rounds", "1", "--metrics", metrics, "--systems", systems])
        .arg("--docs")
        .arg(docs.path())
        .env("ARPANET_CONSUL", consul)
        .env("ARPANET_WEAVER", weaver)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let json = fs::read(docs.path().join("benchmark.json")).unwrap();
    (output, serde_json::from_slice(&json).unwrap())
}

/// Returns the metric and the system of each result, which must have a median.
fn measured(report: &serde_json::Value) -> Vec<String> {
    let results = report["results"].as_array().unwrap().iter();
    let name = |result: &serde_json::Value| {
        assert!(result["median"].as_f64() > Some(0.0), "{result}");
        let text = |field: &str| result[field].as_str().unwrap().to_owned();
        format!("{} {}", text("metric"), text("system"))
    };
    results.map(name).collect()
}

#[arpanet_live::needs(root)]
#[test]
fn measures_installed_systems_and_skips_others() {
    let metrics = "token-join,registration,tcp-throughput,no-offload-tcp-throughput,packet-rate,cpu-time,memory,private-memory";
    let systems = "arpanet2,consul,weave,veth";
    let missing = Path::new("/nonexistent");
    let (output, report) = measure(metrics, systems, missing, missing);
    let expected = [
        "token-join arpanet2",
        "registration arpanet2",
        "tcp-throughput arpanet2",
        "tcp-throughput veth",
        "no-offload-tcp-throughput arpanet2",
        "no-offload-tcp-throughput veth",
        "packet-rate arpanet2",
        "packet-rate veth",
        "cpu-time arpanet2",
        "cpu-time veth",
        "memory arpanet2",
        "private-memory arpanet2",
    ];
    assert_eq!(measured(&report), expected, "{report}");
    let messages = String::from_utf8_lossy(&output.stderr);
    for system in ["Consul", "arpanet2 with Weave"] {
        assert!(
            messages.contains(&format!("skipping {system}: ")),
            "{messages}"
        );
    }
}

#[arpanet_live::needs(docker, consul)]
#[test]
fn measures_services_of_docker_swarm_and_consul() {
    let consul = std::env::var_os("ARPANET_CONSUL").unwrap_or_else(|| "/usr/bin/consul".into());
    let metrics = "container-start,host-failure,host-recovery,dns-throughput,round-trip,memory";
    let systems = "arpanet2,tunnel,swarm,consul,wireguard-go,vxlan";
    let (_, mut report) = measure(metrics, systems, Path::new(&consul), Path::new(""));
    // Swarm sometimes does not return a host's services to DNS within the benchmark's limit of 60 s. That is a result, and no defect of ours.
    let results = report["results"].as_array_mut().unwrap();
    results.retain(|result| result["metric"] != "host-recovery" || result["system"] != "swarm");
    let measured = measured(&report);
    for expected in [
        "container-start arpanet2",
        "container-start swarm",
        "host-recovery arpanet2",
        "host-failure swarm",
        "host-recovery consul",
        "dns-throughput swarm",
        "dns-throughput consul",
        "round-trip tunnel",
        "round-trip swarm",
        "round-trip vxlan",
        "memory consul",
    ] {
        assert!(
            measured.iter().any(|name| name == expected),
            "{expected}: {report}"
        );
    }
}

#[arpanet_live::needs(root)]
#[test]
fn measures_weave_on_separate_hosts() {
    let directory = tempfile::tempdir().unwrap();
    let weaver = weave_router::install(directory.path());
    let (_, report) = measure(
        "cluster-creation,round-trip",
        "weave,veth,weave-router",
        Path::new(""),
        &weaver,
    );
    let expected = [
        "cluster-creation weave",
        "cluster-creation weave-router",
        "round-trip veth",
        "round-trip weave",
    ];
    assert_eq!(measured(&report), expected, "{report}");
    // The simulated router logs the requests of arpanet2.
    assert!(directory.path().join("requests").exists(), "{report}");
}

#[test]
fn table_and_chart_match_the_stored_results() {
    let docs = copy_docs();
    let mut command = Command::new(BINARY);
    let output = command
        .arg("--redraw")
        .arg("--docs")
        .arg(docs.path())
        .output();
    assert!(output.unwrap().status.success());
    for file in GENERATED_FILES {
        let generated = fs::read_to_string(docs.path().join(file)).unwrap();
        let committed = Path::new(REPOSITORY).join("docs").join(file);
        let committed = fs::read_to_string(committed).unwrap();
        assert!(
            generated == committed,
            "run `just bench-redraw`: docs/{file} is outdated"
        );
    }
}

#[arpanet_live::needs(root)]
#[test]
fn requires_root() {
    // Other users can execute the copy.
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("arpanet-bench");
    fs::copy(BINARY, &program).unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let user = ["--reuid=65534", "--regid=65534", "--clear-groups"];
    let mut command = Command::new("setpriv");
    let output = command.args(user).arg(&program).current_dir("/").output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let error = "error: the benchmark needs root to create its hosts\nhint: use sudo\n";
    assert_eq!(String::from_utf8_lossy(&output.stderr), error);
}
