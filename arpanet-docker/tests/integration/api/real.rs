//! Tests with a real engine and the `docker` command.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use arpanet_docker::{ContainerDns, DockerApi, DockerApiConfig, DockerConfig};
use arpanet_lab::{DockerVariant, Engine, IMAGE, StopMode};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::engines::{arguments, default_variant};

const DOCKER: &str = "/usr/bin/docker";

struct RealEngineFixture {
    engine: Engine,
    api: DockerApi,
}

impl RealEngineFixture {
    async fn new() -> Self {
        Self::with_variant(default_variant()).await
    }

    async fn with_variant(variant: DockerVariant) -> Self {
        let engine = Engine::start_variant(variant).await.unwrap();
        let address = ["addr", "add", "10.254.2.12/32", "dev", "lo"];
        let added = engine.command("ip").args(address).status();
        assert!(added.unwrap().success());
        let bind = || std::net::TcpListener::bind("10.254.2.12:2375");
        let listener = engine.namespace().unwrap().run(bind).unwrap().unwrap();
        let dns = ContainerDns::default()
            .overlay_servers(["169.254.1.1".parse().unwrap()])
            .search_domains(["service.consul".to_owned()]);
        let config = DockerConfig::default().socket(engine.socket());
        let config = DockerApiConfig::new(&config).dns(dns);
        let api = DockerApi::serve(listener, config).unwrap();
        Self { engine, api }
    }

    fn docker(&self, args: &str) -> Command {
        let mut command = self.engine.command(DOCKER);
        command
            .args(["-H", "tcp://10.254.2.12:2375"])
            .args(arguments(args))
            .env("DOCKER_BUILDKIT", "0");
        command
    }

    /// Runs a `docker` command that succeeds, and returns its output.
    fn docker_output(&self, args: &str) -> String {
        let output = String::from_utf8(self.docker_bytes(args, &[])).unwrap();
        output.trim().to_owned()
    }

    fn docker_bytes(&self, args: &str, input: &[u8]) -> Vec<u8> {
        let output = run_with_input(self.docker(args), input);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{args:?}: {error}");
        output.stdout
    }
}

fn run_with_input(mut command: Command, input: &[u8]) -> Output {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // The command can exit before it has read all input.
        scope.spawn(move || drop(stdin.write_all(input)));
        child.wait_with_output().unwrap()
    })
}

/// Returns ten megabytes of random data.
fn random_bytes() -> Vec<u8> {
    let mut bytes = vec![0; 10 << 20];
    SmallRng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn streams_data_in_both_directions() {
    let fixture = RealEngineFixture::new().await;
    let data = random_bytes();
    let received = fixture.docker_bytes("run --rm -i $IMAGE cat", &data);
    assert!(
        received == data,
        "{} bytes of {} came back",
        received.len(),
        data.len()
    );

    let script = "echo first; while [ ! -e /tmp/end ]; do sleep 0.1; done; echo last";
    fixture.docker_output(&format!("run -d --name w1 $IMAGE sh -c '{script}'"));
    let failing = fixture.docker("exec w1 sh -c 'echo out; echo err >&2; exit 42'");
    let failed = run_with_input(failing, &[]);
    assert_eq!(failed.status.code(), Some(42));
    assert_eq!(
        (&failed.stdout[..], &failed.stderr[..]),
        (&b"out\n"[..], &b"err\n"[..])
    );
    let received = fixture.docker_bytes("exec -i w1 cat", &data);
    assert!(received == data);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("noise");
    std::fs::write(&file, &data).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(directory.path()).args(["-c", "noise"]);
    let archive = run_with_input(tar, &[]);
    fixture.docker_bytes("cp - w1:/tmp", &archive.stdout);
    let received = fixture.docker_bytes("cp w1:/tmp/noise -", &[]);
    let mut blocks = received.windows(4096).step_by(512);
    assert!(blocks.any(|block| block == &data[..4096]));
    assert!(received.len() > data.len());

    let following = fixture.docker("logs -f w1");
    let reader = tokio::task::spawn_blocking(move || run_with_input(following, &[]));
    fixture.docker_output("exec w1 touch /tmp/end");
    assert_eq!(reader.await.unwrap().stdout, b"first\nlast\n");
    fixture.api.stop().await;
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn builds_an_image() {
    // Newer clients need the plugin buildx for BuildKit.
    let fixture = RealEngineFixture::with_variant(DockerVariant::default()).await;
    let directory = tempfile::tempdir().unwrap();
    let file = format!(
        "FROM {IMAGE}\nCOPY noise /noise\nRUN wc -c < /noise > /count\nCMD [\"cat\", \"/count\"]\n"
    );
    std::fs::write(directory.path().join("Dockerfile"), file).unwrap();
    std::fs::write(directory.path().join("noise"), random_bytes()).unwrap();
    let context = Command::new("tar")
        .arg("-C")
        .arg(directory.path())
        .args(["-c", "Dockerfile", "noise"])
        .output()
        .unwrap()
        .stdout;
    fixture.docker_bytes("build -t built -", &context);
    assert_eq!(fixture.docker_output("run --rm built"), "10485760");

    // A BuildKit session is an upgraded stream on which the engine sends requests.
    let mut session = fixture.docker("build --no-cache -t again -");
    session.env("DOCKER_BUILDKIT", "1");
    let output = run_with_input(session, &context);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fixture.docker_output("run --rm again"), "10485760");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn creates_overlay_containers_with_cluster_dns() {
    let fixture = RealEngineFixture::new().await;
    let dns = "{{json .HostConfig.Dns}} {{json .HostConfig.DnsSearch}}";
    let cluster_dns = r#"["169.254.1.1"] ["service.consul"]"#;
    for (options, expected) in [
        ("--label arpanet.net=10.1.0.0/16", cluster_dns),
        ("-e WEAVE_CIDR=10.1.0.0/16", cluster_dns),
        (
            "--label arpanet.net=shop --dns 8.8.8.8",
            r#"["8.8.8.8"] []"#,
        ),
        ("--label arpanet.net=shop --net host", "[] []"),
        ("", "[] []"),
    ] {
        let id = fixture.docker_output(&format!("create {options} $IMAGE true"));
        let actual = fixture.docker_output(&format!("inspect -f '{dns}' {id}"));
        assert_eq!(actual, expected, "{options}");
    }
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_a_stopped_engine_to_the_client() {
    let mut fixture = RealEngineFixture::new().await;
    fixture.engine.stop(StopMode::Graceful).await.unwrap();
    let output = run_with_input(fixture.docker("ps"), &[]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("the docker engine of this node"),
        "{error}"
    );
    fixture.engine.start_again().await.unwrap();
    fixture.docker_output("ps");
}
