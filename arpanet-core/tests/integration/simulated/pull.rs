//! Image pulls in the simulated cluster, as in the tests of a PaaS.

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{
    ContainerSpec, PullPhase, PullPolicy, PullRequest, RegistryCredentials, Runtime,
};
use arpanet_testkit::simulation::World;

#[tokio::test(start_paused = true)]
async fn private_images_need_credentials() {
    let world = World::new(1);
    let runtime = world.runtime("0.1");
    let request = PullRequest::new("private/web:1");
    let with = |password| {
        let credentials = RegistryCredentials::password("reader", password);
        request.clone().credentials(Some(credentials))
    };
    for refused in [request.clone(), with("guess")] {
        let pull = runtime.pull(&refused).await.unwrap();
        let error = pull.finish().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    }
    let pull = runtime.pull(&with("secret")).await.unwrap();
    assert!(pull.finish().await.unwrap().is_new);
    // The image is on the host now, and other containers can use it.
    let mut spec = ContainerSpec::image("private/web:1").named("w1".parse().unwrap());
    runtime.create(&spec).await.unwrap();
    spec.name = Some("w2".parse().unwrap());
    let error = runtime
        .create(&spec.pull(PullPolicy::Always))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
}

#[tokio::test(start_paused = true)]
async fn a_power_failure_aborts_a_pull() {
    let world = World::new(1);
    let request = PullRequest::new("web:1");
    let mut pull = world.runtime("0.1").pull(&request).await.unwrap();
    while pull.next().await.unwrap().phase != PullPhase::Downloading {}
    world.power_off("0.1");
    while pull.next().await.is_some() {}
    let error = pull.finish().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    world.power_on("0.1");
    let never = request.clone().policy(PullPolicy::Never);
    let pull = world.runtime("0.1").pull(&never).await.unwrap();
    assert_eq!(pull.finish().await.unwrap_err().kind(), ErrorKind::NotFound);
}
