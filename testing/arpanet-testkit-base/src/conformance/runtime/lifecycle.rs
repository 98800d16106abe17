//! Tests for creating, starting, stopping and removing containers.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Harness, NAMES, TestProgram, check_no_containers, create_container, name, needs_crashes, spec,
    start_container, wait_for_state,
};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop, retry_until,
};
use arpanet_core::ErrorKind::{Conflict, InvalidInput, NotFound, Unsupported};
use arpanet_core::runtime::ContainerState::{Created, Exited, Running};
use arpanet_core::runtime::{ContainerSpec, ExecSpec, LogOptions, PullRequest};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    features_are_constant:
        "The result never changes for a backend.",
    creates_a_container_with_its_spec:
        "The container has a network namespace if the backend supports attaching it before its start.",
    returns_an_existing_container:
        "Creates a container, or returns the existing one with the same name and spec.",
    rejects_another_spec_with_the_same_name:
        "Conflict if the name belongs to a container with another spec.",
    rejects_unsupported_specs:
        "InvalidInput for a spec without a name or that the backend does not support.",
    starts_a_container:
        "Starts a container. Does nothing if it is running.",
    reports_a_missing_program:
        "InvalidInput if the command cannot be started, with the reason.",
    reports_exit_codes:
        "Ended with an exit code; 128 + N after signal N.",
    restarts_an_ended_container:
        "Does nothing if it is running.",
    stop_returns_the_exit_code:
        "Stops a container and returns its exit code.",
    stop_kills_after_the_grace_period:
        "Sends SIGTERM, and SIGKILL after the grace period.",
    removes_a_container_with_its_data:
        "Kills a container and deletes all its data, including its logs. A second call does nothing.",
    reports_unknown_containers:
        "NotFound for an unknown container.",
    lists_containers_sorted_by_name:
        "Returns all containers that arpanet2 manages, sorted by name.",
    containers_run_after_the_agent_ends [needs_crashes]:
        "Containers continue to run when the process that created them ends. After its restart, list returns them again.",
    continues_after_cancelled_calls:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    missing_features_return_unsupported:
        "Calls that need a missing feature return Unsupported.",
    returns_the_bridge_address:
        "Returns the host's address on the bridge for containers without an overlay address",
};

async fn features_are_constant(harness: &Harness) -> TestResult {
    let runtime = harness.runtime();
    let before = (runtime.name(), runtime.capabilities());
    start_container(harness, 0, TestProgram::Wait).await?;
    let after = (runtime.name(), runtime.capabilities());
    expect_eq("name and features", after, before)
}

async fn creates_a_container_with_its_spec(harness: &Harness) -> TestResult {
    let spec = spec(harness, 0, TestProgram::Wait)?
        .env("COLOUR", "blue")
        .label("team", "one")
        .addr("10.1.0.5/16".parse()?)
        .service("web".parse()?, 80);
    let created = harness.runtime().create(&spec).await?;
    let found = harness.runtime().inspect(&created.name).await?;
    for container in [&created, &found] {
        ensure!(container.name == name(0)?, "the name is {}", container.name);
        ensure!(container.spec == spec, "the spec is {:?}", container.spec);
        expect_eq("state", container.state, Created)?;
        ensure!(!container.id.is_empty(), "the id is empty");
        let attaches_before_start = harness.runtime().capabilities().attach_before_start;
        ensure!(
            !attaches_before_start || container.namespace.is_some(),
            "the container has no namespace although the backend attaches it before its start"
        );
    }
    Ok(())
}

async fn returns_an_existing_container(harness: &Harness) -> TestResult {
    let spec = spec(harness, 0, TestProgram::Wait)?;
    let first = harness.runtime().create(&spec).await?;
    let second = harness.runtime().create(&spec).await?;
    ensure!(first.id == second.id, "{} became {}", first.id, second.id);
    harness.runtime().start(&first.name).await?;
    let third = harness.runtime().create(&spec).await?;
    expect_eq("id", &third.id, &first.id)?;
    expect_eq("state", third.state, Running)?;
    expect_eq("containers", harness.runtime().list().await?.len(), 1)
}

async fn rejects_another_spec_with_the_same_name(harness: &Harness) -> TestResult {
    let first = create_container(harness, 0, TestProgram::Wait).await?;
    let other = spec(harness, 0, TestProgram::Wait)?.env("COLOUR", "red");
    let result = harness.runtime().create(&other).await;
    expect_error("create", result, Conflict)?;
    let found = harness.runtime().inspect(&first.name).await?;
    ensure!(found.spec == first.spec, "the spec became {:?}", found.spec);
    Ok(())
}

