//! Settings of images have no effect. Tested with real engines.

#![cfg(target_os = "linux")]

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use arpanet_core::addr::PluginBlock;
use arpanet_core::runtime::{Container, Runtime};
use arpanet_docker::DockerRuntime;
use arpanet_lab::{DockerVariant, IMAGE};
use arpanet_testkit::prerequisites::current_docker;

use crate::engines::{EngineFixture, shell};

const NET: &str = "10.1.0.0/16";

/// Starts a container as another client. The arguments end with the image.
async fn run(fixture: &EngineFixture, name: &str, arguments: &str) -> Container {
    fixture.docker(&format!("run -d --name {name} {arguments} sleep 600"));
    let name = name.parse().unwrap();
    fixture.runtime.inspect(&name).await.unwrap()
}

fn has_no_settings(container: &Container) -> bool {
    let spec = &container.spec;
    spec.nets.is_empty()
        && spec.service.is_none()
        && spec.plugin.is_none()
        && !spec.labels.keys().any(|name| name.starts_with("arpanet."))
}

/// Uses an image that was committed from a container of arpanet2, with additional labels and a variable.
async fn check_image_settings_are_ignored(fixture: &EngineFixture) {
    let mut spec = shell("w1", "exec sleep 600")
        .service("postgres".parse().unwrap(), 5432)
        .label("arpanet.logical-time", "1");
    spec.plugin = PluginBlock::new(241);
    let created = fixture.runtime.create(&spec).await.unwrap();
    assert_eq!(created.spec, spec);
    fixture.docker(
        "commit --change 'LABEL arpanet.plugin=241' --change 'LABEL arpanet.net=10.1.0.0/16' \
         --change 'ENV WEAVE_CIDR=10.3.0.9/8' w1 evil",
    );
    fixture.runtime.remove(&created.name).await.unwrap();

    // `w1` is the name in the copied spec.
    for name in ["w1", "w2"] {
        let container = run(fixture, name, "evil").await;
        assert!(has_no_settings(&container), "{:?}", container.spec);
        let [problem] = &container.problems[..] else {
            panic!("{:?}", container.problems)
        };
        assert!(problem.contains("arpanet.plugin") && problem.contains("WEAVE_CIDR"));
    }

    // Only the settings of the creator take effect.
    let other = run(fixture, "w3", "--label arpanet.net=shop evil").await;
    assert_eq!(other.spec.nets, ["shop".parse().unwrap()]);
    assert_eq!(other.spec.plugin, None);
    let same = run(fixture, "w4", &format!("--label arpanet.net={NET} evil")).await;
    assert!(has_no_settings(&same), "{:?}", same.spec);
    let spaced = run(fixture, "w5", &format!("--label 'arpanet.net={NET} ' evil")).await;
    assert_eq!(spaced.spec.nets, [NET.parse().unwrap()]);
    spec.image = Some("evil".to_owned());
    spec.name = Some("w6".parse().unwrap());
    assert_eq!(fixture.runtime.create(&spec).await.unwrap().spec, spec);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn classic_store_ignores_settings_of_images() {
    let fixture = EngineFixture::start_variant(DockerVariant::new(current_docker())).await;
    check_image_settings_are_ignored(&fixture).await;

    // If the image is gone, the settings of the creator cannot be distinguished from those of the image.
    fixture.docker("commit --change 'LABEL arpanet.tags=x' w3 other");
    let started = run(&fixture, "w7", "--label arpanet.plugin=242 other").await;
    assert_eq!(started.spec.plugin, PluginBlock::new(242));
    fixture.docker("kill w7");
    fixture.docker("rmi -f other");
    let later = DockerRuntime::open(fixture.config.clone()).unwrap();
    let unknown = later.inspect(&started.name).await.unwrap();
    assert!(has_no_settings(&unknown), "{:?}", unknown.spec);
    assert_eq!(unknown.problems.len(), 1, "{:?}", unknown.problems);
    let listed = later.list().await.unwrap();
    assert!(listed.iter().any(|other| other.name == started.name));
}

/// Tests multi-platform images, which are Docker's default since version 29.
#[arpanet_live::needs(docker, current-docker)]
#[tokio::test(flavor = "multi_thread")]
async fn containerd_store_ignores_settings_of_images() {
    let fixture = EngineFixture::start().await;
    let store = fixture.docker("info -f {{.DriverStatus}}");
    assert!(store.contains("io.containerd.snapshotter"), "{store}");
    check_image_settings_are_ignored(&fixture).await;
}

#[arpanet_live::needs(podman)]
#[tokio::test(flavor = "multi_thread")]
async fn podman_ignores_settings_of_images() {
    check_image_settings_are_ignored(&EngineFixture::start_podman().await).await;
}

/// Docker's classic builder passes the arguments of a Dockerfile as variables that the image does not have.
#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn ignores_build_arguments() {
    let fixture = EngineFixture::start().await;
    let mut build = fixture.engine.command("env");
    build.args(["DOCKER_BUILDKIT=0", "/usr/bin/docker", "build", "-"]);
    let mut build = build.stdin(Stdio::piped()).spawn().unwrap();
    let file = format!("FROM {IMAGE}\nARG WEAVE_CIDR=10.3.0.9/8\nRUN sleep 600\n");
    let mut input = build.stdin.take().unwrap();
    input.write_all(file.as_bytes()).unwrap();
    drop(input);
    let listed = async {
        loop {
            if let [container] = &fixture.runtime.list().await.unwrap()[..] {
                return container.clone();
            }
        }
    };
    let container = tokio::time::timeout(Duration::from_secs(60), listed).await;
    build.kill().unwrap();
    build.wait().unwrap();
    let container = container.unwrap();
    assert!(has_no_settings(&container), "{:?}", container.spec);
    assert_eq!(container.problems.len(), 1, "{:?}", container.problems);
}
