//! Measures the overhead of the API: sends one gigabyte through an upgraded stream, and the same directly to the engine's
//! socket.
//!
//! Run `cargo bench -p arpanet-docker`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::{Duration, Instant};

use arpanet_docker::{DockerApi, DockerApiConfig, DockerConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};

const GIGABYTE: usize = 1 << 30;
const HEAD: &[u8] =
    b"POST /containers/a/attach HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";

async fn send_gigabyte(mut client: impl AsyncWrite + AsyncRead + Unpin) -> Duration {
    let chunk = vec![0; 128 << 10];
    let started = Instant::now();
    client.write_all(HEAD).await.unwrap();
    for _ in 0..GIGABYTE / chunk.len() {
        client.write_all(&chunk).await.unwrap();
    }
    client.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "all");
    started.elapsed()
}

#[tokio::main]
async fn main() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("docker.sock");
    let engine = UnixListener::bind(&socket).unwrap();
    let serving = tokio::spawn(async move {
        loop {
            let (mut client, _) = engine.accept().await.unwrap();
            let (mut buffer, mut total) = (vec![0; 128 << 10], 0);
            while let Ok(count @ 1..) = client.read(&mut buffer).await {
                total += count;
            }
            assert_eq!(total, GIGABYTE + HEAD.len());
            client.write_all(b"all").await.unwrap();
        }
    });
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = DockerApiConfig::new(&DockerConfig::default().socket(&socket));
    let config = config.allowed_sources(["127.0.0.0/8".parse().unwrap()]);
    let api = DockerApi::serve(listener, config).unwrap();
    for _ in 0..3 {
        let direct = send_gigabyte(UnixStream::connect(&socket).await.unwrap()).await;
        let proxied = send_gigabyte(TcpStream::connect(api.address()).await.unwrap()).await;
        let ratio = direct.as_secs_f64() / proxied.as_secs_f64();
        println!("1 GiB: {direct:?} on the socket, {proxied:?} by the API, ratio {ratio:.2}");
    }
    api.stop().await;
    serving.abort();
}
