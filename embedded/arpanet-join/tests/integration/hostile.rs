//! Attacks and failures: invalid bytes to either side, a man in the middle, password guesses, and cancelled joins.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::test_seed::proxy::{ByteChange, TamperingProxy};
use crate::test_seed::{PASSWORD, TestSeed, admission, admission_with, config, info, join};
use arpanet_core::admission::Seed;
use arpanet_core::roster::Role;
use arpanet_core::{Error, ErrorKind};
use arpanet_join::JoinAdmission;
use proptest::prelude::{ProptestConfig, Strategy, any, prop, prop_assert, prop_oneof};
use proptest::test_runner::TestRunner;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

const PREAMBLE: &[u8] = b"arpanet2\0\x01\0\0";
const HELLO: &[u8] = br#"{"node":"0.2","seed":"0.1"}"#;
/// Exceeds the duration of every step, even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn frame(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap();
    [&length.to_be_bytes(), body].concat()
}

/// Generates invalid messages. Some start like valid ones.
fn arbitrary_peer_bytes() -> impl Strategy<Value = Vec<u8>> {
    let noise = || prop::collection::vec(any::<u8>(), 0..300);
    let json = prop::sample::select(vec![
        "{}",
        "null",
        "[[[[[[[[",
        r#"{"node":"9.999","seed":"0.1"}"#,
        r#"{"offer":{}}"#,
        r#"{"offer":{"node":"0.1","cluster":"","kdf":{"memory_kib":4294967295,"passes":1,"lanes":1},"salt":[],"pake":[]}}"#,
        r#"{"wrong_node":{"node":"0.1"}}"#,
        r#"{"not_admitting":{"node":"0.1","servers":[]}}"#,
        r#"{"rate_limited":{"retry_after_ms":18446744073709551615}}"#,
        r#"{"pake":[1,2,3],"confirmation":[0]}"#,
        r#"{"accepted":{"confirmation":[0]}}"#,
        r#""wrong_password""#,
    ]);
    let frames = prop::collection::vec(
        prop_oneof![
            noise().boxed(),
            json.prop_map(|text| text.as_bytes().to_vec()).boxed()
        ],
        0..4,
    )
    .prop_map(|bodies| {
        bodies
            .iter()
            .flat_map(|body| frame(body))
            .collect::<Vec<u8>>()
    });
    prop_oneof![
        noise(),
        noise().prop_map(|noise| [PREAMBLE, &noise].concat()),
        frames.prop_map(|frames| [PREAMBLE, &frames].concat()),
        noise().prop_map(|noise| [PREAMBLE, &frame(HELLO), &noise].concat()),
        noise().prop_map(|noise| [PREAMBLE, &frame(HELLO), &frame(&noise)].concat()),
    ]
}

#[test]
fn a_seed_admits_nodes_after_any_invalid_input() {
    let runtime = runtime();
    let test_seed = runtime.block_on(TestSeed::new());
    let endpoint = test_seed.endpoint();
    let mut runner = TestRunner::new(ProptestConfig::with_cases(128));
    runner
        .run(&arbitrary_peer_bytes(), |bytes| {
            let exchange = async {
                let mut stream = TcpStream::connect(endpoint).await?;
                // The seed can close the connection before it has received everything.
                let _ = stream.write_all(&bytes).await;
                let _ = stream.shutdown().await;
                let mut received = Vec::new();
                let _ = stream.read_to_end(&mut received).await;
                std::io::Result::Ok(received)
            };
            let received = runtime.block_on(async { timeout(TEST_TIMEOUT, exchange).await });
            let received = received.unwrap().unwrap();
            prop_assert!(received.len() < 4096);
            Ok(())
        })
        .unwrap();
    runtime
        .block_on(test_seed.join("0.2", "two", PASSWORD))
        .unwrap();
}

