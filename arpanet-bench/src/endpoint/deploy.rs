//! The duration and the failed requests of a deploy, with `compose up` and with Swarm's `service update`.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use super::load::Load;
use super::{Row, http, run_client};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry, time};
use crate::report::median;
use crate::swarm::{NETWORK, Swarm};
use crate::system::System;

const ENTER: &str = concat!("cd '", env!("CARGO_MANIFEST_DIR"), "/../fixtures/deploy'");
const IMAGE: &str = "deploy-web";
/// As in `compose.yaml`.
const REPLICAS: usize = 6;
const PUBLIC_PORT: u16 = 8080;
const SERVICE: &str = "web";
/// A request fails if its connection or its response takes longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The load continues after a deploy, because a system can stop the last old replica later.
const FINAL_LOAD: Duration = Duration::from_secs(2);

/// The result of one deploy.
struct Sample {
    command_milliseconds: f64,
    /// The time until each new replica has responded.
    serving_milliseconds: f64,
    requests: usize,
    failed: usize,
}

pub(super) fn measure(swarm: &Swarm, rounds: u16) -> Outcome<[Row; 4]> {
    let hosts = &swarm.hosts;
    run_client(hosts, &format!("{ENTER}; docker build -t {IMAGE} ."))?;
    hosts.arpanet2(1, &format!("push {IMAGE}"))?;
    // With an id, Swarm tries no registry.
    let image = hosts.docker(1, &format!("image inspect -f {{{{.Id}}}} {IMAGE}"))?;
    swarm.prepare()?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    // Only one service exists at a time, because health checks need processor time.
    for _ in 0..rounds {
        ours.push(deploy_with_compose(hosts)?);
        theirs.push(deploy_with_swarm(swarm, &image)?);
    }
    swarm.remove_containers()?;

    let duration = |title, field: fn(&Sample) -> f64| {
        let [ours, theirs] = [&ours, &theirs].map(|it| Vec::from_iter(it.iter().map(field)));
        Row::new(title, &ours).compared_with("`docker service update`", median(&theirs))
    };
    let total = |title, field: fn(&Sample) -> usize| {
        let [ours, theirs] = [&ours, &theirs].map(|it| it.iter().map(field).sum::<usize>() as f64);
        Row::new(title, &[ours]).compared_with("`docker service update`", theirs)
    };
    Ok([
        duration("Deploy of six replicas, ms", |it| it.command_milliseconds),
        duration("Deploy: until all new replicas serve, ms", |it| {
            it.serving_milliseconds
        }),
        total("Deploy: failed requests in all rounds", |it| it.failed),
        total("Deploy: requests in all rounds", |it| it.requests),
    ])
}

fn deploy_with_compose(hosts: &LabHosts) -> Outcome<Sample> {
    let compose = |version: &str, command: &str| {
        let script = format!("{ENTER}; VERSION={version} docker compose {command}");
        run_client(hosts, &script)
    };
    let client = hosts.namespace(1)?;
    let request = || client.run(|| get((LabHosts::ip(1), PUBLIC_PORT).into()))?;
    compose("old", "up -d --wait")?;
    let sample = measure_deploy(request, || compose("new", "up -d"))?;
    compose("new", "down")?;
    Ok(sample)
}

/// The client is a container that resolves the service for each request, because Swarm's routing mesh needs IPVS in the kernel.
fn deploy_with_swarm(swarm: &Swarm, image: &str) -> Outcome<Sample> {
    let service = |line: &str| swarm.hosts.docker(1, &format!("service {line}"));
    let query = swarm.dns_query(1, SERVICE)?;
    let request = || query.client.run(|| get((query.resolve()?, 80).into()))?;
    service(&format!(
        "create -q --name {SERVICE} --replicas {REPLICAS} --network {NETWORK} --endpoint-mode dnsrr \
         --env VERSION=old --no-resolve-image {image}"
    ))?;
    let update = format!("update -q --update-order start-first --env-add VERSION=new {SERVICE}");
    let sample = measure_deploy(request, || service(&update))?;
    service(&format!("rm {SERVICE}"))?;
    let tasks = "docker ps -aq --filter label=com.docker.swarm.task";
    let wait = format!("while [ -n \"$({tasks})\" ]; do sleep 0.2; done");
    swarm.hosts.shell_on_all(&wait)?;
    Ok(sample)
}

/// Waits until the old version serves, and deploys the new one under load.
fn measure_deploy(
    request: impl Fn() -> Outcome<String> + Sync,
    deploy: impl FnOnce() -> Outcome<String>,
) -> Outcome<Sample> {
    let (before, load) = (Load::default(), Load::default());
    before.during(&request, || wait_for_replicas(&before, "old"))?;
    let started = Instant::now();
    let (command_milliseconds, serving) = load.during(&request, || {
        let result = (time(deploy)?, wait_for_replicas(&load, "new")?);
        thread::sleep(FINAL_LOAD);
        Outcome::Ok(result)
    })?;
    let results = load.results();
    Ok(Sample {
        command_milliseconds,
        serving_milliseconds: (serving - started).as_secs_f64() * 1e3,
        requests: results.len(),
        failed: results.iter().filter(|it| it.1.is_err()).count(),
    })
}

/// Returns when the last replica of a version has sent its first response.
fn wait_for_replicas(load: &Load, version: &str) -> Outcome<Instant> {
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
