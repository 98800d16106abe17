//! Pulls images from a local registry with real engines.

#![cfg(target_os = "linux")]

use std::error::Error as _;
use std::time::Duration;

use arpanet_core::runtime::{
    ContainerSpec, ContainerState, Pull, PullPhase, PullPolicy, PullRequest, PulledImage,
    RegistryCredentials, Runtime,
};
use arpanet_core::{Error, ErrorKind};
use arpanet_lab::StopMode;
use arpanet_test_support::registry::TestRegistry;
use arpanet_testkit::waiting::wait_until;

use crate::engines::{EngineFixture, within};

const TIMEOUT: Duration = Duration::from_secs(60);

impl EngineFixture {
    async fn start_registry(&self) -> TestRegistry {
        TestRegistry::serve(&self.engine.namespace().unwrap()).await
    }

    /// Starts a pull, and waits until it downloads a layer.
    async fn start_download(&self, request: &PullRequest) -> Pull {
        let mut download = self.runtime.pull(request).await.unwrap();
        let started =
            async { while download.next().await.unwrap().phase != PullPhase::Downloading {} };
        within(TIMEOUT, "the download has not started", started).await;
        download
    }

    async fn pull(&self, request: &PullRequest) -> Result<PulledImage, Error> {
        let pull = self.runtime.pull(request).await?;
        within(TIMEOUT, "the pull has not ended", pull.finish()).await
    }
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_progress_and_runs_the_pulled_image() {
    let fixture = EngineFixture::start().await;
    let registry = fixture.start_registry().await;
    let request = PullRequest::new(registry.image("team/web:1"));
    registry.set_paused(true);
    let mut pull = fixture.runtime.pull(&request).await.unwrap();
    let halfway = async {
        loop {
            let progress = pull.next().await.unwrap();
            if progress.phase == PullPhase::Downloading && progress.current > 0 {
                return progress;
            }
        }
    };
    let halfway = within(TIMEOUT, "no progress was reported", halfway).await;
    assert!(halfway.current < halfway.total.unwrap(), "{halfway:?}");
    registry.set_paused(false);
    let mut completed = 0;
    while let Some(progress) = pull.next().await {
        completed += usize::from(progress.phase == PullPhase::Done);
    }
    assert_eq!(completed, 3, "busybox, and two layers of its own");
    let image = pull.finish().await.unwrap();
    assert!(image.is_new && image.id.starts_with("sha256:"), "{image:?}");
    let mut spec = ContainerSpec::image(&request.image).named("w1".parse().unwrap());
    spec.command = ["sh", "-c", "exit 7"].map(str::to_owned).to_vec();
    let created = fixture.runtime.create(&spec).await.unwrap();
    fixture.runtime.start(&created.name).await.unwrap();
    assert_eq!(fixture.runtime.stop(&created.name).await.unwrap(), 7);
    let state = fixture.runtime.inspect(&created.name).await.unwrap().state;
    assert_eq!(state, ContainerState::Exited { code: 7 });
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn dropping_a_pull_cancels_it_in_the_engine() {
    let fixture = EngineFixture::start().await;
    let registry = fixture.start_registry().await;
    let request = PullRequest::new(registry.image("team/web:1"));
    registry.set_paused(true);
    let pull = fixture.start_download(&request).await;
    drop(pull);
    // The engine notices the cancellation when it receives the next bytes, and only writes it to its log.
    let log = fixture.engine.log_path();
    wait_until("the pull is cancelled", TIMEOUT, async || {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("context canceled")
    })
    .await;
    registry.set_paused(false);
    registry.wait_until_idle().await;
    let local_only = request.clone().policy(PullPolicy::Never);
    let error = fixture.pull(&local_only).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(fixture.pull(&request).await.unwrap().is_new);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn docker_errors_have_a_kind_and_a_hint() {
    check_pull_errors(&EngineFixture::start().await).await;
}

#[arpanet_live::needs(podman)]
#[tokio::test(flavor = "multi_thread")]
async fn podman_errors_have_a_kind_and_a_hint() {
    check_pull_errors(&EngineFixture::start_podman().await).await;
}

async fn check_pull_errors(fixture: &EngineFixture) {
    let registry = fixture.start_registry().await;
    // Returns the message and the hint of a failed pull.
    let pull_error = async |request: &PullRequest, kind| {
        let error = fixture.pull(request).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}: {:?}", error.source());
        let source = error.source().unwrap().to_string();
        assert!(source.starts_with("the engine reports: "), "{source}");
        format!("{error} ({})", error.hint().unwrap())
    };
    let missing = PullRequest::new(registry.image("nonexistent:1"));
    let message = pull_error(&missing, ErrorKind::NotFound).await;
    assert!(
        message.contains("its registry does not have it"),
        "{message}"
    );

    let address = fixture.engine.namespace().unwrap();
    let address = address.run(|| std::net::TcpListener::bind("127.0.0.1:0"));
    let address = address.unwrap().unwrap().local_addr().unwrap();
    let unreachable = PullRequest::new(format!("{address}/web:1"));
    let message = pull_error(&unreachable, ErrorKind::Unavailable).await;
    assert!(message.contains("out of reach"), "{message}");
    let unknown_host = PullRequest::new("registry.invalid/web:1");
    let message = pull_error(&unknown_host, ErrorKind::Unavailable).await;
    assert!(message.contains("registry.invalid"), "{message}");

    // Characters that differ between the two alphabets of base64.
    let password = "Pears?>~";
    registry.require_credentials("jane", password);
    let request = PullRequest::new(registry.image("team/web:1"));
    let message = pull_error(&request, ErrorKind::Unauthenticated).await;
    assert!(message.contains("docker login 127.0.0.1"), "{message}");
    let with_password = |password| {
        let credentials = RegistryCredentials::password("jane", password);
        request.clone().credentials(Some(credentials))
    };
    let wrong = with_password("Apples?>~");
    let message = pull_error(&wrong, ErrorKind::Unauthenticated).await;
    assert!(message.contains("rejected the credentials"), "{message}");
    assert!(!message.contains("Apples"), "{message}");
    let image = fixture.pull(&with_password(password)).await.unwrap();
    assert!(image.is_new);

    // A local image needs no credentials, unless the policy is to ask the registry again.
    let again = fixture.pull(&request).await.unwrap();
    assert_eq!((again.id, again.is_new), (image.id, false));
    let always = request.clone().policy(PullPolicy::Always);
    pull_error(&always, ErrorKind::Unauthenticated).await;
    let always = with_password(password).policy(PullPolicy::Always);
    assert!(!fixture.pull(&always).await.unwrap().is_new);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_an_engine_that_stops_during_a_pull() {
    let mut fixture = EngineFixture::start().await;
    let registry = fixture.start_registry().await;
    registry.set_paused(true);
    let request = PullRequest::new(registry.image("team/web:1"));
    let pull = fixture.start_download(&request).await;
    fixture.engine.stop(StopMode::Kill).await.unwrap();
    let result = within(TIMEOUT, "the pull continues", pull.finish()).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    let error = fixture.pull(&request).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.hint().is_some());
}
