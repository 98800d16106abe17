//! A moved container is the same container: its inspection and its images stay.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::Cluster;
use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

const REFERENCE: &str = include_str!("../../../../../docs/reference/moves.md");
const ENDPOINT: &str = "/run/arpanet2/docker.sock";
const ENGINE: &str = "/run/docker.sock";

/// Returns requests whose containers run in the lab. The image has an entrypoint, a variable and a label.
fn running_requests() -> [Value; 2] {
    let host = json!({
        "NetworkMode": "shop", "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3},
        "OomScoreAdj": 100, "Ulimits": [{"Name": "nofile", "Soft": 500, "Hard": 600}], "ShmSize": 1 << 20,
        "Tmpfs": {"/scratch": "size=1m"}, "VolumeDriver": "local", "ReadonlyRootfs": true,
        "MaskedPaths": ["/proc/kcore"], "ReadonlyPaths": ["/proc/sys"], "CapAdd": ["NET_ADMIN"], "CapDrop": ["MKNOD"],
        "SecurityOpt": ["no-new-privileges"], "GroupAdd": ["7"], "UsernsMode": "host", "Sysctls": {"net.ipv4.ip_default_ttl": "63"},
        "Dns": ["127.0.0.53"], "DnsOptions": ["ndots:2"], "DnsSearch": ["example.test"], "ExtraHosts": ["other:127.0.0.2"],
        "Init": true, "LogConfig": {"Type": "local", "Config": {"max-size": "1m"}}, "Annotations": {"a": "1"},
        "ConsoleSize": [24, 80], "ContainerIDFile": "/tmp/id", "Isolation": "default",
    });
    let many = json!({
        "Hostname": "own", "Domainname": "example.test", "User": "65534", "Env": ["A=1", "FROM_IMAGE"], "WorkingDir": "/tmp",
        "Entrypoint": [""], "Cmd": ["sleep", "600"], "Shell": ["/bin/sh", "-ec"], "OnBuild": ["RUN true"], "ArgsEscaped": true,
        "AttachStdin": true, "AttachStdout": true, "AttachStderr": true, "Tty": true, "OpenStdin": true, "StdinOnce": true,
        "Labels": {"a": "1", "inherited": ""}, "StopSignal": "SIGKILL", "StopTimeout": 1, "ExposedPorts": {"80/tcp": {}},
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 60_000_000_000_u64, "Retries": 2},
        "HostConfig": host,
        "NetworkingConfig": {"EndpointsConfig": {"shop": {"Aliases": ["first"]}, "back": {"Aliases": ["second"], "GwPriority": 1}}},
    });
    let own_entrypoint = json!({"Entrypoint": ["sleep", "600"], "StopTimeout": 0, "NetworkDisabled": true, "HostConfig": {}});
    [many, own_entrypoint]
}

/// Returns requests that only some kernels can run, so their containers stay stopped. Some engines even refuse to create them.
fn stopped_requests() -> Vec<Value> {
    let in_host = [
        json!({
            "Privileged": true, "CgroupParent": "/own", "CgroupnsMode": "private", "DeviceCgroupRules": ["c 1:3 r"], "PidsLimit": 50,
            "Memory": 64 << 20, "MemoryReservation": 32 << 20, "MemorySwap": 128 << 20, "MemorySwappiness": 10, "OomKillDisable": true,
            "KernelMemory": 8 << 20, "KernelMemoryTCP": 8 << 20, "CpuShares": 512, "CpuPeriod": 50_000, "CpuQuota": 20_000, "BlkioWeight": 300,
        }),
        json!({"NanoCpus": 500_000_000}),
        json!({"CpusetCpus": "0", "CpusetMems": "0"}),
        json!({"CpuRealtimePeriod": 1_000_000, "CpuRealtimeRuntime": 1_000}),
        json!({"StorageOpt": {"size": "1G"}}),
    ];
    let requests = in_host.map(|host| json!({"HostConfig": host})).into_iter();
    let address = json!({"MacAddress": "02:00:00:00:00:01", "HostConfig": {"NetworkMode": "shop"}});
    requests.chain([address]).collect()
}

#[test]
fn the_requests_of_the_comparison_set_each_portable_field() {
    let requests = [running_requests().to_vec(), stopped_requests()].concat();
    let objects = requests
        .iter()
        .flat_map(|request| [request, &request["HostConfig"]]);
    let used = BTreeSet::from_iter(objects.flat_map(|object| object.as_object().unwrap().keys()));
    let rows = REFERENCE
        .lines()
        .filter(|line| line.starts_with("| portable |"));
    let portable = Vec::from_iter(rows.flat_map(|row| row.split('`').skip(1).step_by(2)));
    assert!(portable.len() > 60, "{portable:?}");
    for field in portable {
        assert!(used.contains(&field.to_owned()), "{field}");
    }
}