async fn rejects_unsupported_specs(harness: &Harness) -> TestResult {
    let mut nameless = spec(harness, 0, TestProgram::Wait)?;
    nameless.name = None;
    let result = harness.runtime().create(&nameless).await;
    expect_error("create without a name", result, InvalidInput)?;
    let nothing = ContainerSpec::default().named(name(0)?);
    let result = harness.runtime().create(&nothing).await;
    expect_error("create without an image and command", result, InvalidInput)?;
    if !harness.runtime().capabilities().images {
        let image = ContainerSpec::image("nginx:1").named(name(0)?);
        let result = harness.runtime().create(&image).await;
        expect_error("create with an image", result, InvalidInput)?;
    }
    check_no_containers(harness).await
}

async fn starts_a_container(harness: &Harness) -> TestResult {
    let created = start_container(harness, 0, TestProgram::Wait).await?;
    for _ in 0..2 {
        let found = harness.runtime().inspect(&created.name).await?;
        expect_eq("id", &found.id, &created.id)?;
        expect_eq("state", found.state, Running)?;
        ensure!(found.namespace.is_some(), "the container has no namespace");
        harness.runtime().start(&created.name).await?;
    }
    Ok(())
}

async fn reports_a_missing_program(harness: &Harness) -> TestResult {
    let spec = spec(harness, 0, TestProgram::Missing)?;
    // Backends can report this when the container is created or started.
    let result = match harness.runtime().create(&spec).await {
        Ok(container) => harness.runtime().start(&container.name).await,
        Err(error) => Err(error),
    };
    let error = expect_error("start", result, InvalidInput)?;
    ensure!(
        error.to_string().contains("/nonexistent/program")
            || std::error::Error::source(&error).is_some(),
        "\"{error}\" does not contain the reason"
    );
    if let Ok(container) = harness.runtime().inspect(&name(0)?).await {
        ensure!(container.state != Running, "the container is running");
    }
    Ok(())
}

async fn reports_exit_codes(harness: &Harness) -> TestResult {
    for (number, code) in [(0, 0), (1, 7), (2, 255)] {
        let container = start_container(harness, number, TestProgram::Exit(code)).await?;
        wait_for_state(harness, &container.name, Exited { code }).await?;
    }
    Ok(())
}

async fn restarts_an_ended_container(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Wait).await?;
    for _ in 0..2 {
        harness.runtime().stop(&container.name).await?;
        harness.runtime().start(&container.name).await?;
        let found = harness.runtime().inspect(&container.name).await?;
        ensure!(
            found.state == Running && found.namespace.is_some(),
            "after the restart, the container is {found:?}"
        );
    }
    Ok(())
}

async fn stop_returns_the_exit_code(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Exit(7)).await?;
    wait_for_state(harness, &container.name, Exited { code: 7 }).await?;
    for _ in 0..2 {
        let code = harness.runtime().stop(&container.name).await?;
        expect_eq("exit code", code, 7)?;
    }
    let container = start_container(harness, 1, TestProgram::Wait).await?;
    let code = harness.runtime().stop(&container.name).await?;
    for _ in 0..2 {
        let state = harness.runtime().inspect(&container.name).await?.state;
        expect_eq("state after stop", state, Exited { code })?;
        let repeated = harness.runtime().stop(&container.name).await?;
        expect_eq("exit code of a second stop", repeated, code)?;
    }
    Ok(())
}

async fn stop_kills_after_the_grace_period(harness: &Harness) -> TestResult {
    let grace = Duration::from_secs(1);
    let mut spec = spec(harness, 0, TestProgram::IgnoreTerm)?;
    spec.stop_grace = Some(grace);
    let container = harness.runtime().create(&spec).await?;
    harness.runtime().start(&container.name).await?;
    super::logs::wait_for_output(harness, &container.name, "ready\n", "").await?;
    let started_at = Instant::now();
    let code = harness.runtime().stop(&container.name).await?;
    let elapsed = started_at.elapsed();
    expect_eq("exit code after SIGKILL", code, 128 + 9)?;
    ensure!(
        (grace..grace + harness.timeout()).contains(&elapsed),
        "with a grace period of {grace:?}, stop took {elapsed:?}"
    );
    Ok(())
}

async fn removes_a_container_with_its_data(harness: &Harness) -> TestResult {
    for program in [TestProgram::IgnoreTerm, TestProgram::Exit(0)] {
        let container = start_container(harness, 0, program).await?;
        for _ in 0..2 {
            harness.runtime().remove(&container.name).await?;
        }
        let found = harness.runtime().inspect(&container.name).await;
        expect_error("inspect", found, NotFound)?;
        let all = LogOptions::all();
        let logs = harness.runtime().logs(&container.name, all).await;
        expect_error("logs", logs, NotFound)?;
        check_no_containers(harness).await?;
    }
    // Removes a created container and an unknown one.
    create_container(harness, 0, TestProgram::Wait).await?;
    harness.runtime().remove(&name(0)?).await?;
    Ok(harness.runtime().remove(&name(1)?).await?)
}

