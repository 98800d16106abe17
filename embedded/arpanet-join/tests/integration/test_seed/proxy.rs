//! A proxy between joining node and seed, which records all bytes and can change one.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

/// Changes one byte of one direction.
#[derive(Debug, Clone, Copy)]
pub struct ByteChange {
    pub from_seed: bool,
    pub offset: usize,
    pub xor: u8,
}

/// Forwards one connection. It stops when the value is dropped.
pub struct TamperingProxy {
    pub address: SocketAddr,
    /// Recorded bytes of the joining node, and of the seed.
    recorded: [Arc<Mutex<Vec<u8>>>; 2],
    _task: AbortOnDropHandle<()>,
}

impl TamperingProxy {
    pub async fn new(seed: SocketAddr, change: Option<ByteChange>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let recorded = [Arc::default(), Arc::default()];
        let [joiner_bytes, seed_bytes] = [Arc::clone(&recorded[0]), Arc::clone(&recorded[1])];
        let task = tokio::spawn(async move {
            let (joiner, _) = listener.accept().await.unwrap();
            let seed = TcpStream::connect(seed).await.unwrap();
            let (from_joiner, to_joiner) = joiner.into_split();
            let (from_seed, to_seed) = seed.into_split();
            let change_in = |from_seed| change.filter(|change| change.from_seed == from_seed);
            tokio::join!(
                forward(from_joiner, to_seed, joiner_bytes, change_in(false)),
                forward(from_seed, to_joiner, seed_bytes, change_in(true)),
            );
        });
        Self {
            address,
            recorded,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the recorded bytes of the joining node, and of the seed.
    pub fn recorded(&self) -> [Vec<u8>; 2] {
        [0, 1].map(|side| self.recorded[side].lock().unwrap().clone())
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    recorded: Arc<Mutex<Vec<u8>>>,
    change: Option<ByteChange>,
) {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let bytes = &mut buffer[..length];
        {
            let mut recorded = recorded.lock().unwrap();
            let position = recorded.len();
            recorded.extend_from_slice(bytes);
            if let Some(change) = change
                && (position..position + length).contains(&change.offset)
            {
                bytes[change.offset - position] ^= change.xor;
            }
        }
        if to.write_all(bytes).await.is_err() {
            return;
        }
    }
    let _ = to.shutdown().await;
}
