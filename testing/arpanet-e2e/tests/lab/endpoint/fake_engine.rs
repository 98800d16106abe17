//! The fake engine of the simulation responds like real ones.

use std::path::Path;

use arpanet_testkit::engine::{FakeEngine, transcript};
use tokio::net::UnixStream;

use crate::test_lab::{TestLab, block_on};

fn compare(lab: &TestLab) {
    let version = lab.docker("node1", "version -f {{.Server.APIVersion}}");
    let fake = FakeEngine::new(version["1.".len()..].parse().unwrap(), 1);
    let socket = lab.host_path("node1", Path::new("/run/docker.sock"));
    let (real, fake) = block_on(|| async {
        let real = transcript(|| async { UnixStream::connect(&socket).await.unwrap() }).await;
        (real, transcript(|| async { fake.connect().unwrap() }).await)
    });
    assert_eq!(real.len(), fake.len());
    for (real, fake) in real.iter().zip(&fake) {
        assert_eq!(real, fake);
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn matches_the_installed_engine() {
    compare(&TestLab::start_with_installed_docker(1));
}

#[arpanet_live::needs(docker, current-docker)]
#[test]
fn matches_the_current_engine() {
    compare(&TestLab::start_with_current_docker(1));
}
