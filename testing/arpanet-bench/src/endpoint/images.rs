//! The time, the traffic and the memory that the copy of a large image needs.

use std::fs;

use super::{Row, engine_process, run_client, with_memory_growth};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, time};
use crate::report::median;

const BASE_MEGABYTES: u16 = 495;
const LAST_LAYER_MEGABYTES: u16 = 5;
/// The source and the targets of the copies.
const HOSTS: [u8; 3] = [1, 2, 3];

struct CopyCosts {
    megabytes: f64,
    memory_growth: f64,
    milliseconds: f64,
    save_milliseconds: f64,
}

/// `store` names the image store of the engines.
pub(super) fn measure(hosts: &LabHosts, store: &str, rounds: u16) -> Outcome<Vec<Row>> {
    let first = build_and_copy(hosts, 0)?;
    let changes = (1..=rounds).map(|version| build_and_copy(hosts, version));
    let changes: Vec<CopyCosts> = changes.collect::<Outcome<_>>()?;
    let samples = |field: fn(&CopyCosts) -> f64| changes.iter().map(field).collect::<Vec<_>>();
    let total = BASE_MEGABYTES + LAST_LAYER_MEGABYTES;
    let growth = samples(|costs| costs.memory_growth)
        .into_iter()
        .fold(0.0, f64::max);
    let row = |title: &str, samples: &[f64]| Row::new(format!("{store}: {title}"), samples);
    let first_title = format!("first copy of an image of {total} MB to two nodes, ms");
    let save = median(&samples(|costs| costs.save_milliseconds));
    Ok(vec![
        row(&first_title, &[first.milliseconds]),
        row(
            "first copy, growth of an agent's memory, MB",
            &[first.memory_growth],
        ),
        row(
            "copy after a change of the last layer, ms",
            &samples(|costs| costs.milliseconds),
        )
        .compared_with("`docker save`", save),
        row(
            "copy after a change, traffic of a target, MB",
            &samples(|costs| costs.megabytes),
        )
        .compared_with("the layer", LAST_LAYER_MEGABYTES.into()),
        row(
            "copy after a change, growth of an agent's memory, MB",
            &[growth],
        ),
    ])
}

/// Builds the image with a new last layer, and copies it. Its random data cannot be compressed.
fn build_and_copy(hosts: &LabHosts, version: u16) -> Outcome<CopyCosts> {
    // Each version has its own tag, so that the engine deletes no image in the background.
    let image = format!("large:{version}");
    let dockerfile = format!(
        "FROM arpanet2-lab\n\
         RUN head -c {BASE_MEGABYTES}000000 /dev/urandom > /base\n\
         RUN head -c {LAST_LAYER_MEGABYTES}000000 /dev/urandom > /version-{version}"
    );
    run_client(
        hosts,
        &format!("echo '{dockerfile}' | docker build -q --network none -t {image} -"),
    )?;
    let traffic_before = traffic(hosts)?;
    let push = || hosts.arpanet2(1, &format!("push {image} node2 node3"));
    let (milliseconds, memory_growth) = with_memory_growth(hosts, || time(push))?;
    let megabytes = traffic(hosts)? - traffic_before;
    let check = format!("run --rm --network none {image} test -s /version-{version}");
    for host in HOSTS {
        hosts.docker(host, &check)?;
    }
    Ok(CopyCosts {
        megabytes,
        memory_growth,
        milliseconds,
        save_milliseconds: time(|| hosts.shell(1, &format!("docker save {image} >/dev/null")))?,
    })
}

/// Returns the MB that the first target has received and sent on the underlay.
fn traffic(hosts: &LabHosts) -> Outcome<f64> {
    let links = fs::read_to_string(engine_process(hosts, 2)?.join("net/dev"))?;
    let line = links
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("eth0:"));
    let counters: Vec<&str> = line.unwrap_or_default().split_whitespace().collect();
    match counters[..] {
        [received, _, _, _, _, _, _, _, sent, ..] => {
            Ok((received.parse::<f64>()? + sent.parse::<f64>()?) / 1e6)
        }
        _ => Err(Failure::new("node2 has no counters for eth0")),
    }
}
