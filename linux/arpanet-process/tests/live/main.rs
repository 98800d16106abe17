//! Tests of the process runtime on this machine's kernel. They need root.
//!
//! This binary has several roles, selected by its first argument: it is also the shim of the tested containers, an agent that a test kills,
//! and the command of some containers.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

/// Lists test functions with their names.
macro_rules! tests {
    ($($name:ident),* $(,)?) => { &[$((stringify!($name), $name)),*] };
}

/// Lists async test functions that take a fixture.
macro_rules! fixture_tests {
    ($($name:ident),* $(,)?) => { &[$((stringify!($name), || crate::fixture::run_test($name))),*] };
}

mod agent;
mod fixture;

mod confinement;
mod conformance;
mod exec;
mod failures;
mod files;
mod lifecycle;
mod logs;
mod network;

use std::ffi::OsString;
use std::process::ExitCode;
use std::thread;

use arpanet_testkit::prerequisites;
use libtest_mimic::{Arguments, Trial};

type Test = (&'static str, fn());

fn tests() -> Vec<Test> {
    [
        lifecycle::TESTS,
        lifecycle::STANDALONE_TESTS,
        confinement::TESTS,
        conformance::TESTS,
        files::TESTS,
        files::STANDALONE_TESTS,
        network::TESTS,
        logs::TESTS,
        exec::TESTS,
        failures::TESTS,
        failures::STANDALONE_TESTS,
    ]
    .concat()
}

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(2).collect();
    match std::env::args().nth(1).as_deref() {
        Some(fixture::SHIM_ARGUMENT) => arpanet_process::shim::main(arguments),
        Some(agent::AGENT_ARGUMENT) => agent::main(arguments),
        Some(network::HELLO_ARGUMENT) => network::main(&arguments),
        Some(confinement::ATTACK_ARGUMENT) => confinement::main(&arguments),
        _ => run_tests(),
    }
}

fn run_tests() -> ExitCode {
    let arguments = Arguments::from_args();
    let is_skipped = !nix::unistd::geteuid().is_root() && !prerequisites::is_required("root");
    let trials = tests().into_iter().map(|(name, test)| {
        // Each test has its own thread, because some tests move it to another mount namespace.
        Trial::test(name, move || {
            let thread = thread::Builder::new().name(name.to_owned()).spawn(test)?;
            thread.join().map_err(|_| "the test panicked".into())
        })
        .with_ignored_flag(is_skipped || !lifecycle::is_supported(name))
    });
    if is_skipped {
        eprintln!("These tests need root.");
    }
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}
