//! Runs the measurements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use arpanet_test_support::dns_load::DnsLoad;
use indicatif::ProgressBar;

use crate::dns_query::{DnsQuery, has_address, time_until};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts, time};
use crate::metric::Metric;
use crate::report::Measurement;
use crate::system::{System, SystemKind};
use crate::traffic;

/// Metrics that are measured together, in this order.
const STEPS: &[&[Metric]] = &[
    &[Metric::Registration],
    &[
        Metric::ContainerStart,
        Metric::DockerRun,
        Metric::RunningToDns,
    ],
    &[Metric::HostFailure, Metric::HostRecovery],
    &[Metric::Memory, Metric::PrivateMemory],
    &[Metric::DnsThroughput],
    &[Metric::TcpThroughput, Metric::CpuTime],
    &[Metric::ParallelTcpThroughput],
    &[Metric::NoOffloadTcpThroughput],
    &[Metric::RoundTrip],
    &[Metric::PacketRate],
    &[Metric::Attach],
];
const DNS_LOAD: DnsLoad = DnsLoad {
    clients: 2,
    concurrent_queries: 32,
    timeout: Duration::from_millis(500),
};
/// Duration of each measurement of a rate.
const DURATION: Duration = Duration::from_secs(1);
/// Number of datagrams in a measurement of the round-trip time.
const ROUND_TRIPS: usize = 500;
/// Some systems need several seconds to detect a host failure.
const MAX_HOST_FAILURES: u16 = 3;

/// The systems, and what is measured.
pub(crate) struct Benchmark {
    /// The hosts of all labs.
    pub(crate) hosts: Vec<Arc<LabHosts>>,
    pub(crate) systems: Vec<Box<dyn System>>,
    pub(crate) metrics: Vec<Metric>,
    pub(crate) rounds: u16,
    pub(crate) progress: ProgressBar,
}

type Results = BTreeMap<(Metric, SystemKind), Measurement>;

impl Benchmark {
    /// Returns the versions of the systems, and all results.
    ///
    /// Each round measures all systems, in a different order. Other load on the machine thus affects all systems equally.
    pub(crate) fn run(self) -> (BTreeMap<SystemKind, String>, Vec<Measurement>) {
        let mut results = Results::new();
        let systems = self.start_systems(&mut results);
        for metrics in STEPS {
            if !metrics.iter().any(|metric| self.metrics.contains(metric)) {
                continue;
            }
            if metrics.contains(&Metric::HostFailure) {
                self.measure_host_failure(systems.clone(), &mut results);
            } else {
                self.measure_step(metrics, systems.clone(), &mut results);
            }
        }
        let version = |system: &&dyn System| Some((system.kind(), system.version().ok()?));
        let versions = systems.iter().filter_map(version).collect();
        (versions, results.into_values().collect())
    }

    /// Creates the clusters in each round, and keeps the last ones. Returns the systems that are ready for measurements.
    ///
    /// The first round is not recorded, so that all samples are from hosts that have had a cluster.
    fn start_systems(&self, results: &mut Results) -> Vec<&dyn System> {
        let metrics = [Metric::ClusterCreation, Metric::ServerJoin, Metric::Join];
        let is_measured = metrics.iter().any(|metric| self.metrics.contains(metric));
        let rounds = if is_measured { self.rounds } else { 0 };
        let mut systems: Vec<_> = self.systems.iter().map(Box::as_ref).collect();
        for round in 0..=rounds {
            let middle = systems.len().min(1);
            systems.rotate_left(middle);
            systems.retain(|system| {
                self.show_progress(metrics[0], *system, round);
                match create_cluster(*system, round > 0) {
                    Err(Failure::Unsupported) => true,
                    Err(error) => self.record(&self.metrics, *system, Err(error), results),
                    Ok(_) if round == 0 => true,
                    times => self.record(&metrics, *system, times, results),
                }
            });
        }
        if self.metrics.contains(&Metric::TokenJoin) {
            self.measure_step(&[Metric::TokenJoin], systems.clone(), results);
        }
        systems.retain(|system| match system.prepare() {
            Ok(()) => true,
            Err(error) => self.record(&self.metrics, *system, Err(error), results),
        });
        systems
    }

    /// Measures metrics of all systems. A system that fails is not measured again.
    fn measure_step(
        &self,
        metrics: &[Metric],
        mut systems: Vec<&dyn System>,
        results: &mut Results,
    ) {
        for round in 0..self.rounds {
            let middle = systems.len().min(1);
            systems.rotate_left(middle);
            systems.retain(|system| {
                self.show_progress(metrics[0], *system, round);
                let outcome = self.measure(metrics[0], *system, round);
                self.record(metrics, *system, outcome, results)
            });
        }
    }

    /// Disconnects the last host of each lab, and connects it again. All systems are measured during the same failure.
    fn measure_host_failure(&self, mut systems: Vec<&dyn System>, results: &mut Results) {
        for round in 0..self.rounds.min(MAX_HOST_FAILURES) {
            let service = format!("failure{round}");
            let mut queries = Vec::new();
            for system in &systems {
                self.show_progress(Metric::HostFailure, *system, round);
                match publish(*system, HOST_COUNT, 2, &service) {
                    Ok(query) => queries.push((*system, query)),
                    Err(error) => {
                        self.record(&[Metric::HostFailure], *system, Err(error), results);
                    }
                }
            }
            for (metric, is_connected) in
                [(Metric::HostFailure, false), (Metric::HostRecovery, true)]
            {
                let change_all = || {
                    self.hosts.iter().try_for_each(|hosts| match is_connected {
                        true => hosts.reconnect(),
                        false => hosts.disconnect_last(),
                    })
                };
                let watched = queries.iter().map(|(_, query)| query);
                let mut times = time_until(watched, is_connected, change_all).into_iter();
                queries.retain(|(system, _)| {
                    let time = times.next().unwrap_or(Err(Failure::Unsupported));
                    self.record(&[metric], *system, time.map(|time| vec![time]), results)
                });
            }
            for system in &systems {
                // The service has a different name in the next round.
                let _ = system.remove_service(HOST_COUNT, &service);
            }
            systems = queries.into_iter().map(|(system, _)| system).collect();
        }
    }

