//! The key-value store. Values are bodies, and their revisions are in a header.

use std::sync::Arc;
use std::time::Duration;

use arpanet_client::kv::{KeyQuery, KvChange, KvEntry, LockEvent, PrefixQuery};
use arpanet_core::kv::{Key, Revision, SessionId};
use arpanet_core::task::spawn_boxed;
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, Error, ErrorKind, KeyValue, Result};
use axum::Json;
use axum::extract::{Query, State};
use bytes::Bytes;
use futures_util::stream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::api::error::{ApiError, ApiResult};
use crate::api::responses::{JsonLines, StoredValue};

/// Time until the lock of a failed agent expires.
const SESSION_TTL: Duration = Duration::from_secs(15);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Time that a client has to stop its work after the loss of a lock is reported. `arpanet2 kv lock` needs 2 s.
const STOP_TIME: Duration = Duration::from_secs(5);

fn store(cluster: &Cluster) -> Result<&Arc<dyn KeyValue>> {
    cluster.key_value().map_err(|error| {
        error.with_hint("it exists in clusters that were created with --discovery consul")
    })
}

pub(crate) async fn list(
    State(cluster): State<Cluster>,
    Query(query): Query<PrefixQuery>,
) -> ApiResult<Vec<String>> {
    let keys = store(&cluster)?.list(&query.prefix).await?;
    Ok(Json(keys.iter().map(Key::to_string).collect()))
}

pub(crate) async fn read(
    State(cluster): State<Cluster>,
    Query(query): Query<KeyQuery>,
) -> Result<StoredValue, ApiError> {
    let key = query.key.parse()?;
    let entry = store(&cluster)?.get(&key).await?.ok_or_else(|| {
        let message = format!("the key {key} does not exist");
        Error::new(ErrorKind::NotFound, message)
    })?;
    Ok(StoredValue(entry.value, entry.revision.0))
}

/// Waits for the end of an election with a read. Writes are never retried, because a repeated one could overwrite a later one.
async fn wait_for_leader(store: &dyn KeyValue, key: &Key) -> Result<()> {
    store.get(key).await.map(drop)
}

pub(crate) async fn write(
    State(cluster): State<Cluster>,
    Query(query): Query<KeyQuery>,
    value: Bytes,
) -> ApiResult<u64> {
    let (store, key) = (store(&cluster)?, query.key.parse()?);
    wait_for_leader(&**store, &key).await?;
    let revision = match query.expect {
        None => store.put(&key, value).await?,
        Some(expected) => {
            let expected = (expected > 0).then_some(Revision(expected));
            store.compare_and_swap(&key, expected, value).await?
        }
    };
    Ok(Json(revision.0))
}

pub(crate) async fn remove(
    State(cluster): State<Cluster>,
    Query(query): Query<KeyQuery>,
) -> ApiResult<()> {
    let (store, key) = (store(&cluster)?, query.key.parse()?);
    wait_for_leader(&**store, &key).await?;
    Ok(Json(store.delete(&key).await?))
}

pub(crate) async fn watch(
    State(cluster): State<Cluster>,
    Query(query): Query<PrefixQuery>,
) -> Result<JsonLines<KvChange>, ApiError> {
    let watch = store(&cluster)?.watch(&query.prefix).await?;
    let changes = stream::unfold(watch, async |mut watch| {
        let change = match watch.next().await? {
            Change::Snapshot(entries) => {
                KvChange::Snapshot(entries.iter().map(KvEntry::from).collect())
            }
            Change::Upsert(key, entry) => KvChange::Put(KvEntry::from((&key, &entry))),
            Change::Removed(key) => KvChange::Deleted(key.to_string()),
            Change::Stale => KvChange::Stale,
            _ => KvChange::Fresh,
        };
        Some((change, watch))
    });
    Ok(JsonLines::new(changes))
}

pub(crate) async fn lock(
    State(cluster): State<Cluster>,
    Query(query): Query<KeyQuery>,
) -> Result<JsonLines<LockEvent>, ApiError> {
    let key: Key = query.key.parse()?;
    let store = Arc::clone(store(&cluster)?);
    let opened_at = Instant::now();
    let session = store.open_session(SESSION_TTL).await?;
    let (events, mut receiver) = mpsc::channel(1);
    spawn_boxed(hold_lock(store, key, session, opened_at, events));
    let events = stream::poll_fn(move |context| receiver.poll_recv(context));
    Ok(JsonLines::new(events))
}

/// Acquires a lock and holds it until the client disconnects, which closes the channel.
async fn hold_lock(
    store: Arc<dyn KeyValue>,
    key: Key,
    session: SessionId,
    opened_at: Instant,
    events: mpsc::Sender<LockEvent>,
) {
    let renewed = Notify::new();
    let hold = async {
        let lock = store.campaign(&key, &session).await?;
        // The client's timeout starts with the event, so the session must be fresh.
        let renewal = timeout(RENEWAL_INTERVAL, store.renew_session(&session)).await;
        if !matches!(renewal, Ok(Ok(()))) {
            renewed.notified().await;
        }
        let _ = events.send(LockEvent::Acquired(lock.fencing_token)).await;
        loop {
            renewed.notified().await;
            let _ = events.try_send(LockEvent::Renewed);
        }
    };
    let error = tokio::select! {
        biased;
        () = events.closed() => None,
        error = renew_until_failure(&*store, &session, opened_at, &renewed) => Some(error),
        result = hold => Result::<()>::err(result),
    };
    if let Some(error) = &error {
        let _ = events.send(LockEvent::Lost(error.into())).await;
        let _ = timeout(STOP_TIME, events.closed()).await;
    }
    let release = async {
        store.unlock(&key, &session).await?;
        store.close_session(&session).await
    };
    if let Err(error) = release.await {
        tracing::warn!(%error, %key, "could not release a lock, which expires with its session");
    }
}

/// Renews a session, and reports each renewal. Fails at least [`STOP_TIME`] before the session can expire.
async fn renew_until_failure(
    store: &dyn KeyValue,
    session: &SessionId,
    mut renewed_at: Instant,
    renewed: &Notify,
) -> Error {
    let mut sent_at = renewed_at;
    loop {
        let deadline = renewed_at + SESSION_TTL - STOP_TIME;
        sleep_until(deadline.min(sent_at + RENEWAL_INTERVAL)).await;
        // The store may have restarted the TTL at any time after this.
        sent_at = Instant::now();
        if sent_at >= deadline {
            return Error::new(
                ErrorKind::Timeout,
                "the session could not be renewed in time",
            );
        }
        match timeout_at(
            deadline.min(sent_at + RENEWAL_INTERVAL),
            store.renew_session(session),
        )
        .await
        {
            Ok(Ok(())) => {
                renewed_at = sent_at;
                renewed.notify_waiters();
            }
            Ok(Err(error)) if !error.is_retryable() => return error,
            _ => {}
        }
    }
}
