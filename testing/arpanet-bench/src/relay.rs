//! Compares a relayed path between two containers with the direct one. The third host is the relay.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::arpanet2::Arpanet2;
use crate::comparison::{Row, format_table};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry};
use crate::report::{Machine, median};
use crate::system::{System, SystemKind};
use crate::traffic::{measure_round_trip, measure_tcp};

const DURATION: Duration = Duration::from_secs(1);
const SAMPLES_PER_ROUND: usize = 3;
const ROUND_TRIPS: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a cluster, measures both paths in turn, and returns the table.
pub(crate) fn measure(hosts: &Arc<LabHosts>, machine: &Machine, rounds: u16) -> Outcome<String> {
    let cluster = Arpanet2 {
        hosts: Arc::clone(hosts),
        kind: SystemKind::Arpanet2,
        backend: PathBuf::new(),
    };
    cluster.create_cluster()?;
    cluster.join(2)?;
    cluster.join(3)?;
    cluster.prepare()?;
    let (path, mut samples) = (cluster.traffic_path()?, <[[Vec<f64>; 2]; 2]>::default());
    for _ in 0..rounds {
        for (is_relayed, [throughputs, round_trips]) in [false, true].into_iter().zip(&mut samples)
        {
            match is_relayed {
                true => hosts
                    .runtime
                    .block_on(hosts.lab.cut("node1", Some("node2")))?,
                false => hosts.reconnect()?,
            }
            retry(TIMEOUT, || check_path(hosts, is_relayed))?;
            for _ in 0..SAMPLES_PER_ROUND {
                throughputs.push(measure_tcp(&path, 1, DURATION)?.gbit_per_second);
            }
            round_trips.push(measure_round_trip(&path, ROUND_TRIPS)?);
            check_path(hosts, is_relayed)?;
        }
    }
    let [direct, relayed] = samples;
    let titles = ["TCP throughput, Gbit/s", "Round trip, µs"]
        .into_iter()
        .enumerate();
    let rows = Vec::from_iter(titles.map(|(index, title)| {
        Row::new(title, &relayed[index]).compared_with("direct", median(&direct[index]))
    }));
    Ok(format!(
        "{}\nVersion: arpanet2 {}.\n",
        format_table("relayed", &rows, machine, rounds),
        cluster.version()?
    ))
}

fn check_path(hosts: &LabHosts, is_relayed: bool) -> Outcome<()> {
    for host in [1, 2] {
        if hosts.arpanet2(host, "nodes")?.contains("via node3") != is_relayed {
            return Err(Failure::new(format!("node{host} uses the other path")));
        }
    }
    Ok(())
}