    /// Returns one sample for each metric of the step that starts with this one.
    fn measure(&self, metric: Metric, system: &dyn System, round: u16) -> Outcome<Vec<f64>> {
        let sample = match metric {
            Metric::Registration => {
                let service = format!("registration{round}");
                let query = system.dns_query(2, &service)?;
                let time = query.time_until_published(|| system.register(1, &service))?;
                system.remove_service(1, &service)?;
                time
            }
            Metric::ContainerStart => {
                return measure_container(system, &format!("container{round}"));
            }
            Metric::TokenJoin => measure_token_join(system)?,
            Metric::Attach => system.measure_attach()?,
            Metric::Memory => return system.agent_memory().map(Vec::from),
            Metric::DnsThroughput => {
                let service = "queried";
                let query = publish(system, 2, 1, service)?;
                let queries = vec![query.encode()?; DNS_LOAD.concurrent_queries];
                let measure = || DNS_LOAD.measure(query.server, &queries, DURATION, has_address);
                let rate = query.client.run(measure)??;
                system.remove_service(2, service)?;
                rate
            }
            Metric::TcpThroughput => {
                let result = traffic::measure_tcp(&system.traffic_path()?, 1, DURATION)?;
                return Ok(vec![result.gbit_per_second, result.cpu_seconds_per_gbit]);
            }
            Metric::ParallelTcpThroughput => {
                traffic::measure_tcp(&system.traffic_path()?, 4, DURATION)?.gbit_per_second
            }
            Metric::NoOffloadTcpThroughput => {
                let path = system.traffic_path()?;
                let set_offload = |state| {
                    let mut hosts = self.hosts.iter();
                    hosts.try_for_each(|hosts| hosts.set_udp_segmentation(state))
                };
                set_offload("off")?;
                let result = traffic::measure_tcp(&path, 1, DURATION);
                set_offload("on")?;
                result?.gbit_per_second
            }
            Metric::RoundTrip => traffic::measure_round_trip(&system.traffic_path()?, ROUND_TRIPS)?,
            Metric::PacketRate => traffic::measure_packet_rate(&system.traffic_path()?, DURATION)?,
            // All others are measured together with one of these, or with the cluster.
            _ => return Err(Failure::Unsupported),
        };
        Ok(vec![sample])
    }

    /// Stores the samples or the error of selected metrics. Returns whether the outcome is a success.
    fn record(
        &self,
        metrics: &[Metric],
        system: &dyn System,
        outcome: Outcome<Vec<f64>>,
        results: &mut Results,
    ) -> bool {
        for (index, metric) in metrics.iter().enumerate() {
            if !self.metrics.contains(metric) || outcome == Err(Failure::Unsupported) {
                continue;
            }
            let (metric, system) = (*metric, system.kind());
            let result = results.entry((metric, system));
            let result = result.or_insert_with(|| Measurement::new(metric, system));
            match &outcome {
                Ok(samples) => result.add_sample(samples[index]),
                Err(error) => result.error = Some(error.to_string()),
            }
        }
        outcome.is_ok()
    }

    fn show_progress(&self, metric: Metric, system: &dyn System, round: u16) {
        let (title, round) = (metric.title(), round + 1);
        let message = format!("{title}: {}, round {round}", system.kind());
        self.progress.set_message(message);
    }
}

/// Returns the times to create a cluster and to add each host, in milliseconds.
fn create_cluster(system: &dyn System, replace: bool) -> Outcome<Vec<f64>> {
    if replace {
        system.remove_cluster()?;
    }
    let mut times = vec![time(|| system.create_cluster())?];
    for host in 2..=HOST_COUNT {
        times.push(time(|| system.join(host))?);
    }
    Ok(times)
}

/// Creates the cluster again, and returns the milliseconds in which the last host joins with a token.
fn measure_token_join(system: &dyn System) -> Outcome<f64> {
    system.remove_cluster()?;
    system.create_cluster()?;
    (2..HOST_COUNT).try_for_each(|host| system.join(host))?;
    let token = system.create_token()?;
    time(|| system.join_with_token(HOST_COUNT, &token))
}

/// Starts a container on the first host, and queries its service on the second. Returns the milliseconds from `docker run` to the
/// address in DNS, of `docker run` alone, and from the start of the container to the address in DNS.
fn measure_container(system: &dyn System, service: &str) -> Outcome<Vec<f64>> {
    let (mut issued_at, mut command) = (0.0, 0.0);
    let to_dns = system.dns_query(2, service)?.time_until_published(|| {
        issued_at = UNIX_EPOCH.elapsed()?.as_secs_f64();
        command = time(|| system.start_container(1, service))?;
        Ok(())
    })?;
    let to_running = (system.container_start_time(service)? - issued_at) * 1e3;
    system.remove_service(1, service)?;
    Ok(vec![to_dns, command, to_dns - to_running])
}

/// Adds a service on one host, and waits until it is in DNS on another. Returns the query for it.
fn publish(system: &dyn System, host: u8, client: u8, service: &str) -> Outcome<DnsQuery> {
    let query = system.dns_query(client, service)?;
    query.time_until_published(|| match system.register(host, service) {
        Err(Failure::Unsupported) => system.start_container(host, service),
        result => result,
    })?;
    Ok(query)
}
