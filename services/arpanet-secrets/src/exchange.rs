//! The messages by which two nodes give each other their later entries.
//!
//! An *entry* has a key, a value and a version, which is a time in milliseconds and the writer's address. The later version wins, and the value `null` marks a deletion.
//!
//! 1. The caller divides its keys into 64 buckets, and sends a hash of the keys and versions in each.
//! 2. The receiver sends `null` if it has the same hashes, and otherwise the buckets that differ, with its keys and versions in them.
//! 3. Only in the second case, the caller sends its later entries and its versions in these buckets, and the receiver replies with its own later entries.
//! 4. The receiver sends whether it has all entries on its disk.
//!
//! A node of 0.1.6 has a single hash. So an exchange with it covers all keys, and the second message lists no buckets.
//!
//! A node calls all live nodes after a write, and every 3 s those that it has missed. It also calls a random node: every 3 s
//! for 30 s after a change, and then each minute. A node without secrets makes no such periodic call.

use std::io;

use arpanet_core::cluster::CallStream;
use arpanet_core::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::Secrets;
use crate::files::Entry;
use crate::table::{Buckets, Versions};

/// Fits the certificates of 10,000 host names.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The only kind of frame.
const JSON: u8 = 0;

/// The second message, unless both nodes have the same entries.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Difference {
    InBuckets(Buckets, Versions),
    Anywhere(Versions),
}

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
        let digest = self.table().digest();
        send(&mut stream, &digest).await?;
        if let Some(difference) = receive::<Option<Difference>>(&mut stream).await? {
            let (buckets, remote) = match difference {
                Difference::InBuckets(buckets, versions) => (buckets, versions),
                Difference::Anywhere(versions) => (Buckets::ALL, versions),
            };
            let entries = self.table().later_than(&remote, buckets);
            let versions = self.table().versions(buckets);
            send(&mut stream, &(entries, versions)).await?;
            self.merge(receive::<Vec<Entry>>(&mut stream).await?);
        }
        receive(&mut stream).await
    }

    /// Serves one exchange of another node. The caller must have authenticated that node as a member of the cluster.
    ///
    /// # Errors
    /// Those of the connection. A cancelled or failed exchange loses nothing.
    pub async fn serve(&self, mut stream: impl CallStream) -> io::Result<()> {
        let digest = receive::<String>(&mut stream).await?;
        let compared = self.table().compare(&digest);
        let buckets = compared.unwrap_or(Buckets::ALL);
        if buckets == Buckets::NONE {
            send(&mut stream, &None::<Difference>).await?;
        } else {
            let versions = self.table().versions(buckets);
            let difference = match compared {
                Some(_) => Difference::InBuckets(buckets, versions),
                None => Difference::Anywhere(versions),
            };
            send(&mut stream, &difference).await?;
            let (entries, remote): (Vec<Entry>, Versions) = receive(&mut stream).await?;
            self.merge(entries);
            let later = self.table().later_than(&remote, buckets);
            send(&mut stream, &later).await?;
        }
        send(&mut stream, &self.save().await.is_ok()).await?;
        stream.shutdown().await
    }
}
