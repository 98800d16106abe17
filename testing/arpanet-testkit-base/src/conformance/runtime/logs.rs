//! Tests for the output of containers.

use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;

use super::{Harness, TestProgram, create_container, name, spec, start_container, wait_for_state};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, retry_until, within,
};
use arpanet_core::ContainerName;
use arpanet_core::runtime::ContainerState::Exited;
use arpanet_core::runtime::{LogOptions, Output, OutputStream};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    stores_both_output_streams:
        "Returns the output of a container.",
    passes_the_environment:
        "Environment variables in addition to those of the runtime.",
    returns_the_last_lines:
        "Returns only this number of lines from the end of the existing output.",
    filters_output_by_time:
        "Returns only output that was written at or after this time.",
    follows_output_until_the_removal:
        "Waits for new output until the container is removed or the receiver is dropped.",
};

/// Reads both streams to the end.
async fn read_to_end(mut from: mpsc::Receiver<Output>) -> (String, String) {
    let (mut out, mut err) = (String::new(), String::new());
    while let Some(piece) = from.recv().await {
        match piece.stream {
            OutputStream::Stdout => out.push_str(&String::from_utf8_lossy(&piece.bytes)),
            _ => err.push_str(&String::from_utf8_lossy(&piece.bytes)),
        }
    }
    (out, err)
}

async fn read_logs(
    harness: &Harness,
    name: &ContainerName,
    options: LogOptions,
) -> TestResult<(String, String)> {
    let from = harness.runtime().logs(name, options).await?;
    within(harness.timeout(), "reading logs", read_to_end(from)).await
}

/// Waits until a container has written exactly this output.
pub(super) async fn wait_for_output(
    harness: &Harness,
    name: &ContainerName,
    out: &str,
    err: &str,
) -> TestResult {
    retry_until(harness.timeout(), async || {
        let found = read_logs(harness, name, LogOptions::all()).await?;
        expect_eq("logs", (found.0.as_str(), found.1.as_str()), (out, err))
    })
    .await
}

async fn stores_both_output_streams(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Print("to out", "to err")).await?;
    wait_for_output(harness, &container.name, "to out\n", "to err\n").await?;
    // The output is available after the container has ended.
    wait_for_state(harness, &container.name, Exited { code: 0 }).await?;
    wait_for_output(harness, &container.name, "to out\n", "to err\n").await
}

async fn passes_the_environment(harness: &Harness) -> TestResult {
    let spec = spec(harness, 0, TestProgram::Env("COLOUR"))?.env("COLOUR", "light blue");
    let container = harness.runtime().create(&spec).await?;
    harness.runtime().start(&container.name).await?;
    wait_for_output(harness, &container.name, "light blue\n", "").await
}

async fn returns_the_last_lines(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Lines(10)).await?;
    let whole: String = (1..=10).map(|line| format!("line {line}\n")).collect();
    wait_for_output(harness, &container.name, &whole, "").await?;
    for (tail, expected) in [(2, "line 9\nline 10\n"), (0, ""), (99, whole.as_str())] {
        let (out, _) = read_logs(harness, &container.name, LogOptions::all().tail(tail)).await?;
        ensure!(out == expected, "the last {tail} lines are {out:?}");
    }
    Ok(())
}

async fn filters_output_by_time(harness: &Harness) -> TestResult {
    const DAY: Duration = Duration::from_secs(86_400);
    let container = start_container(harness, 0, TestProgram::Print("now", "now")).await?;
    wait_for_output(harness, &container.name, "now\n", "now\n").await?;
    // The creation time shows the clock of the container's host.
    let created: SystemTime = harness.runtime().inspect(&container.name).await?.created;
    for (since, expected) in [(created - DAY, "now\n"), (created + DAY, "")] {
        let (out, _) = read_logs(harness, &container.name, LogOptions::all().since(since)).await?;
        ensure!(out == expected, "the output since {since:?} is {out:?}");
    }
    Ok(())
}

async fn follows_output_until_the_removal(harness: &Harness) -> TestResult {
    let name = name(0)?;
    create_container(harness, 0, TestProgram::Print("late", "late")).await?;
    let follow = LogOptions::all().follow();
    // Another reader that is dropped has no influence.
    drop(harness.runtime().logs(&name, follow.clone()).await?);
    let mut reader = harness.runtime().logs(&name, follow).await?;
    let mut next = async || within(harness.timeout(), "waiting for output", reader.recv()).await;
    harness.runtime().start(&name).await?;
    for _ in 0..2 {
        let bytes = next().await?.map(|output| output.bytes);
        expect_eq("output", bytes, Some("late\n".into()))?;
    }
    harness.runtime().remove(&name).await?;
    expect_eq("output after the removal", next().await?, None)
}
