//! Six replicas of `fixtures/deploy`, with Compose on the endpoint, with the service API, or as a service of Swarm.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use super::load::Load;
use super::{engine_process, http, run_client};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry};
use crate::swarm::{NETWORK, Swarm};
use crate::system::System;

const ENTER: &str = concat!(
    "cd '",
    env!("CARGO_MANIFEST_DIR"),
    "/../../fixtures/deploy'"
);
const IMAGE: &str = "deploy-web";
/// As in `compose.yaml`.
pub(super) const REPLICAS: usize = 6;
const PUBLIC_PORT: u16 = 8080;
pub(super) const SERVICE: &str = "web";
/// A request fails if its connection or its response takes longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends a request to any replica, and returns its version and its host name.
pub(super) type Client<'a> = &'a (dyn Fn() -> Outcome<String> + Sync);

/// Gives all hosts the image, and returns its id. With an id, Swarm tries no registry.
pub(super) fn provide_image(hosts: &LabHosts) -> Outcome<String> {
    run_client(hosts, &format!("{ENTER}; docker build -t {IMAGE} ."))?;
    hosts.arpanet2(1, &format!("push {IMAGE}"))?;
    hosts.docker(1, &format!("image inspect -f {{{{.Id}}}} {IMAGE}"))
}

pub(super) fn compose(hosts: &LabHosts, version: &str, command: &str) -> Outcome<String> {
    run_client(
        hosts,
        &format!("{ENTER}; VERSION={version} docker compose {command}"),
    )
}

/// Runs a measurement while Compose runs the version `old`.
pub(super) fn with_compose<T>(
    hosts: &LabHosts,
    measure: impl FnOnce(Client<'_>) -> Outcome<T>,
) -> Outcome<T> {
    compose(hosts, "old", "up -d --wait")?;
    let result = through_ingress(hosts, measure)?;
    compose(hosts, "old", "down").map(|_| result)
}

/// Applies a version of the same service with the service API.
pub(super) fn apply(hosts: &LabHosts, version: &str) -> Outcome<String> {
    let container = json!({"image": IMAGE, "env": {"VERSION": version}, "ingress": [format!("{PUBLIC_PORT}:80")]});
    let spec = json!({"name": "deploy/web", "container": container, "replicas": REPLICAS});
    let lines = call_agent(
        hosts,
        "POST /v1/deployments",
        &json!({"spec": spec}).to_string(),
    )?;
    match lines.lines().next_back() {
        Some(last) if last.starts_with(r#"{"result""#) => Ok(lines),
        _ => Err(Failure::new(lines)),
    }
}

fn call_agent(hosts: &LabHosts, request: &str, body: &str) -> Outcome<String> {
    let socket = engine_process(hosts, 1)?.join("root/run/arpanet2/agent.sock");
    http::call(&socket, request, body)
}

/// Same as [`with_compose`], with the service API.
pub(super) fn with_apply<T>(
    hosts: &LabHosts,
    measure: impl FnOnce(Client<'_>) -> Outcome<T>,
) -> Outcome<T> {
    apply(hosts, "old")?;
    let result = through_ingress(hosts, measure)?;
    remove(hosts).map(|_| result)
}

/// Removes the service of [`apply`].
pub(super) fn remove(hosts: &LabHosts) -> Outcome<String> {
    call_agent(hosts, "DELETE /v1/deployments/deploy/web", "")
}

fn through_ingress<T>(
    hosts: &LabHosts,
    measure: impl FnOnce(Client<'_>) -> Outcome<T>,
) -> Outcome<T> {
    let client = hosts.namespace(1)?;
    when_serving(
        &|| client.run(|| get((LabHosts::ip(1), PUBLIC_PORT).into()))?,
        measure,
    )
}

/// The same with Swarm. The client is a container that resolves the service for each request, because the routing mesh needs IPVS.
pub(super) fn with_swarm<T>(
    swarm: &Swarm,
    image: &str,
    measure: impl FnOnce(Client<'_>) -> Outcome<T>,
) -> Outcome<T> {
    let service = |line: &str| swarm.hosts.docker(1, &format!("service {line}"));
    let query = swarm.dns_query(1, SERVICE)?;
    service(&format!(
        "create -q --name {SERVICE} --replicas {REPLICAS} --network {NETWORK} --endpoint-mode dnsrr \
         --env VERSION=old --no-resolve-image {image}"
    ))?;
    let result = when_serving(
        &|| query.client.run(|| get((query.resolve()?, 80).into()))?,
        measure,
    )?;
    service(&format!("rm {SERVICE}"))?;
    let tasks = "docker ps -aq --filter label=com.docker.swarm.task";
    let wait = format!("while [ -n \"$({tasks})\" ]; do sleep 0.2; done");
    swarm.hosts.shell_on_all(&wait).map(|()| result)
}

fn when_serving<T>(
    client: Client<'_>,
    measure: impl FnOnce(Client<'_>) -> Outcome<T>,
) -> Outcome<T> {
    let load = Load::default();
    load.during(client, || wait_for_replicas(&load, "old"))?;
    measure(client)
}

/// Returns when the last replica of a version has sent its first response.
pub(super) fn wait_for_replicas(load: &Load, version: &str) -> Outcome<Instant> {
    retry(START_TIMEOUT, || {
        let mut pages = BTreeSet::new();
        for (ended, result) in load.results() {
            pages.extend(result.ok().filter(|page| page.starts_with(version)));
            if pages.len() == REPLICAS {
                return Ok(ended);
            }
        }
        thread::sleep(POLL_INTERVAL);
        let message = format!("only {} {version} replicas respond", pages.len());
        Err(Failure::new(message))
    })
}

/// Returns the version and the host name of the replica that responds.
fn get(server: SocketAddr) -> Outcome<String> {
    let stream = TcpStream::connect_timeout(&server, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let page = http::send(stream, "GET /", "")?;
    let is_complete = page.ends_with('\n');
    let error = || Failure::new("the response is truncated");
    is_complete.then_some(page).ok_or_else(error)
}
