//! Unmodified clients of Docker and DNS, from Debian's packages. Containers mount the programs of this machine, so no registry is needed.

mod compose;
pub(crate) mod docker_py;
mod host_resolver;
mod names;
mod service_lists;

use crate::test_lab::TestLab;

/// Options of `docker run` that make the programs of this machine available.
const PROGRAMS: &str = "-v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro";

/// Starts a cluster with the network `shop`.
fn shop_cluster(hosts: u8) -> TestLab {
    let lab = TestLab::start_with_docker(hosts);
    lab.create_cluster();
    lab.create_docker_network("node1", "shop", "10.1.0.0/16");
    lab
}

/// Starts a program of this machine in a container in `shop`. The container has `config` in the file `/config`.
fn run_program(lab: &TestLab, host: &str, name: &str, config: &str, command: &str) {
    lab.run_args(
        host,
        &[
            "sh",
            "-c",
            &format!("printf %s \"$0\" > /run/{name}.config"),
            config,
        ],
    );
    let options = format!("--name {name} --network shop {PROGRAMS} -v /run/{name}.config:/config");
    lab.docker(host, &format!("run -d {options} arpanet2-lab {command}"));
}

/// Fetches a URL from within a container. Returns the body, or the error.
fn fetch(lab: &TestLab, host: &str, container: &str, url: &str) -> String {
    let output = lab.try_docker(
        host,
        &format!("exec {container} /bin/timeout 5 /bin/wget -qO- {url}"),
    );
    output.out + &output.err
}
