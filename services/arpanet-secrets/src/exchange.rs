//! The messages by which two nodes give each other their later entries.
//!
//! An *entry* has a key, a value and a version, which is a time in milliseconds and the writer's address. The later version wins, and the value `null` marks a deletion.
//!
//! 1. The caller sends a hash of its keys and versions.
//! 2. The receiver sends `null` if it has the same hash, and otherwise its keys and versions.
//! 3. Only in the second case, the caller sends its later entries and its versions, and the receiver replies with its own later entries.
//! 4. The receiver sends whether it has all entries on its disk.
//!
//! A node calls all live nodes after a write. Every 3 s, it calls those that it has missed, and one random node. A node without secrets makes no such periodic call.

use std::collections::BTreeMap;
use std::io;

use arpanet_core::cluster::CallStream;
use arpanet_core::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Secrets;
use crate::files::{Entry, Version};

/// Fits the certificates of 10,000 host names.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The only kind of frame.
const JSON: u8 = 0;

pub(crate) type Versions = BTreeMap<String, Version>;

async fn send(stream: &mut impl CallStream, message: &impl Serialize) -> io::Result<()> {
    let frame = frame::encode(JSON, &serde_json::to_vec(message)?);
    stream.write_all(&frame).await?;
    stream.flush().await
}

async fn receive<T: DeserializeOwned>(stream: &mut impl CallStream) -> io::Result<T> {
    let kind = stream.read_u8().await?;
    let payload = frame::read_payload(stream, MAX_MESSAGE_BYTES).await?;
    // The parser's message can quote a secret.
    let message = payload
        .filter(|_| kind == JSON)
        .and_then(|json| serde_json::from_slice(&json).ok());
    message.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

impl Secrets {
    /// Runs the caller's part of an exchange. Returns whether the other node has all entries on its disk.
    pub(crate) async fn call(&self, mut stream: impl CallStream) -> io::Result<bool> {
        send(&mut stream, &self.digest()).await?;
        if let Some(remote) = receive::<Option<Versions>>(&mut stream).await? {
            send(&mut stream, &(self.later_than(&remote), self.versions())).await?;
            self.merge(receive::<Vec<Entry>>(&mut stream).await?);
        }
        receive(&mut stream).await
    }

    /// Serves one exchange of another node. The caller must have authenticated that node as a member of the cluster.
    ///
    /// # Errors
    /// Those of the connection. A cancelled or failed exchange loses nothing.
    pub async fn serve(&self, mut stream: impl CallStream) -> io::Result<()> {
        let differs = receive::<String>(&mut stream).await? != self.digest();
        send(&mut stream, &differs.then(|| self.versions())).await?;
        if differs {
            let (entries, remote): (Vec<Entry>, Versions) = receive(&mut stream).await?;
            self.merge(entries);
            send(&mut stream, &self.later_than(&remote)).await?;
        }
        send(&mut stream, &self.save().await.is_ok()).await?;
        stream.shutdown().await
    }
}
