//! The plugin socket proxy: engines never wait for a missing agent, and deferred requests are handled when it returns.

use std::path::Path;
use std::time::{Duration, Instant};

use arpanet_docker::driver::{self, PluginProxyConfig};
use arpanet_lab::StopMode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

use crate::driver::fixture::{DriverFixture, SHOP};

/// An engine waits 45 s for a missing plugin.
const LIMIT: Duration = Duration::from_secs(20);

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn removes_but_does_not_start_containers_without_an_agent() {
    let mut fixture = DriverFixture::start_with_proxy(Duration::from_secs(1)).await;
    fixture.create_network("shop", SHOP);
    fixture.create_network("back", "10.2.0.0/16");
    fixture.run_sleep("--name c1");
    fixture.run_sleep("--name c2");
    fixture.agent.stop();

    let started = Instant::now();
    fixture.docker("rm -f c1");
    fixture.docker("network rm back");
    let message = fixture.docker_error("run --rm --network shop $IMAGE true");
    assert!(message.contains("arpanet2 start"), "{message}");
    fixture.docker("exec c2 ping -c1 -W2 169.254.1.1");
    assert!(started.elapsed() < LIMIT, "{:?}", started.elapsed());
    // The requests are only deferred.
    assert_eq!(fixture.cluster.link_count().await, 2);
    assert_eq!(fixture.cluster.networks().len(), 2);

    fixture.agent.start().await;
    assert_eq!(fixture.cluster.link_count().await, 1);
    assert_eq!(fixture.cluster.networks(), [SHOP.parse().unwrap()]);
    assert_eq!(fixture.cluster.reserved().len(), 1);
    fixture.docker("run --rm --network shop $IMAGE true");
    assert_eq!(fixture.cluster.link_count().await, 1);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn restarts_containers_when_the_engine_starts_before_the_agent() {
    let mut fixture = DriverFixture::start_with_proxy(Duration::from_secs(60)).await;
    fixture.create_network("shop", SHOP);
    fixture.run_sleep("--name c1 --restart always --ip 10.1.0.5");
    fixture.run_sleep("--name c2");
    fixture.agent.stop();
    fixture.engine.stop(StopMode::Kill).await.unwrap();

    // As after a reboot, the engine does not respond until its containers have started, and these wait for the agent.
    let mut agent = fixture.agent;
    let agent = tokio::spawn(async move {
        agent.wait_for_request().await;
        agent.start().await;
        agent
    });
    fixture.engine.start_again().await.unwrap();
    fixture.agent = agent.await.unwrap();
    fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
    assert_eq!(fixture.cluster.reserved(), ["10.1.0.5/16".parse().unwrap()]);
    assert_eq!(fixture.cluster.link_count().await, 1);
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn an_engine_starts_without_an_agent() {
    let mut fixture = DriverFixture::start_with_proxy(Duration::from_secs(1)).await;
    fixture.create_network("shop", SHOP);
    fixture.run_sleep("--name c1 --restart always");
    fixture.run_sleep("--name c2");
    fixture.agent.stop();
    fixture.engine.stop(StopMode::Kill).await.unwrap();
    let started = Instant::now();
    fixture.engine.start_again().await.unwrap();
    assert!(started.elapsed() < LIMIT, "{:?}", started.elapsed());
    fixture.agent.start().await;
    assert_eq!(fixture.cluster.link_count().await, 0);
    fixture.docker("start c1");
    fixture.docker("exec c1 ping -c1 -W2 169.254.1.1");
}

#[arpanet_live::needs(docker)]
#[tokio::test(flavor = "multi_thread")]
async fn a_new_proxy_replaces_the_old_one_and_can_be_stopped() {
    let mut fixture = DriverFixture::start_with_proxy(Duration::from_secs(1)).await;
    let socket = fixture.plugin_socket();
    assert_eq!(
        driver::proxy_version(&socket).await.as_deref(),
        Some(env!("CARGO_PKG_VERSION"))
    );
    fixture.create_network("shop", SHOP);
    fixture.start_proxy(Duration::from_secs(1)).await;
    fixture.docker("run --rm --network shop $IMAGE true");
    fixture.docker("network rm shop");
    driver::stop_proxy(&socket).await.unwrap();
    assert_eq!(driver::proxy_version(&socket).await, None);
    assert!(!socket.exists());
    driver::stop_proxy(&socket).await.unwrap();
}

/// Sends a request of the engine to a socket. The result is the whole response.
async fn send_request(
    socket: &Path,
    method: &str,
    body: &str,
) -> impl Future<Output = String> + use<> {
    let mut stream = UnixStream::connect(socket).await.unwrap();
    let length = body.len();
    let request = format!("POST /{method} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    async move {
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }
}

/// Starts a proxy with its files in this directory. The task ends with the proxy.
async fn spawn_proxy(directory: &Path) -> JoinHandle<()> {
    let [socket, agent, journal] = ["plugin", "agent", "journal"].map(|name| directory.join(name));
    let config = PluginProxyConfig::new(socket, agent, journal).agent_start_timeout(LIMIT);
    let (ready, is_ready) = tokio::sync::oneshot::channel();
    let proxy = driver::run_proxy(config, || ready.send(()).unwrap());
    let proxy = tokio::spawn(async { proxy.await.unwrap() });
    is_ready.await.unwrap();
    proxy
}

#[tokio::test]
async fn explains_a_request_that_the_engine_repeats_without_its_body() {
    let directory = tempfile::tempdir().unwrap();
    let _proxy = spawn_proxy(directory.path()).await;
    let socket = directory.path().join("plugin");
    for (method, expected) in [
        ("NetworkDriver.Join", "run the command again"),
        ("NetworkDriver.DeleteEndpoint", "\r\n{}"),
        ("Plugin.Activate", "IpamDriver"),
    ] {
        let response = send_request(&socket, method, "").await.await;
        assert!(response.contains(expected), "{response}");
    }
    assert!(!directory.path().join("journal").exists());
}

#[tokio::test]
async fn a_replaced_proxy_ends_only_after_its_requests() {
    let directory = tempfile::tempdir().unwrap();
    let agent = UnixListener::bind(directory.path().join("agent")).unwrap();
    let mut old_proxy = spawn_proxy(directory.path()).await;
    let response = send_request(&directory.path().join("plugin"), "NetworkDriver.Join", "{}").await;
    let (mut forwarded, _) = agent.accept().await.unwrap();
    assert_ne!(forwarded.read(&mut [0; 1024]).await.unwrap(), 0);
    let _new_proxy = spawn_proxy(directory.path()).await;
    let ended = tokio::time::timeout(Duration::from_millis(300), &mut old_proxy).await;
    assert!(ended.is_err());
    forwarded
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue")
        .await
        .unwrap();
    assert!(response.await.ends_with("true"));
    old_proxy.await.unwrap();
}
