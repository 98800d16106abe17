//! Unmodified clients use the cluster endpoint of three engines: Compose, buildx, Traefik, Testcontainers and docker-py.

/// Runs a test with Compose 2 and with Compose 5.
macro_rules! test_each_compose {
    ($test:ident) => {
        mod $test {
            use crate::endpoint_clients::project::Compose;
            use crate::endpoint_clients::shop::Shop;

            #[arpanet_live::needs(docker, current-docker, clients)]
            #[test]
            fn with_compose_2() {
                super::$test(&Shop::new(Compose::V2));
            }

            #[arpanet_live::needs(docker, current-docker, clients, conda)]
            #[test]
            fn with_compose_5() {
                super::$test(&Shop::new(Compose::V5));
            }
        }
    };
}

mod access;
mod application;
pub(crate) mod backups;
mod data;
mod deploys;
mod docker_py;
mod failures;
mod files;
mod global;
mod groups;
pub(crate) mod https;
mod jobs;
mod label_changes;
mod load;
mod local_projects;
mod logs;
mod manual;
mod ports;
mod postgres;
pub(crate) mod project;
mod proxies;
mod prunes;
mod relays;
mod released_recovery;
mod releases;
mod relocation;
mod rollbacks;
mod shared_networks;
mod shop;
mod structures;
mod testcontainers;
mod traefik;
mod upgrade;
mod upgraded_histories;
mod volumes;

use crate::test_lab::TestLab;
use crate::waiting::wait_for;

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const ENDPOINT: &str = "unix:///run/arpanet2/docker.sock";

/// Starts a cluster of three hosts with the current Docker engine.
fn start_cluster() -> TestLab {
    let lab = TestLab::start_with_current_docker(3);
    lab.create_cluster();
    wait_for_all_engines(&lab);
    lab
}

/// Waits until the endpoint of each host reaches all engines.
#[track_caller]
fn wait_for_all_engines(lab: &TestLab) {
    let processors = |host, options| {
        lab.try_docker(host, &format!("{options} info -f {{{{.NCPU}}}}"))
            .out
    };
    let total = processors("node1", String::new()).parse::<usize>().unwrap() * HOSTS.len();
    for host in HOSTS {
        wait_for(
            &format!("the processors of all engines on {host}"),
            || processors(host, format!("-H {ENDPOINT}")),
            |count| *count == total.to_string(),
        );
    }
}
