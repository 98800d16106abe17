//! A key-value store with one defect.

use std::time::Duration;

use arpanet_core::kv::{Entry, HeldLock, Key, Revision, SessionId};
use arpanet_core::watch::Watch;
use arpanet_core::{Error, ErrorKind, KeyValue, Result};
use arpanet_testkit_base::simulation::MemoryKeyValue;
use async_trait::async_trait;
use bytes::Bytes;

use self::KeyValueDefect::*;
use crate::conformance::defective::Defective;

/// The defect of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyValueDefect {
    IgnoresRevisions,
    IgnoresDeletions,
    IgnoresListPrefix,
    IgnoresWatchPrefix,
    SharesLocks,
    UnlocksForOthers,
    ConstantFencingToken,
    RenewsExpiredSessions,
    KeepsClosedSessions,
    CampaignDoesNotWait,
    WorksInMinority,
}

/// Each defect, and the test that must detect it.
pub(crate) const DEFECTS: &[(KeyValueDefect, &str)] = &[
    (IgnoresRevisions, "accepts_one_of_several_concurrent_swaps"),
    (IgnoresDeletions, "deletes_an_entry"),
    (IgnoresListPrefix, "lists_keys_by_prefix"),
    (IgnoresWatchPrefix, "watches_entries_by_prefix"),
    (SharesLocks, "a_lock_has_one_holder"),
    (UnlocksForOthers, "only_the_holder_releases_a_lock"),
    (ConstantFencingToken, "fencing_tokens_increase"),
    (RenewsExpiredSessions, "sessions_expire_without_renewal"),
    (KeepsClosedSessions, "closing_a_session_releases_its_locks"),
    (CampaignDoesNotWait, "a_campaign_waits_for_the_lock"),
    (WorksInMinority, "calls_fail_in_a_minority"),
];

impl Defective<MemoryKeyValue, KeyValueDefect> {
    fn adjust(&self, mut held: HeldLock) -> HeldLock {
        if self.has(ConstantFencingToken) {
            held.fencing_token = 1;
        }
        held
    }
}

#[async_trait]
impl KeyValue for Defective<MemoryKeyValue, KeyValueDefect> {
    fn name(&self) -> &'static str {
        "defective"
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        let result = self.inner.get(key).await;
        self.hide_error(WorksInMinority, ErrorKind::Unavailable, result)
    }

    async fn put(&self, key: &Key, value: Bytes) -> Result<Revision> {
        self.inner.put(key, value).await
    }

    async fn compare_and_swap(
        &self,
        key: &Key,
        expected: Option<Revision>,
        value: Bytes,
    ) -> Result<Revision> {
        if self.has(IgnoresRevisions) {
            return self.inner.put(key, value).await;
        }
        self.inner.compare_and_swap(key, expected, value).await
    }

    async fn delete(&self, key: &Key) -> Result<()> {
        if self.has(IgnoresDeletions) {
            return self.inner.get(key).await.map(drop);
        }
        self.inner.delete(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Key>> {
        let prefix = if self.has(IgnoresListPrefix) {
            ""
        } else {
            prefix
        };
        self.inner.list(prefix).await
    }

    async fn watch(&self, prefix: &str) -> Result<Watch<Key, Entry>> {
        let prefix = if self.has(IgnoresWatchPrefix) {
            ""
        } else {
            prefix
        };
        self.inner.watch(prefix).await
    }

    async fn open_session(&self, ttl: Duration) -> Result<SessionId> {
        self.inner.open_session(ttl).await
    }

    async fn renew_session(&self, session: &SessionId) -> Result<()> {
        let result = self.inner.renew_session(session).await;
        self.hide_error(RenewsExpiredSessions, ErrorKind::NotFound, result)
    }

    async fn close_session(&self, session: &SessionId) -> Result<()> {
        if self.has(KeepsClosedSessions) {
            return Ok(());
        }
        self.inner.close_session(session).await
    }

    async fn try_lock(&self, key: &Key, session: &SessionId) -> Result<Option<HeldLock>> {
        if self.has(SharesLocks) {
            self.inner.renew_session(session).await?;
            return Ok(Some(HeldLock::new(key.clone(), session.clone(), 1)));
        }
        let held = self.inner.try_lock(key, session).await?;
        Ok(held.map(|held| self.adjust(held)))
    }

    async fn unlock(&self, key: &Key, session: &SessionId) -> Result<()> {
        match self.inner.holder(key).await? {
            Some(held) if self.has(UnlocksForOthers) => self.inner.unlock(key, &held.session).await,
            _ => self.inner.unlock(key, session).await,
        }
    }

    async fn holder(&self, key: &Key) -> Result<Option<HeldLock>> {
        Ok(self.inner.holder(key).await?.map(|held| self.adjust(held)))
    }

    async fn campaign(&self, key: &Key, session: &SessionId) -> Result<HeldLock> {
        if self.has(CampaignDoesNotWait) {
            let held = self.inner.try_lock(key, session).await?;
            return held.ok_or_else(|| Error::new(ErrorKind::Conflict, "the lock is held"));
        }
        Ok(self.adjust(self.inner.campaign(key, session).await?))
    }
}
