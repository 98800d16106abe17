//! `arpanet-bench` measures arpanet2 and similar systems on the same hosts, which are network namespaces of this machine.
//!
//! [`Metric`] lists the measurements, and [`SystemKind`] the systems. [`Benchmark`] runs them. The result is a [`BenchmarkReport`], from which
//! `table` and `chart` generate the documentation. `endpoint` and `ingress` have their own tables.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod arpanet2;
mod benchmark;
mod chart;
mod comparison;
mod consul;
mod dns_load;
mod dns_query;
mod endpoint;
mod failure;
mod ingress;
mod kernel_links;
mod lab_hosts;
mod labs;
mod metric;
mod page;
mod report;
mod swarm;
mod system;
mod table;
mod traffic;
mod tunnel;
mod weave_router;
mod wireguard_go;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use arpanet_cli::error_output::{print_error, print_usage_error};
use arpanet_cli::output::{print_message, print_result, spinner};
use arpanet_core::{Error, ErrorKind, Result};
use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use self::benchmark::Benchmark;
use self::labs::Labs;
use self::metric::Metric;
use self::report::{BenchmarkReport, Machine};
use self::system::SystemKind;

/// Measures arpanet2 and similar systems on this machine.
///
/// Writes benchmark.json, and from it the table in performance.md and the chart images/benchmark.svg.
///
/// Systems whose program is missing are skipped. ARPANET_CONSUL, ARPANET_WIREGUARD_GO and ARPANET_WEAVER can name programs outside
/// of PATH. ARPANET_DOCKER can name the directory that .ci/docker prints.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// Directory of the documentation
    #[arg(long, value_name = "DIR", default_value = "docs")]
    docs: PathBuf,
    /// Only update the table and the chart from the existing benchmark.json
    #[arg(long)]
    redraw: bool,
    /// Print the table instead of changing the documentation
    #[arg(long, conflicts_with = "redraw")]
    print: bool,
    /// Measure the cluster endpoint instead, which has its own table in performance.md. Needs ARPANET_DOCKER
    #[arg(long, conflicts_with_all = ["redraw", "metrics", "systems"])]
    endpoint: bool,
    /// Compare ingress with HAProxy instead, which has its own table in performance.md
    #[arg(long, conflicts_with_all = ["redraw", "metrics", "systems", "endpoint"])]
    ingress: bool,
    /// Number of samples for each result
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Measure these metrics [default: those in the documentation]
    #[arg(long, value_delimiter = ',')]
    metrics: Vec<Metric>,
    /// Measure these systems [default: those in the documentation]
    #[arg(long, value_delimiter = ',')]
    systems: Vec<SystemKind>,
}

fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => return print_usage_error(&error, false),
    };
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => print_error(&error, false),
    }
}

fn run(args: Args) -> Result<()> {
    if args.endpoint || args.ingress {
        let table = with_labs(async |labs| match args.ingress {
            true => measure_ingress(labs, args.rounds).await,
            false => measure_endpoint(labs, args.rounds).await,
        });
        let table = arpanet_cli::block_on(table)?;
        if args.print {
            return print_result(&table);
        }
        let section = if args.ingress { "ingress" } else { "endpoint" };
        return page::replace_section(&args.docs.join("performance.md"), section, &table);
    }
    let results = args.docs.join("benchmark.json");
    if !args.redraw {
        let report = arpanet_cli::block_on(with_labs(async |labs| measure(labs, &args).await))?;
        if args.print {
            return print_result(&table::format_table(&report));
        }
        report.save(&results)?;
    }
    let report = BenchmarkReport::load(&results)?;
    table::update(&args.docs.join("performance.md"), &report)?;
    chart::save(&args.docs.join("images/benchmark.svg"), &report)
}

/// Runs a measurement, and removes its hosts, even after an error or a signal.
async fn with_labs<T>(measure: impl AsyncFnOnce(&mut Labs) -> Result<T>) -> Result<T> {
    if !nix::unistd::geteuid().is_root() {
        let message = "the benchmark needs root to create its hosts";
        return Err(Error::new(ErrorKind::PermissionDenied, message).with_hint("use sudo"));
    }
    if cfg!(debug_assertions) {
        print_message("warning: this is a debug build, which is much slower");
    }
    let mut labs = Labs::default();
    let report = tokio::select! {
        report = measure(&mut labs) => report,
        signal = wait_for_signal() => {
            let error = Error::new(ErrorKind::Unavailable, "the benchmark was interrupted");
            Err(match signal {
                Ok(()) => error,
                Err(source) => error.with_source(source),
            })
        }
    };
    let removed = labs.remove().await;
    let report = report?;
    removed?;
    Ok(report)
}

async fn measure_endpoint(labs: &mut Labs, rounds: u16) -> Result<String> {
    let Some(packages) = std::env::var_os("ARPANET_DOCKER").map(PathBuf::from) else {
        let error = Error::new(ErrorKind::NotFound, "ARPANET_DOCKER is not set");
        return Err(
            error.with_hint("run `just bench-endpoint`, which downloads Docker and Compose")
        );
    };
    let machine = Machine::detect();
    let progress = spinner("starting hosts");
    let hosts = labs.start_lab(true).await?;
    let measure = move || endpoint::measure(&hosts, &packages, &machine, rounds, &progress);
    let table = tokio::task::spawn_blocking(measure).await?;
    table.map_err(|failure| Error::new(ErrorKind::Internal, failure.to_string()))
}

async fn measure_ingress(labs: &mut Labs, rounds: u16) -> Result<String> {
    let machine = Machine::detect();
    let _progress = spinner("measuring ingress");
    let hosts = labs.start_lab(false).await?;
    let table = tokio::task::spawn_blocking(move || ingress::measure(&hosts, &machine, rounds));
    let table = table.await?;
    table.map_err(|failure| Error::new(ErrorKind::Internal, failure.to_string()))
}

async fn measure(labs: &mut Labs, args: &Args) -> Result<BenchmarkReport> {
    let machine = Machine::detect();
    let progress = spinner("starting hosts");
    let metrics = selected_or_up_to(&args.metrics, Metric::PrivateMemory);
    let systems = selected_or_up_to(&args.systems, SystemKind::Veth);
    let systems = labs.start(&systems, &metrics).await?;
    let benchmark = Benchmark {
        hosts: labs.hosts.clone(),
        systems,
        metrics,
        rounds: args.rounds,
        progress,
    };
    let (versions, results) = tokio::task::spawn_blocking(move || benchmark.run()).await?;
    Ok(BenchmarkReport {
        machine,
        rounds: args.rounds,
        versions,
        results,
    })
}

/// Returns the selected variants, or by default all up to `last`.
fn selected_or_up_to<T: ValueEnum + Copy + Ord>(selected: &[T], last: T) -> Vec<T> {
    let variants = T::value_variants().iter().copied();
    match selected {
        [] => variants.filter(|variant| *variant <= last).collect(),
        selected => selected.to_vec(),
    }
}

/// Waits until a user or the system requests the end of this process.
async fn wait_for_signal() -> io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {},
        _ = terminate.recv() => {},
        _ = hangup.recv() => {},
    }
    Ok(())
}