/// Describes each value that differs, with its path.
fn add_differences(path: &str, before: &Value, after: &Value, all: &mut BTreeSet<String>) {
    if let (Some(old), Some(new)) = (before.as_object(), after.as_object()) {
        for field in old.keys().chain(new.keys()) {
            add_differences(
                &format!("{path}.{field}"),
                &before[field],
                &after[field],
                all,
            );
        }
    } else if before != after {
        all.insert(format!("{path}: {before} has become {after}"));
    }
}

impl Cluster {
    /// Creates a container through a socket of the first host. Returns the message of a refusal.
    fn create(&self, socket: &str, name: &str, request: &Value) -> Option<String> {
        let mut request = request.clone();
        request["Image"] = "with-entrypoint".into();
        let (url, body) = (
            format!("http://docker/containers/create?name={name}"),
            request.to_string(),
        );
        let response = self.0.run_args(
            "node1",
            &[
                "curl",
                "-sS",
                "--unix-socket",
                socket,
                "--json",
                &body,
                &url,
            ],
        );
        let response: Value = serde_json::from_str(&response).unwrap();
        response["message"].as_str().map(str::to_owned)
    }

    /// Returns the node of a container, and all of its inspection that does not describe one run or one placement.
    fn inspect(&self, name: &str) -> (Value, Value) {
        let mut all: Value =
            serde_json::from_str(&self.sh("node2", &format!("docker inspect {name}"))).unwrap();
        let inspected = &mut all[0];
        let labels = inspected["Config"]["Labels"].as_object_mut().unwrap();
        labels.retain(|label, _| !label.starts_with("arpanet.placement"));
        let networks = inspected["NetworkSettings"]["Networks"]
            .as_object()
            .unwrap();
        let requested = |endpoint: &Value| {
            // Engines write an empty list of aliases in two ways.
            let aliases = endpoint["Aliases"].as_array().cloned().unwrap_or_default();
            json!([
                aliases,
                endpoint["Links"],
                endpoint["DriverOpts"],
                endpoint["GwPriority"]
            ])
        };
        let networks = Value::from_iter(
            networks
                .iter()
                .map(|(name, endpoint)| (name, requested(endpoint))),
        );
        let fields = [
            "Name",
            "Path",
            "Args",
            "Image",
            "Config",
            "HostConfig",
            "Mounts",
        ];
        let mut settings = Value::from_iter(fields.map(|field| (field, inspected[field].clone())));
        (settings["Networks"], settings["Running"]) =
            (networks, inspected["State"]["Running"].clone());
        (inspected["Node"]["Name"].clone(), settings)
    }
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn moved_containers_have_the_inspections_of_their_predecessors() {
    let cluster = Cluster::with(TestLab::start_with_classic_image_store(3));
    cluster.sh(
        "node1",
        "docker network create shop; docker network create back
        docker create --name base -l arpanet.node=node1 arpanet2-lab true
        docker commit -c 'ENTRYPOINT [\"false\"]' -c 'ENV FROM_IMAGE=1' -c 'LABEL inherited=1 arpanet.node=' base with-entrypoint; docker rm base",
    );
    let mut differences = BTreeSet::new();
    let running = running_requests().map(|request| (request, true));
    let stopped = stopped_requests()
        .into_iter()
        .map(|request| (request, false));
    for (number, (request, runs)) in running.into_iter().chain(stopped).enumerate() {
        let name = format!("container-{number}");
        if let Some(refusal) = cluster.create(ENDPOINT, &name, &request) {
            assert!(number > 2, "{refusal}");
            assert!(
                cluster.create(ENGINE, &name, &request).is_some(),
                "{refusal}"
            );
            continue;
        } else if runs {
            cluster.sh(
                "node1",
                &format!("docker start {name}; docker update --restart always {name}"),
            );
        }
        let (mut node, expected) = cluster.inspect(&name);
        // The second move starts from the request that the first one has stored.
        for _ in 0..2 {
            cluster.0.arpanet2("node3", &format!("move {name}"));
            let (new_node, settings) = cluster.inspect(&name);
            assert_ne!(std::mem::replace(&mut node, new_node), node);
            add_differences(&name, &expected, &settings, &mut differences);
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn a_container_keeps_its_images_after_a_rebuild_in_the_containerd_store() {
    let cluster = Cluster::with(TestLab::start_with_current_docker(3));
    let build = |version: u8| {
        for image in ["web", "assets"] {
            let file = format!("printf 'FROM arpanet2-lab\\nRUN echo {image} {version} >/version'");
            cluster.sh("node1", &format!("{file} | docker build -q -t {image} -"));
        }
    };
    let read = || {
        cluster
            .try_sh("node2", "docker exec web cat /version /assets/version")
            .out
    };
    build(1);
    cluster.sh(
        "node1",
        "docker run -d --name web --stop-timeout 0 -l arpanet.node=!node3 --mount type=image,src=assets,dst=/assets web sleep 600",
    );
    let (first_node, _) = cluster.inspect("web");
    build(2);
    for _ in 0..2 {
        cluster.0.arpanet2("node3", "move web");
        wait_for_eq("web 1\nassets 1", read);
    }
    assert_eq!(cluster.inspect("web").0, first_node);
}
