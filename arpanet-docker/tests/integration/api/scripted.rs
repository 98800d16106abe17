//! Tests with an engine on a unix socket whose responses the test controls.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use arpanet_docker::{ContainerDns, DockerApi, DockerApiConfig, DockerConfig};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(20);

struct ScriptedEngineFixture {
    directory: TempDir,
    engine: Option<UnixListener>,
    api: DockerApi,
}

impl ScriptedEngineFixture {
    fn new() -> Self {
        Self::with(|config| config.allowed_sources(["127.0.0.0/8".parse().unwrap()]))
    }

    fn with(change: impl FnOnce(DockerApiConfig) -> DockerApiConfig) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let engine = UnixListener::bind(&socket).unwrap();
        let dns = ContainerDns::default()
            .overlay_servers([Ipv4Addr::new(169, 254, 1, 1)])
            .bridge_servers([Ipv4Addr::new(172, 17, 0, 1)]);
        let config = DockerApiConfig::new(&DockerConfig::default().socket(&socket)).dns(dns);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let api = DockerApi::serve(listener, change(config)).unwrap();
        Self {
            directory,
            engine: Some(engine),
            api,
        }
    }

    fn address(&self) -> SocketAddr {
        self.api.address()
    }

    /// Sends text from a new client.
    async fn send(&self, text: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.address()).await.unwrap();
        write(&mut client, text).await;
        client
    }

    /// Accepts the next connection to the engine.
    async fn accept(&self) -> UnixStream {
        let accepting = self.engine.as_ref().unwrap().accept();
        timeout(TIMEOUT, accepting).await.unwrap().unwrap().0
    }

    /// Connects a client and sends `text`. Returns both ends of the connection after the engine has received it.
    async fn connect(&self, text: &str) -> (TcpStream, UnixStream) {
        let client = self.send(text).await;
        let mut engine = self.accept().await;
        expect_text(&mut engine, text).await;
        (client, engine)
    }
}

async fn write(to: &mut (impl AsyncWrite + Unpin), text: &str) {
    to.write_all(text.as_bytes()).await.unwrap();
}

/// Reads exactly this text.
async fn expect_text(from: &mut (impl AsyncRead + Unpin), text: &str) {
    let mut read = vec![0; text.len()];
    timeout(TIMEOUT, from.read_exact(&mut read))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&read), text);
}

/// Reads until the end of the stream.
async fn read_to_end(from: &mut (impl AsyncRead + Unpin)) -> String {
    let mut read = Vec::new();
    timeout(TIMEOUT, from.read_to_end(&mut read))
        .await
        .expect("the other side has not closed the stream")
        .unwrap();
    String::from_utf8(read).unwrap()
}

const UPGRADE: &str = "POST /v1.41/containers/a/attach HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
const UPGRADED: &str = "HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";

#[tokio::test]
async fn an_upgraded_stream_closes_each_direction_separately() {
    let fixture = ScriptedEngineFixture::new();
    let (mut client, mut engine) = fixture.connect(UPGRADE).await;
    write(&mut engine, UPGRADED).await;
    expect_text(&mut client, UPGRADED).await;
    write(&mut client, "P").await;
    expect_text(&mut engine, "P").await;
    write(&mut client, "OST what looks like a head").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut engine).await, "OST what looks like a head");
    write(&mut engine, "and a response").await;
    drop(engine);
    assert_eq!(read_to_end(&mut client).await, "and a response");

    let (mut client, mut engine) = fixture.connect(UPGRADE).await;
    write(&mut engine, "output").await;
    engine.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "output");
    write(&mut client, "still listening").await;
    expect_text(&mut engine, "still listening").await;
    drop(client);
    assert_eq!(read_to_end(&mut engine).await, "");
}