#[test]
fn a_joining_node_reports_any_invalid_response() {
    let runtime = runtime();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = listener.local_addr().unwrap();
    let time_limit = Duration::from_secs(5);
    let joining_node = admission_with(config().timeout(time_limit));
    let mut runner = TestRunner::new(ProptestConfig::with_cases(96));
    runner
        .run(&arbitrary_peer_bytes(), |bytes| {
            let seed = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.write_all(&bytes).await;
                let _ = stream.shutdown().await;
                let mut received = Vec::new();
                let _ = stream.read_to_end(&mut received).await;
                received
            };
            let both = async { tokio::join!(seed, join_error(&joining_node, endpoint)) };
            let (received, error) = runtime
                .block_on(async { timeout(TEST_TIMEOUT, both).await })
                .unwrap();
            check_message(&error, endpoint);
            prop_assert!(received.len() < 4096);
            Ok(())
        })
        .unwrap();
}

async fn join_error(joining_node: &JoinAdmission, endpoint: SocketAddr) -> Error {
    let seed = Seed::new("0.1".parse().unwrap(), endpoint);
    let info = info("0.2", "two", Role::Server);
    let result = join(joining_node, &info, seed).await;
    assert!(joining_node.password_hash().is_none());
    result.unwrap_err()
}

/// Checks that the message is one line, and contains the seed's address but not the password.
fn check_message(error: &Error, endpoint: SocketAddr) {
    let sentence = error.to_string();
    assert!(
        !sentence.contains('\n') && !sentence.contains(PASSWORD),
        "{sentence}"
    );
    assert!(sentence.contains(&endpoint.ip().to_string()), "{sentence}");
    assert!(
        sentence.contains(&endpoint.port().to_string()),
        "{sentence}"
    );
}

#[tokio::test]
async fn closes_the_connection_after_an_oversized_length() {
    let test_seed = TestSeed::new().await;
    for length in [4097, 1 << 20, u32::MAX] {
        let mut stream = TcpStream::connect(test_seed.endpoint()).await.unwrap();
        stream.write_all(PREAMBLE).await.unwrap();
        stream.write_all(&length.to_be_bytes()).await.unwrap();
        // The server closes the connection without waiting for the body.
        let mut received = Vec::new();
        let ended = timeout(TEST_TIMEOUT, stream.read_to_end(&mut received));
        ended.await.unwrap().unwrap();
        assert_eq!(received, PREAMBLE);
    }
}

/// Connects from a loopback address.
async fn connect_from(source: [u8; 4], seed: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    socket.connect(seed).await
}

