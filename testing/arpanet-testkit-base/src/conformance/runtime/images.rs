//! Tests for pulling images.

use std::collections::BTreeMap;

use super::{Harness, TestProgram, check_no_containers, name, spec};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
};
use arpanet_core::ErrorKind::{InvalidInput, NotFound};
use arpanet_core::runtime::{PullPolicy, PullProgress, PullRequest, PulledImage};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    does_not_pull_existing_images [needs_image]:
        "Existing images are not pulled again unless the policy is Always.",
    reports_the_progress_and_result_of_a_pull [needs_registry]:
        "Starts to pull an image. The returned Pull reports the progress and the result.",
    continues_a_cancelled_pull [needs_registry]:
        "Dropping the Pull cancels it. Downloaded data can remain, and the next call continues with it.",
    reports_missing_images [needs_registry]:
        "NotFound if the registry does not have the image,",
    applies_the_policy_never [needs_registry]:
        "or if it is missing and the policy is Never.",
    applies_the_pull_policy_of_a_container [needs_registry]:
        "Pulls the image first, according to ContainerSpec::pull and without credentials.",
    rejects_invalid_image_names [needs_registry]:
        "InvalidInput for an invalid image name.",
};

fn needs_image(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.runtime().capabilities().images && harness.image().is_some();
    (!is_supported).then_some("the backend or harness has no images")
}

fn needs_registry(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.runtime().capabilities().images
        && harness.remote_image().is_some()
        && harness.unknown_image().is_some();
    (!is_supported).then_some("the backend has no images, or the harness has no registry")
}

fn remote_request(harness: &Harness, policy: PullPolicy) -> PullRequest {
    PullRequest::new(harness.remote_image().unwrap_or_default()).policy(policy)
}

async fn pull(harness: &Harness, request: &PullRequest) -> arpanet_core::Result<PulledImage> {
    harness.runtime().pull(request).await?.finish().await
}

/// Pulls an image. Returns the last progress of each layer and the result.
async fn pull_with_progress(
    harness: &Harness,
    request: &PullRequest,
) -> TestResult<(BTreeMap<String, PullProgress>, PulledImage)> {
    let mut pull = harness.runtime().pull(request).await?;
    let mut last = BTreeMap::new();
    while let Some(progress) = pull.next().await {
        let within = progress.total.is_none_or(|total| progress.current <= total);
        ensure!(within, "{progress:?} exceeds the total size");
        last.insert(progress.layer.clone(), progress);
    }
    Ok((last, pull.finish().await?))
}

async fn does_not_pull_existing_images(harness: &Harness) -> TestResult {
    let request = PullRequest::new(harness.image().unwrap_or_default());
    let first = pull(harness, &request).await?;
    let (layers, repeated) = pull_with_progress(harness, &request).await?;
    ensure!(
        first.id == repeated.id && !repeated.is_new,
        "{first:?} became {repeated:?}"
    );
    ensure!(layers.is_empty(), "{layers:?} were pulled");
    if harness.remote_image().is_some() {
        let always = remote_request(harness, PullPolicy::Always);
        pull(harness, &always).await?;
        let repeated = pull(harness, &always).await?;
        ensure!(!repeated.is_new, "the same image is reported as new");
    }
    Ok(())
}

async fn reports_the_progress_and_result_of_a_pull(harness: &Harness) -> TestResult {
    let request = remote_request(harness, PullPolicy::Missing);
    let (layers, image) = pull_with_progress(harness, &request).await?;
    ensure!(!layers.is_empty(), "no progress was reported");
    let unfinished = layers.values().find(|layer| !layer.phase.is_final());
    expect_eq("unfinished layer", unfinished, None)?;
    ensure!(
        image.is_new && !image.id.is_empty() && image.image == request.image,
        "the result of the pull is {image:?}"
    );
    let local = pull(harness, &remote_request(harness, PullPolicy::Never)).await?;
    ensure!(local.id == image.id, "{image:?} became {local:?}");
    Ok(())
}

async fn continues_a_cancelled_pull(harness: &Harness) -> TestResult {
    let request = remote_request(harness, PullPolicy::Missing);
    for report_count in POLLS_BEFORE_DROP {
        let mut pull = harness.runtime().pull(&request).await?;
        for _ in 0..report_count {
            pull.next().await;
        }
    }
    let image = pull(harness, &request).await?;
    let local = pull(harness, &remote_request(harness, PullPolicy::Never)).await?;
    ensure!(local.id == image.id, "{image:?} became {local:?}");
    Ok(())
}

async fn reports_missing_images(harness: &Harness) -> TestResult {
    let unknown = harness.unknown_image().unwrap_or_default();
    for policy in [PullPolicy::Missing, PullPolicy::Always, PullPolicy::Never] {
        let request = PullRequest::new(&unknown).policy(policy);
        let mut pull = harness.runtime().pull(&request).await?;
        while pull.next().await.is_some() {}
        let what = format!("a pull of {unknown} when {policy}");
        expect_error(&what, pull.finish().await, NotFound)?;
    }
    Ok(())
}

async fn applies_the_policy_never(harness: &Harness) -> TestResult {
    let never = remote_request(harness, PullPolicy::Never);
    for _ in 0..2 {
        let result = pull(harness, &never).await;
        expect_error("a pull with the policy never", result, NotFound)?;
    }
    pull(harness, &remote_request(harness, PullPolicy::Missing)).await?;
    let local = pull(harness, &never).await?;
    ensure!(!local.is_new, "the image was pulled: {local:?}");
    Ok(())
}

async fn applies_the_pull_policy_of_a_container(harness: &Harness) -> TestResult {
    let runtime = harness.runtime();
    let mut spec = spec(harness, 0, TestProgram::Wait)?;
    spec.image = harness.remote_image();
    let never = spec.clone().pull(PullPolicy::Never);
    expect_error("create", runtime.create(&never).await, NotFound)?;
    let mut unknown = spec.clone();
    unknown.image = harness.unknown_image();
    expect_error("create", runtime.create(&unknown).await, NotFound)?;
    check_no_containers(harness).await?;
    for policy in [PullPolicy::Missing, PullPolicy::Always, PullPolicy::Never] {
        let spec = spec.clone().pull(policy);
        let created = runtime.create(&spec).await?;
        ensure!(created.spec == spec, "the spec is {:?}", created.spec);
        let repeated = runtime.create(&spec).await?;
        ensure!(
            created.id == repeated.id,
            "{} became {}",
            created.id,
            repeated.id
        );
        runtime.remove(&name(0)?).await?;
    }
    Ok(())
}

async fn rejects_invalid_image_names(harness: &Harness) -> TestResult {
    let result = harness.runtime().pull(&PullRequest::new("")).await;
    expect_error("a pull without an image name", result, InvalidInput)?;
    Ok(())
}