#[tokio::test]
async fn forwards_pipelined_requests_on_one_connection() {
    let fixture = ScriptedEngineFixture::new();
    let get = "GET /v1.41/info HTTP/1.1\r\nHost: docker\r\nX-Odd:  Kept\r\n\r\n";
    let (mut client, mut engine) = fixture.connect(get).await;
    let chunked = "PUT /v1.41/containers/a/archive?path=/ HTTP/1.1\r\nHost: docker\r\nTransfer-Encoding: chunked\r\n\r\n\
        5;a=b\r\nhello\r\n0\r\nT: 1\r\n\r\n";
    let sized = "POST /v1.41/build HTTP/1.1\r\nHost: docker\r\nContent-Length: 5\r\n\r\nhello";
    let all = [chunked, sized, get, chunked].concat();
    write(&mut client, &all).await;
    expect_text(&mut engine, &all).await;
    let create = "POST /v1.41/containers/create?name=a HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 13\r\n\r\n{\"Image\":\"a\"}";
    write(&mut client, &[create, get].concat()).await;
    let body = r#"{"Image":"a","HostConfig":{"Dns":["172.17.0.1"]}}"#;
    let length = body.len();
    let head = format!(
        "POST /v1.41/containers/create?name=a HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    );
    expect_text(&mut engine, &[&head, body, get].concat()).await;
}

#[tokio::test]
async fn forwards_targets_with_quotes_and_long_targets() {
    let fixture = ScriptedEngineFixture::new();
    let with_quotes = r#"GET /containers/json?filters={"status":["exited"]}"#;
    let long = format!("POST /build?buildargs={}", "x".repeat(64 << 10));
    for line in [with_quotes, &long] {
        let request = format!("{line} HTTP/1.1\r\nHost: docker\r\n\r\n");
        let (_client, _engine) = fixture.connect(&request).await;
    }
}

#[tokio::test]
async fn adds_dns_to_chunked_and_delayed_bodies() {
    let fixture = ScriptedEngineFixture::new();
    let body = r#"{"Image":"a","HostConfig":{"Dns":["172.17.0.1"]}}"#;
    let changed = format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let chunked = "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";
    let (mut client, mut engine) = fixture.connect(chunked).await;
    write(&mut client, "3\r\n{\"I\r\na\r\nmage\":\"a\"}\r\n0\r\n\r\n").await;
    expect_text(&mut engine, &changed).await;

    let expecting = "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 13\r\nExpect: 100-continue\r\n\r\n";
    let mut client = fixture.send(expecting).await;
    let mut engine = fixture.accept().await;
    let head = "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n";
    expect_text(&mut engine, head).await;
    write(&mut engine, "HTTP/1.1 100 Continue\r\n\r\n").await;
    expect_text(&mut client, "HTTP/1.1 100 Continue\r\n\r\n").await;
    write(&mut client, "{\"Image\":\"a\"}").await;
    expect_text(&mut engine, &changed).await;
}

#[tokio::test]
async fn asks_the_engine_for_the_driver_of_a_network() {
    let fixture = ScriptedEngineFixture::new();
    let head = "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json";
    let create = |body: &str| format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let bridge_dns = r#","Dns":["172.17.0.1"]"#;
    for (network, dns) in [
        (r#"{"Name":"shop","Driver":"arpanet"}"#, ""),
        (r#"{"Name":"shop","Driver":"bridge"}"#, bridge_dns),
        (r#"{"message":"network shop not found"}"#, bridge_dns),
    ] {
        let request = create(r#"{"HostConfig":{"NetworkMode":"shop"}}"#);
        let _client = fixture.send(&request).await;
        let mut create_request = fixture.accept().await;
        let mut network_request = fixture.accept().await;
        let expected = "GET /networks/shop HTTP/1.1\r\naccept: */*\r\nhost: docker\r\n\r\n";
        expect_text(&mut network_request, expected).await;
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{network}");
        write(&mut network_request, &response).await;
        drop(network_request);
        let body = format!(r#"{{"HostConfig":{{"NetworkMode":"shop"{dns}}}}}"#);
        expect_text(&mut create_request, &create(&body)).await;
    }
}

#[tokio::test]
async fn forwards_invalid_create_requests_unchanged() {
    let fixture = ScriptedEngineFixture::new();
    for request in [
        "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 7\r\n\r\n{\"Image",
        "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 0\r\n\r\n",
        "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{\"I\r\n0\r\n\r\n",
        "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 99999999\r\n\r\n{\"Image\"",
        "POST /exec/a/start HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 16\r\n\r\n{\"Detach\":false}raw",
        "POST /exec/a/start HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 15\r\n\r\n{\"Detach\":true}GET / HTTP/1.1\r\nHost: docker\r\n\r\n",
    ] {
        let (_client, _engine) = fixture.connect(request).await;
    }
    let cut = "POST /containers/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: 99\r\n\r\n{\"Image";
    let mut client = fixture.send(cut).await;
    client.shutdown().await.unwrap();
    let mut engine = fixture.accept().await;
    assert_eq!(read_to_end(&mut engine).await, cut);
}

#[tokio::test]
async fn forwards_an_early_error_response_and_the_end_of_the_engine() {
    let fixture = ScriptedEngineFixture::new();
    let (mut client, mut engine) = fixture
        .connect("GET /events HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await;
    write(&mut engine, "HTTP/1.1 200 OK\r\n\r\nhalf").await;
    drop(engine);
    assert_eq!(
        read_to_end(&mut client).await,
        "HTTP/1.1 200 OK\r\n\r\nhalf"
    );

    let head = "POST /build HTTP/1.1\r\nHost: docker\r\nContent-Length: 50000000\r\n\r\n";
    let (client, mut engine) = fixture.connect(head).await;
    let (mut reader, mut writer) = client.into_split();
    // More than all buffers can hold, so some of it is never read.
    let sending = tokio::spawn(async move { writer.write_all(&vec![b'x'; 50_000_000]).await });
    let error_response = "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n";
    write(&mut engine, error_response).await;
    drop(engine);
    expect_text(&mut reader, error_response).await;
    drop(reader);
    let _ = timeout(TIMEOUT, sending)
        .await
        .expect("the rest of the body is not discarded");
}

#[tokio::test]
async fn closes_the_engine_connection_when_the_client_disconnects() {
    let fixture = ScriptedEngineFixture::new();
    // The client disconnects within a body, within a response, and on an idle stream.
    let (client, mut engine) = fixture
        .connect(
            "PUT /containers/x/archive HTTP/1.1\r\nHost: docker\r\nContent-Length: 99\r\n\r\nhalf",
        )
        .await;
    drop(client);
    assert_eq!(read_to_end(&mut engine).await, "");

    let (client, mut engine) = fixture
        .connect("GET /logs HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await;
    drop(client);
    let endless = async { while engine.write_all(&[b'x'; 65_536]).await.is_ok() {} };
    timeout(TIMEOUT, endless)
        .await
        .expect("the engine can still send");

    let (client, mut engine) = fixture.connect(UPGRADE).await;
    client.set_zero_linger().unwrap();
    drop(client);
    assert_eq!(read_to_end(&mut engine).await, "");
}

#[tokio::test]
async fn applies_backpressure_and_detects_a_reset() {
    let fixture = ScriptedEngineFixture::new();
    let (client, engine) = fixture.connect(UPGRADE).await;
    let (_reader, mut writer) = engine.into_split();
    let mut sent = 0;
    // Nobody reads, so only the buffers limit how much can be sent.
    while let Ok(written) = timeout(Duration::from_millis(300), writer.write(&[0; 65_536])).await {
        sent += written.unwrap();
        assert!(sent < 64 << 20, "the proxy buffers too much");
    }
    client.set_zero_linger().unwrap();
    drop(client);
    let writing = async { while writer.write(&[0; 65_536]).await.is_ok() {} };
    timeout(TIMEOUT, writing)
        .await
        .expect("the reset was not detected");
}

#[tokio::test]
async fn responds_503_until_the_engine_is_back() {
    let mut fixture = ScriptedEngineFixture::new();
    drop(fixture.engine.take());
    let get = "GET /info HTTP/1.1\r\nHost: docker\r\n\r\n";
    let mut client = fixture.send(get).await;
    let response = read_to_end(&mut client).await;
    assert!(
        response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"),
        "{response}"
    );
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    let message = body["message"].as_str().unwrap();
    assert!(
        message.contains("docker engine") && message.contains("docker.sock"),
        "{message}"
    );

    let socket = fixture.directory.path().join("docker.sock");
    std::fs::remove_file(&socket).unwrap();
    fixture.engine = Some(UnixListener::bind(&socket).unwrap());
    fixture.connect(get).await;
}

#[tokio::test]
async fn rejects_sources_outside_the_system_subnets() {
    let fixture = ScriptedEngineFixture::with(|config| config);
    let mut client = fixture
        .send("GET /info HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await;
    let response = read_to_end(&mut client).await;
    assert!(
        response.starts_with("HTTP/1.1 403 Forbidden\r\n"),
        "{response}"
    );
    assert!(
        response
            .ends_with(r#"{"message":"127.0.0.1 has no access to the docker API of this node"}"#),
        "{response}"
    );
}

/// Sends a request that is rejected, after an accepted one on the same connection. Returns the status and the message.
async fn send_rejected(fixture: &ScriptedEngineFixture, request: &str) -> (String, String) {
    let get = "GET /info HTTP/1.1\r\nHost: docker\r\n\r\n";
    let (mut client, mut engine) = fixture.connect(get).await;
    let response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
    write(&mut engine, response).await;
    expect_text(&mut client, response).await;
    write(&mut client, request).await;
    assert_eq!(read_to_end(&mut engine).await, "", "{request:?}");
    drop(engine);
    let response = read_to_end(&mut client).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    let status = head.lines().next().unwrap().replace("HTTP/1.1 ", "");
    (status, body["message"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn rejects_requests_that_no_docker_client_sends() {
    let fixture = ScriptedEngineFixture::with(|config| {
        let config = config.allowed_sources(["127.0.0.0/8".parse().unwrap()]);
        config.dns_names(["docker.service.consul".to_owned()])
    });
    let create = "POST /containers/create HTTP/1.1\r\nHost: docker\r\n";
    for (request, status, text) in [
        ("GET /info HTTP/1.1\r\nHost: evil.example:2375\r\n\r\n".to_owned(), "403 Forbidden", "the host \"evil.example:2375\""),
        ("GET /info HTTP/1.1\r\n\r\n".to_owned(), "400 Bad Request", "exactly one Host"),
        ("GET /info HTTP/1.1\r\nHost: docker\r\nHost: docker\r\n\r\n".to_owned(), "400 Bad Request", "exactly one Host"),
        ("GET /info HTTP/1.0\r\nHost: docker\r\n\r\n".to_owned(), "400 Bad Request", "HTTP/1.1"),
        ("GET http://docker/info HTTP/1.1\r\nHost: docker\r\n\r\n".to_owned(), "400 Bad Request", "not a path"),
        ("GET /info HTTP/1.1\r\nHost: docker\r\norigin: null\r\n\r\n".to_owned(), "403 Forbidden", "header origin"),
        ("GET /info HTTP/1.1\r\nHost: docker\r\nReferer: http://a/\r\n\r\n".to_owned(), "403 Forbidden", "header Referer"),
        ("GET /info HTTP/1.1\r\nHost: docker\r\nAccept-Language: en\r\n\r\n".to_owned(), "403 Forbidden", "header Accept-Language"),
        ("GET /info HTTP/1.1\r\nHost: docker\r\nSec-Fetch-Mode: no-cors\r\n\r\n".to_owned(), "403 Forbidden", "header Sec-Fetch-Mode"),
        (format!("{create}Content-Length: 2\r\n\r\n{{}}"), "415 Unsupported Media Type", "no content type"),
        (format!("{create}Content-Type: text/plain\r\nContent-Length: 2\r\n\r\n{{}}"), "415 Unsupported Media Type", "\"text/plain\""),
        ("POST /build HTTP/1.1\r\nHost: docker\r\nContent-Type: multipart/form-data; boundary=a\r\nContent-Length: 1\r\n\r\na".to_owned(), "415 Unsupported Media Type", "x-tar"),
        ("no http\n".to_owned(), "400 Bad Request", "is not HTTP/1"),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(), "400 Bad Request", "is not HTTP/1"),
    ] {
        let (found, message) = send_rejected(&fixture, &request).await;
        assert_eq!(found, status, "{request:?}: {message}");
        assert!(message.contains(text) && message.contains("; hint: "), "{message}");
    }
    // The API's own address and names are accepted, and the hosts that clients send through a tunnel.
    let port = fixture.address().port();
    for host in [
        &format!("127.0.0.1:{port}"),
        "docker.service.consul",
        "api.moby.localhost",
    ] {
        let get = format!("GET /info HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let (_client, _engine) = fixture.connect(&get).await;
    }
}

#[tokio::test]
async fn rejects_a_request_hidden_in_a_malformed_chunk() {
    let fixture = ScriptedEngineFixture::new();
    let head = "POST /build HTTP/1.1\r\nHost: docker\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na";
    let (mut client, mut engine) = fixture.connect(head).await;
    let hidden = "GET /info HTTP/1.1\r\nHost: evil.example\r\n\r\n";
    write(&mut client, hidden).await;
    assert_eq!(read_to_end(&mut engine).await, "");
    drop(engine);
    let response = read_to_end(&mut client).await;
    assert!(response.contains("a malformed chunk"), "{response}");
}

#[tokio::test]
async fn closes_all_connections_on_stop() {
    let fixture = ScriptedEngineFixture::new();
    let (mut client, mut engine) = fixture.connect(UPGRADE).await;
    fixture.api.stop().await;
    fixture.api.stop().await;
    assert_eq!(read_to_end(&mut engine).await, "");
    let _ = timeout(TIMEOUT, client.read(&mut [0; 1]))
        .await
        .expect("the connection is still open");
    TcpStream::connect(fixture.address()).await.unwrap_err();
}
