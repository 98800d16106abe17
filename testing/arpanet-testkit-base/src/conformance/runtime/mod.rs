//! The conformance suite for [`Runtime`].

mod execs;
mod host_resources;
mod images;
mod labels;
mod lifecycle;
mod logs;
mod resolvers;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::contract_test::{ContractTest, TestResult, expect_eq, retry_until, run_test};
use super::report::SuiteReport;
use arpanet_core::runtime::{Container, ContainerSpec, ContainerState};
use arpanet_core::{ContainerName, Runtime};

/// A program for containers and commands of the suite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestProgram<'a> {
    /// Runs until it receives SIGTERM.
    Wait,
    /// Prints `ready` and runs until it receives SIGKILL.
    IgnoreTerm,
    /// Ends with an exit code.
    Exit(i32),
    /// Prints a line to the standard output and one to the standard error.
    Print(&'a str, &'a str),
    /// Prints this many lines: `line 1`, `line 2` and so on.
    Lines(usize),
    /// Prints the value of an environment variable.
    Env(&'a str),
    /// Copies its input to its output.
    Cat,
    /// Prints the address of each name server on a line of its own.
    Servers,
    /// A program that does not exist.
    Missing,
}

/// Provides a host without containers for testing a [`Runtime`] backend.
#[async_trait]
pub trait RuntimeHarness: Send + Sync + 'static {
    /// Returns the backend. It is the same for all calls until [`crash`](Self::crash).
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns an existing image with a POSIX shell, for backends with images.
    fn image(&self) -> Option<String> {
        None
    }

    /// Returns an image that is in a registry but not on this host, for backends with images. It needs no credentials.
    fn remote_image(&self) -> Option<String> {
        None
    }

    /// Returns the name of an image that does not exist in any registry.
    fn unknown_image(&self) -> Option<String> {
        None
    }

    /// Returns the command for a program. The default implementation uses a POSIX shell.
    fn command(&self, program: TestProgram<'_>) -> Vec<String> {
        let script = match program {
            TestProgram::Wait => "trap 'exit 143' TERM; sleep 86400 & wait".to_owned(),
            TestProgram::IgnoreTerm => "trap '' TERM; echo ready; while :; do sleep 1; done".to_owned(),
            TestProgram::Exit(code) => format!("exit {code}"),
            TestProgram::Print(out, err) => format!("echo '{out}'; echo '{err}' >&2"),
            TestProgram::Lines(count) => {
                format!("i=1; while [ $i -le {count} ]; do echo \"line $i\"; i=$((i+1)); done")
            }
            TestProgram::Env(name) => format!("echo \"${name}\""),
            TestProgram::Cat => "exec cat".to_owned(),
            TestProgram::Servers => {
                "while read -r word server rest; do [ \"$word\" = nameserver ] && echo \"$server\"; done </etc/resolv.conf; exit 0"
                    .to_owned()
            }
            TestProgram::Missing => return vec!["/nonexistent/program".to_owned()],
        };
        vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
    }

    /// Whether the harness supports [`crash`](Self::crash).
    fn can_crash(&self) -> bool {
        false
    }

    /// Kills the agent's process and creates a new one.
    async fn crash(&self) {}

    /// Returns the time limit for results without a specified time.
    fn timeout(&self) -> Duration {
        Duration::from_secs(15)
    }
}

type Harness = dyn RuntimeHarness;

/// Tests a [`Runtime`] backend. `make` creates a harness for each test. The suite removes its containers after each
/// test.
pub async fn runtime<F: Future<Output: RuntimeHarness>>(make: impl Fn() -> F) -> SuiteReport {
    let mut report = SuiteReport::new("runtime");
    for test in SUITE.iter().copied().flatten() {
        let harness: &Harness = &make().await;
        report.backend = harness.runtime().name();
        // A test waits several times.
        let limit = harness.timeout() * 8;
        report.tests.push(run_test(test, harness, limit).await);
        for container in harness.runtime().list().await.unwrap_or_default() {
            if NAMES.contains(&container.name.as_str()) {
                // The test has already reported containers that cannot be removed.
                let _ = harness.runtime().remove(&container.name).await;
            }
        }
    }
    report
}

/// The names of all containers that the suite creates.
const NAMES: [&str; 3] = ["conformance-a", "conformance-b", "conformance-c"];

const SUITE: &[&[ContractTest<Harness>]] = &[
    lifecycle::TESTS,
    labels::TESTS,
    watches::TESTS,
    logs::TESTS,
    execs::TESTS,
    resolvers::TESTS,
    images::TESTS,
    host_resources::TESTS,
];

fn needs_crashes(harness: &Harness) -> Option<&'static str> {
    (!harness.can_crash()).then_some("the harness cannot kill a process")
}

fn name(number: usize) -> TestResult<ContainerName> {
    Ok(NAMES[number].parse()?)
}

/// Describes a container that runs a program.
fn spec(harness: &Harness, number: usize, program: TestProgram<'_>) -> TestResult<ContainerSpec> {
    let mut spec = ContainerSpec::command(harness.command(program)).named(name(number)?);
    spec.image = harness.image();
    Ok(spec)
}

async fn create_container(
    harness: &Harness,
    number: usize,
    program: TestProgram<'_>,
) -> TestResult<Container> {
    let spec = spec(harness, number, program)?;
    Ok(harness.runtime().create(&spec).await?)
}

async fn check_no_containers(harness: &Harness) -> TestResult {
    expect_eq("containers", harness.runtime().list().await?, [])
}

/// Creates and starts a container.
async fn start_container(
    harness: &Harness,
    number: usize,
    program: TestProgram<'_>,
) -> TestResult<Container> {
    let container = create_container(harness, number, program).await?;
    harness.runtime().start(&container.name).await?;
    Ok(container)
}

/// Waits until a container has a state.
async fn wait_for_state(
    harness: &Harness,
    name: &ContainerName,
    state: ContainerState,
) -> TestResult {
    retry_until(harness.timeout(), async || {
        let found = harness.runtime().inspect(name).await?.state;
        expect_eq(&format!("state of {name}"), found, state)
    })
    .await
}

#[test]
fn every_test_quotes_the_contract() {
    let source = concat!(
        include_str!("../../../../../arpanet-core/src/layers/runtime/capabilities.rs"),
        include_str!("../../../../../arpanet-core/src/layers/runtime/mod.rs"),
        include_str!("../../../../../arpanet-core/src/layers/runtime/pull.rs"),
        include_str!("../../../../../arpanet-core/src/layers/runtime/spec.rs")
    );
    super::contract_test::assert_quoted(source, SUITE);
}
