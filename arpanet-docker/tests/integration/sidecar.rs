//! Sidecar containers on a real engine.

#![cfg(target_os = "linux")]

use arpanet_core::ErrorKind;
use arpanet_core::runtime::Runtime;
use arpanet_docker::{SidecarConfig, SidecarContainer};
use arpanet_lab::IMAGE;

use crate::engines::EngineFixture;

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn runs_without_a_network_and_keeps_its_volume_until_removal() {
    let fixture = EngineFixture::start().await;
    let config = &fixture.config;
    let sidecar_config =
        SidecarConfig::new("sidecar".parse().unwrap(), IMAGE).volume("sidecar", "/data");
    let sidecar = SidecarContainer::new(config, sidecar_config.clone()).unwrap();
    sidecar.remove().await.unwrap();
    sidecar.stop().await.unwrap();

    let pid = sidecar.start().await.unwrap();
    assert_eq!(sidecar.start().await.unwrap(), pid);
    let links = fixture.docker("exec sidecar ip -o link");
    assert_eq!(links.lines().count(), 1, "{links}");
    // The runtime does not list the sidecar.
    assert!(fixture.runtime.list().await.unwrap().is_empty());

    fixture.docker("exec sidecar sh -c 'echo kept > /data/file'");
    sidecar.stop().await.unwrap();
    sidecar.stop().await.unwrap();
    sidecar.start().await.unwrap();
    // A changed configuration recreates the container and keeps the data.
    let before = fixture.docker("inspect -f {{.Id}} sidecar");
    let changed = SidecarContainer::new(config, sidecar_config.mount("/run")).unwrap();
    changed.start().await.unwrap();
    let after = fixture.docker("inspect -f {{.Id}} sidecar");
    assert_ne!(before, after);
    let data = fixture.docker("exec sidecar cat /data/file");
    assert_eq!(data, "kept");
    for _ in 0..2 {
        changed.remove().await.unwrap();
        assert_eq!(fixture.docker("ps -aq"), "");
        assert_eq!(fixture.docker("volume ls -q"), "");
    }

    // A container of another client with the same name is not changed.
    fixture.docker("run -d --name sidecar $IMAGE sleep 600");
    for result in [sidecar.start().await.map(drop), sidecar.remove().await] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
        assert!(error.hint().is_some());
    }
    fixture.docker("exec sidecar true");

    // The image does not exist.
    let missing = SidecarConfig::new("other".parse().unwrap(), "registry.invalid/nothing:1");
    let missing = SidecarContainer::new(config, missing).unwrap();
    let error = missing.start().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}