/// Sends a wrong proof, and returns the seed's response.
async fn guess(source: [u8; 4], seed: SocketAddr) -> std::io::Result<String> {
    let mut stream = connect_from(source, seed).await?;
    let hello = [PREAMBLE, &frame(HELLO)].concat();
    stream.write_all(&hello).await?;
    let mut offer = vec![0; PREAMBLE.len() + 4];
    stream.read_exact(&mut offer).await?;
    let length = u32::from_be_bytes(*offer.last_chunk().unwrap());
    let mut offer = vec![0; length as usize];
    stream.read_exact(&mut offer).await?;
    let proof = format!(r#"{{"pake":{:?},"confirmation":{:?}}}"#, [65; 33], [0; 32]);
    stream.write_all(&frame(proof.as_bytes())).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[tokio::test]
async fn admits_nodes_despite_idle_connections_and_guesses_from_many_addresses() {
    let test_seed = TestSeed::new().await;
    let seed = test_seed.endpoint();
    let mut idle = Vec::new();
    for number in 0..200 {
        let source = [127, 0, 2, number % 20];
        idle.push(connect_from(source, seed).await.unwrap());
    }
    let (response_sender, mut responses) = tokio::sync::mpsc::unbounded_channel();
    let mut guessing = tokio::task::JoinSet::new();
    for number in 0..100 {
        let response_sender = response_sender.clone();
        guessing.spawn(async move {
            loop {
                // Reconnect at once when the seed closes a connection.
                if let Ok(response) = guess([127, 0, 3, number % 25], seed).await {
                    let _ = response_sender.send(response);
                }
            }
        });
    }
    let mut wrong = 0;
    while wrong < 42 {
        let response = timeout(TEST_TIMEOUT, responses.recv())
            .await
            .unwrap()
            .unwrap();
        wrong += usize::from(response.contains("wrong"));
    }
    // The burst is used up: the seed answers one wrong guess per second from now on.
    for node in ["0.2", "0.3", "0.4"] {
        test_seed
            .join(node, &format!("n{node}").replace('.', "-"), PASSWORD)
            .await
            .unwrap();
    }
    drop(idle);
}

#[tokio::test]
async fn a_passive_observer_sees_no_secrets() {
    let test_seed = TestSeed::new().await;
    let proxy = TamperingProxy::new(test_seed.endpoint(), None).await;
    let joining_node = admission();
    let seed = Seed::new("0.1".parse().unwrap(), proxy.address);
    let info = info("0.2", "second-node", Role::Server);
    let membership = join(&joining_node, &info, seed).await.unwrap();
    let recorded = proxy.recorded();
    assert!(recorded.iter().all(|recorded| recorded.len() > 500));
    let verifier = serde_json::to_value(joining_node.password_hash().unwrap()).unwrap();
    let encoded_secrets = [
        serde_json::to_value(&membership.key).unwrap(),
        verifier["hash"].clone(),
    ];
    let mut secrets = vec![
        PASSWORD.as_bytes().to_vec(),
        membership.key.key.expose().to_vec(),
    ];
    secrets.extend(encoded_secrets.iter().flat_map(json_encodings));
    // The node's name is encrypted, too.
    secrets.push(b"second-node".to_vec());
    assert!(secrets.len() >= 5);
    for secret in secrets {
        assert!(secret.len() >= 6);
        for recorded in &recorded {
            let is_contained = recorded
                .windows(secret.len())
                .any(|window| window == secret);
            assert!(!is_contained, "{}", String::from_utf8_lossy(&secret));
        }
    }
    // The salt is public, which proves that the search works.
    let salt = serde_json::to_string(&verifier["salt"]).unwrap();
    assert!(String::from_utf8_lossy(&recorded[1]).contains(&salt));
}

/// Returns the encodings of a secret in JSON: as text and as a list of bytes.
fn json_encodings(value: &serde_json::Value) -> Vec<Vec<u8>> {
    match value {
        serde_json::Value::String(text) => vec![text.clone().into_bytes()],
        serde_json::Value::Array(_) => {
            let bytes: Vec<u8> = serde_json::from_value(value.clone()).unwrap();
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            vec![value.to_string().into_bytes(), hex.into_bytes(), bytes]
        }
        serde_json::Value::Object(fields) => fields.values().flat_map(json_encodings).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn fails_when_any_byte_is_changed_in_transit() {
    let runtime = runtime();
    let time_limit = Duration::from_secs(3);
    let lengths = runtime.block_on(async {
        let test_seed = TestSeed::new().await;
        let proxy = TamperingProxy::new(test_seed.endpoint(), None).await;
        let seed = Seed::new("0.1".parse().unwrap(), proxy.address);
        let info = info("0.2", "two", Role::Server);
        let joining_node = admission();
        join(&joining_node, &info, seed).await.unwrap();
        proxy.recorded().map(|recorded| recorded.len())
    });
    let mut runner = TestRunner::new(ProptestConfig::with_cases(32));
    let changes = (any::<bool>(), any::<prop::sample::Index>(), 1_u8..);
    runner
        .run(&changes, |(from_seed, index, xor)| {
            // Leave a margin at the end: numbers can have fewer digits than in the first run.
            let offset = index.index(lengths[usize::from(from_seed)] - 16);
            let change = ByteChange {
                from_seed,
                offset,
                xor,
            };
            runtime.block_on(async {
                let test_seed = TestSeed::new().await;
                let proxy = TamperingProxy::new(test_seed.endpoint(), Some(change)).await;
                let joining_node = admission_with(config().timeout(time_limit));
                let error = timeout(TEST_TIMEOUT, join_error(&joining_node, proxy.address))
                    .await
                    .unwrap();
                assert!(!error.to_string().contains('\n'), "{error}");
                // The seed still admits other nodes.
                test_seed.join("0.3", "three", PASSWORD).await.unwrap();
            });
            Ok(())
        })
        .unwrap();
}

/// Polls a future at most `limit` times. Returns `None` if it has not finished by then.
async fn poll_times<T>(future: impl Future<Output = T>, mut limit: usize) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|context| {
        limit -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if limit == 0 => Poll::Ready(None),
            poll => poll.map(Some),
        }
    })
    .await
}

#[tokio::test]
async fn can_be_repeated_after_cancellation_at_any_await() {
    let test_seed = TestSeed::new().await;
    let joining_node = admission();
    let info = info("0.2", "two", Role::Server);
    let mut cancelled = 0;
    loop {
        let limited = poll_times(join(&joining_node, &info, test_seed.seed()), cancelled + 1);
        match timeout(TEST_TIMEOUT, limited).await.unwrap() {
            None => {
                assert!(joining_node.password_hash().is_none());
                cancelled += 1;
            }
            Some(result) => {
                result.unwrap();
                break;
            }
        }
        // The seed still admits other nodes, and has not counted a wrong guess.
        if cancelled % 3 == 0 {
            let name = format!("n{cancelled}");
            let node = format!("0.{}", 10 + cancelled);
            test_seed.join(&node, &name, PASSWORD).await.unwrap();
        }
        assert!(cancelled < 200);
    }
    // Connection, preamble, offer, hash, confirmation, response.
    assert!(cancelled >= 6, "{cancelled}");
    assert!(joining_node.password_hash().is_some());
}

/// Joins through a server that sends these bytes, and returns the error.
async fn join_error_from(bytes: &'static [u8], time_limit: Duration) -> Error {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap();
    let service = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(bytes).await.unwrap();
        // Keep the connection open until the other side closes it.
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received).await;
    });
    let joining_node = admission_with(config().timeout(time_limit));
    let error = timeout(TEST_TIMEOUT, join_error(&joining_node, endpoint))
        .await
        .unwrap();
    check_message(&error, endpoint);
    service.await.unwrap();
    error
}