async fn reports_unknown_containers(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    expect_error("start", runtime.start(&name).await, NotFound)?;
    expect_error("stop", runtime.stop(&name).await, NotFound)?;
    expect_error("inspect", runtime.inspect(&name).await, NotFound)?;
    let logs = runtime.logs(&name, LogOptions::all()).await;
    expect_error("logs", logs, NotFound).map(drop)
}

async fn lists_containers_sorted_by_name(harness: &Harness) -> TestResult {
    check_no_containers(harness).await?;
    for number in [1, 2, 0] {
        create_container(harness, number, TestProgram::Wait).await?;
    }
    harness.runtime().start(&name(1)?).await?;
    let listed = harness.runtime().list().await?;
    let names: Vec<&str> = listed.iter().map(|one| one.name.as_str()).collect();
    ensure!(names == NAMES, "{names:?} are listed");
    for one in &listed {
        let inspected = harness.runtime().inspect(&one.name).await?;
        ensure!(*one == inspected, "{one:?} is inspected as {inspected:?}");
    }
    Ok(())
}

async fn containers_run_after_the_agent_ends(harness: &Harness) -> TestResult {
    let running = start_container(harness, 0, TestProgram::Wait).await?;
    let ended = start_container(harness, 1, TestProgram::Exit(7)).await?;
    wait_for_state(harness, &ended.name, Exited { code: 7 }).await?;
    let created = create_container(harness, 2, TestProgram::Wait).await?;
    let before = harness.runtime().list().await?;
    harness.crash().await;
    retry_until(harness.timeout(), async || {
        let after = harness.runtime().list().await?;
        expect_eq("containers", &after, &before)
    })
    .await?;
    harness.runtime().start(&created.name).await?;
    harness.runtime().stop(&running.name).await?;
    let code = harness.runtime().stop(&ended.name).await?;
    expect_eq("exit code in a later process", code, 7)
}

async fn continues_after_cancelled_calls(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    let spec = spec(harness, 0, TestProgram::Wait)?;
    for polls in POLLS_BEFORE_DROP {
        poll_then_drop(runtime.create(&spec), polls).await;
        let container = runtime.create(&spec).await?;
        ensure!(container.spec == spec, "the spec is {:?}", container.spec);
        poll_then_drop(runtime.start(&name), polls).await;
        runtime.start(&name).await?;
        wait_for_state(harness, &name, Running).await?;
        poll_then_drop(runtime.stop(&name), polls).await;
        let code = runtime.stop(&name).await?;
        wait_for_state(harness, &name, Exited { code }).await?;
        poll_then_drop(runtime.remove(&name), polls).await;
        runtime.remove(&name).await?;
        check_no_containers(harness).await?;
        // A partially created container is removed completely.
        poll_then_drop(runtime.create(&spec), polls).await;
        runtime.remove(&name).await?;
        check_no_containers(harness).await?;
    }
    Ok(())
}

async fn missing_features_return_unsupported(harness: &Harness) -> TestResult {
    let runtime = harness.runtime();
    if !runtime.capabilities().images {
        let request = PullRequest::new("nginx:1");
        expect_error("pull", runtime.pull(&request).await, Unsupported)?;
    }
    if !runtime.capabilities().relabel {
        let result = runtime.set_label(&name(0)?, "team", None).await;
        expect_error("set_label", result, Unsupported)?;
    }
    if !runtime.capabilities().resolver {
        let result = runtime.set_resolver(&name(0)?, None).await;
        expect_error("set_resolver", result, Unsupported)?;
    }
    if !runtime.capabilities().exec {
        let container = start_container(harness, 0, TestProgram::Wait).await?;
        let command = ExecSpec::new(harness.command(TestProgram::Exit(0)));
        let result = runtime.exec(&container.name, &command).await;
        expect_error("exec", result, Unsupported)?;
    }
    Ok(())
}

async fn returns_the_bridge_address(harness: &Harness) -> TestResult {
    let bridge = harness.runtime().bridge_address().await?;
    let repeated = harness.runtime().bridge_address().await?;
    ensure!(bridge == repeated, "{bridge:?} became {repeated:?}");
    ensure!(
        bridge.is_none_or(|ip| !ip.is_loopback() && !ip.is_unspecified()),
        "{bridge:?} is not the address of a bridge"
    );
    Ok(())
}
