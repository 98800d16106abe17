//! Tests for logs, commands, removals, volumes and dead hosts.

use std::collections::BTreeSet;

use arpanet_core::ErrorKind::{Conflict, NotFound, Unavailable};
use arpanet_core::deployment::{ApplyRequest, CommandRequest, ServiceRemoval, ServiceSpec};
use arpanet_core::runtime::{LogOptions, OutputStream};
use futures_util::{StreamExt, TryStreamExt};

use super::{Harness, TIMEOUT, apply, changed, expect_serving, healthy, remove};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error, within,
};
use crate::simulation::TestImage;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    logs_follow_all_replicas:
        "Returns the output of all existing replicas. With follow, it includes later replicas, and ends when the service is removed.",
    a_command_returns_its_output_and_exit_code:
        "Runs a command once, with the image, variables, files, mounts and networks of a spec. The result is its exit code.",
    a_removal_keeps_volumes_unless_asked:
        "Its volumes stay unless with_volumes is set. A second call does nothing.",
    works_with_a_dead_host:
        "The containers of an unreachable node are removed when it returns.",
    an_expected_version_needs_a_majority:
        "Unavailable if a version is expected, and no majority of the nodes responds",
};

async fn logs_follow_all_replicas(harness: &Harness) -> TestResult {
    let (web, deployments) = (
        healthy(harness, "logged/web").replicas(2),
        harness.deployments(1),
    );
    expect_error(
        "logs of no service",
        deployments.logs(&web.name, LogOptions::all()).await,
        NotFound,
    )?;
    apply(harness, 0, &web).await?;
    let existing = deployments.logs(&web.name, LogOptions::all()).await?;
    let existing: Vec<_> = existing.try_collect().await?;
    let replicas = BTreeSet::from_iter(existing.iter().map(|line| line.replica.as_str()));
    expect_eq(
        "replicas with output",
        replicas,
        BTreeSet::from(["logged-web-1", "logged-web-2"]),
    )?;

    let mut followed = deployments
        .logs(&web.name, LogOptions::all().tail(0).follow())
        .await?;
    apply(harness, 0, &web.clone().replicas(3)).await?;
    let line = within(TIMEOUT, "the next line", followed.try_next()).await??;
    let is_expected = line
        .as_ref()
        .is_some_and(|own| own.replica == "logged-web-3" && own.text.contains("starting"));
    ensure!(is_expected, "the first new line is {line:?}");
    remove(harness, &web).await?;
    expect_eq(
        "further lines",
        within(TIMEOUT, "the log", followed.count()).await?,
        0,
    )
}

async fn a_command_returns_its_output_and_exit_code(harness: &Harness) -> TestResult {
    let web = healthy(harness, "migrated/web")
        .file("/etc/new directory/a", "")
        .file("/settings", "one\n");
    let request = CommandRequest::new(&web, ["sh", "-c", "cat /settings; echo two >&2; exit 3"]);
    let (mut operation, mut lines) = (harness.deployments(1).run(&request).await?, Vec::new());
    while let Some(line) = operation.next().await {
        lines.push((line.text, line.stream));
    }
    expect_eq("the exit code", operation.finished().await?, 3)?;
    lines.sort_by(|(left, _), (right, _)| left.cmp(right));
    let expected = [
        ("one".to_owned(), OutputStream::Stdout),
        ("two".to_owned(), OutputStream::Stderr),
    ];
    expect_eq("the output", lines, expected)?;
    let removal = harness.deployments(0).remove(&web.name, false).await?;
    expect_eq(
        "the containers that remain",
        removal,
        ServiceRemoval::default(),
    )
}

fn database(harness: &Harness, name: &str) -> TestResult<ServiceSpec> {
    let container = harness.container(TestImage::Healthy);
    Ok(ServiceSpec::new(
        name,
        container.mount("data:/data".parse()?),
    ))
}

async fn a_removal_keeps_volumes_unless_asked(harness: &Harness) -> TestResult {
    let (db, deployments) = (database(harness, "kept/db")?, harness.deployments(2));
    let nodes_with_volume = async || -> TestResult<Vec<_>> {
        let all = deployments.volumes().await?.into_iter();
        Ok(all
            .filter(|volume| volume.name == "kept_data")
            .map(|volume| volume.node)
            .collect())
    };
    let node = apply(harness, 0, &db).await?.deployment.replicas[0].node;
    expect_error(
        "the removal of a used volume",
        deployments.remove_volume("kept_data").await,
        Conflict,
    )?;
    let removal = deployments.remove(&db.name, false).await?;
    expect_eq("removed containers", removal.removed, ["kept-db-1"])?;
    expect_eq("kept volumes", removal.kept_volumes, ["kept_data"])?;
    expect_error("get", harness.deployments(1).get(&db.name).await, NotFound)?;
    let repeated = deployments.remove(&db.name, false).await?;
    expect_eq(
        "a second removal",
        (repeated.removed.len(), repeated.kept_volumes.len()),
        (0, 1),
    )?;
    expect_eq("nodes with the volume", nodes_with_volume().await?, [node])?;

    expect_eq(
        "the node of a new replica",
        apply(harness, 1, &db).await?.deployment.replicas[0].node,
        node,
    )?;
    for with_volumes in [false, true] {
        deployments.remove(&db.name, with_volumes).await?;
    }
    expect_eq("nodes with the volume", nodes_with_volume().await?, [])?;
    apply(harness, 0, &db).await?;
    deployments.remove(&db.name, false).await?;
    for _ in 0..2 {
        deployments.remove_volume("kept_data").await?;
    }
    expect_eq("nodes with the volume", nodes_with_volume().await?, [])
}

async fn works_with_a_dead_host(harness: &Harness) -> TestResult {
    let (deployments, dead) = (harness.deployments(0), harness.address(2));
    let db = database(harness, "dead/db")?.nodes(dead.to_string());
    let web = healthy(harness, "dead/web").replicas(3);
    for spec in [&web, &db] {
        apply(harness, 2, spec).await?;
    }
    harness.power_off(2).await;
    let repaired = apply(harness, 0, &web).await?;
    expect_eq("replaced replicas", repaired.changes.len(), 1)?;
    expect_serving(&repaired.deployment, 3)?;
    expect_error(
        "an update of lost data",
        apply(harness, 0, &changed(&db, "2")).await,
        Unavailable,
    )?;
    let removal = deployments.remove(&db.name, false).await?;
    expect_eq("pending containers", removal.pending, ["dead-db-1"])?;
    expect_eq("kept volumes", removal.kept_volumes, ["dead_data"])?;
    let with_volumes = deployments.remove(&db.name, true).await;
    expect_error("a removal with a lost volume", with_volumes, Unavailable)?;
    expect_error("get", deployments.get(&db.name).await, NotFound)?;
    expect_error(
        "the removal of a lost volume",
        deployments.remove_volume("dead_data").await,
        Unavailable,
    )
    .map(drop)
}

async fn an_expected_version_needs_a_majority(harness: &Harness) -> TestResult {
    let (deployments, web) = (harness.deployments(0), healthy(harness, "dead/web"));
    let version = deployments.get(&web.name).await?.version;
    harness.power_off(1).await;
    let request = ApplyRequest::new(web).expected_version(version);
    expect_error("apply", deployments.apply_with(&request).await, Unavailable).map(drop)
}