#[tokio::test]
async fn identifies_other_services_and_silent_peers() {
    let long_timeout = Duration::from_secs(15);
    let started = Instant::now();
    let http = join_error_from(b"HTTP/1.1 400 Bad Request\r\n\r\n", long_timeout).await;
    assert_eq!(http.kind(), ErrorKind::Incompatible, "{http}");
    let newer_version = join_error_from(b"arpanet2\0\x02\0\x07", long_timeout).await;
    assert_eq!(
        newer_version.kind(),
        ErrorKind::Incompatible,
        "{newer_version}"
    );
    assert!(newer_version.to_string().contains("2.7"), "{newer_version}");
    assert_ne!(http.to_string(), newer_version.to_string());
    let oversized = join_error_from(b"arpanet2\0\x01\0\0\xff\xff\xff\xff", long_timeout).await;
    assert!(oversized.to_string().len() < 300, "{oversized}");
    assert!(
        started.elapsed() < long_timeout,
        "an invalid response must not cause a timeout"
    );

    let short_timeout = Duration::from_secs(1);
    let silent = join_error_from(b"", short_timeout).await;
    assert_eq!(silent.kind(), ErrorKind::Timeout, "{silent}");
    let incomplete = join_error_from(b"arpanet2\0\x01\0\0", short_timeout).await;
    assert_eq!(incomplete.kind(), ErrorKind::Timeout, "{incomplete}");
}

#[tokio::test]
async fn reports_a_closed_port_at_once_and_dropped_packets_in_time() {
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = closed.local_addr().unwrap();
    drop(closed);
    let joining_node = admission_with(config().timeout(Duration::from_secs(15)));
    let refused = join_error(&joining_node, endpoint).await;
    assert_eq!(refused.kind(), ErrorKind::Unavailable, "{refused}");
    check_message(&refused, endpoint);
    assert!(refused.hint().is_some(), "{refused:?}");

    // A full accept queue drops connection attempts, as a firewall does.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let endpoint = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(300), TcpStream::connect(endpoint)).await {
        queued.push(stream.unwrap());
        assert!(queued.len() < 10);
    }
    let time_limit = Duration::from_secs(1);
    let joining_node = admission_with(config().timeout(time_limit));
    let started = Instant::now();
    let dropped = join_error(&joining_node, endpoint).await;
    let elapsed = started.elapsed();
    // The kernel would try for two minutes.
    assert!(
        elapsed >= time_limit && elapsed < Duration::from_secs(60),
        "{elapsed:?}"
    );
    assert_eq!(dropped.kind(), ErrorKind::Timeout, "{dropped}");
    check_message(&dropped, endpoint);
    assert!(dropped.hint().is_some(), "{dropped:?}");
    assert_ne!(dropped.to_string(), refused.to_string());
}
