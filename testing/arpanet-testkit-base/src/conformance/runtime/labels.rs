//! Tests for changing labels.

use super::{Harness, TestProgram, name, needs_crashes, spec, start_container};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error, retry_until,
};
use arpanet_core::ErrorKind::NotFound;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    changes_labels [needs_relabel]:
        "All other calls return the new label until the container is removed.",
    keeps_labels_after_the_agent_ends [needs_relabel, needs_crashes]:
        "Containers continue to run when the process that created them ends.",
};

fn needs_relabel(harness: &Harness) -> Option<&'static str> {
    (!harness.runtime().capabilities().relabel)
        .then_some("the backend does not support changing labels")
}

async fn changes_labels(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    let unknown = runtime.set_label(&name, "team", None).await;
    expect_error("set_label", unknown, NotFound)?;
    let spec = spec(harness, 0, TestProgram::Wait)?
        .label("team", "one")
        .label("tier", "front");
    runtime.create(&spec).await?;
    runtime.start(&name).await?;
    for _ in 0..2 {
        runtime.set_label(&name, "team", Some("two".into())).await?;
        runtime.set_label(&name, "tier", None).await?;
        let labels = runtime.inspect(&name).await?.spec.labels;
        let expected = [("team".to_owned(), "two".to_owned())].into();
        ensure!(labels == expected, "the labels are {labels:?}");
    }
    let found = runtime.inspect(&name).await?;
    let listed = runtime.list().await?;
    ensure!(listed.contains(&found), "{found:?} is listed as {listed:?}");
    let repeated = runtime.create(&spec).await?;
    expect_eq("create with the original spec", repeated, found)?;
    runtime.remove(&name).await?;
    let recreated = runtime.create(&spec).await?.spec.labels;
    expect_eq("labels of a new container", recreated, spec.labels)
}

async fn keeps_labels_after_the_agent_ends(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Wait).await?;
    let runtime = harness.runtime();
    runtime
        .set_label(&container.name, "team", Some("two".into()))
        .await?;
    drop(runtime);
    harness.crash().await;
    retry_until(harness.timeout(), async || {
        let found = harness.runtime().inspect(&container.name).await?;
        let label = found.spec.labels.get("team").map(String::as_str);
        expect_eq("label", label, Some("two"))
    })
    .await
}
