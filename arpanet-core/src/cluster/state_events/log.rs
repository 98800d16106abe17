//! The current state and its latest changes, which all readers share.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::events::{EventId, StateChange, StateEvent, StateEvents};
use crate::NodeAddr;

const MAX_EVENTS: usize = 4_096;

/// The items that one source reports. The current state is sent in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Members,
    Networks,
    Records,
    Containers(NodeAddr),
    Health(NodeAddr),
    Services,
    Applications,
    Leaders,
}

#[derive(Debug)]
pub(crate) struct EventLog {
    id: u64,
    items: BTreeMap<Topic, BTreeMap<String, Arc<StateChange>>>,
    recent: VecDeque<(SystemTime, Arc<StateChange>)>,
    /// The number of all events.
    end: u64,
    /// Whether all sources have reported their state.
    pub(crate) is_complete: bool,
}

impl EventLog {
    pub(crate) fn new() -> Self {
        Self {
            id: RandomState::new().hash_one(0) >> 16,
            items: BTreeMap::new(),
            recent: VecDeque::new(),
            end: 0,
            is_complete: false,
        }
    }

    /// Sets or removes an item. Returns whether that has changed it.
    pub(crate) fn set(&mut self, topic: Topic, key: String, item: Option<StateChange>) -> bool {
        let items = self.items.entry(topic).or_default();
        if items.get(&key).map(Arc::as_ref) == item.as_ref() {
            return false;
        }
        let event = match item.map(Arc::new) {
            Some(item) => {
                items.insert(key, Arc::clone(&item));
                Some(item)
            }
            None => items.remove(&key).map(|last| Arc::new(last.to_removal())),
        };
        if self.recent.len() == MAX_EVENTS {
            self.recent.pop_front();
        }
        self.recent
            .extend(event.map(|change| (SystemTime::now(), change)));
        self.end += 1;
        true
    }

    /// Replaces all items of a topic. Returns whether that has changed one.
    pub(crate) fn replace(&mut self, topic: Topic, items: BTreeMap<String, StateChange>) -> bool {
        let end = self.end;
        let known = self.items.get(&topic).into_iter().flat_map(BTreeMap::keys);
        let removed: Vec<String> = known
            .filter(|key| !items.contains_key(*key))
            .cloned()
            .collect();
        for key in removed {
            self.set(topic, key, None);
        }
        for (key, item) in items {
            self.set(topic, key, Some(item));
        }
        self.end != end
    }

    const fn end_id(&self) -> EventId {
        EventId {
            log: self.id,
            position: self.end,
        }
    }

    /// Returns the event at a position, unless it has been dropped or belongs to another log.
    pub(crate) fn get(&self, id: EventId) -> Option<&(SystemTime, Arc<StateChange>)> {
        let behind = usize::try_from(self.end.checked_sub(id.position)?).ok()?;
        let event = self.recent.get(self.recent.len().checked_sub(behind)?);
        event.filter(|_| id.log == self.id)
    }
}

/// A position in the log. It has at most one copy of the current state, whose items it shares with the log.
pub(crate) struct LogReader {
    log: watch::Receiver<EventLog>,
    position: Option<EventId>,
    unsent: VecDeque<(Option<EventId>, Option<SystemTime>, Arc<StateChange>)>,
}

impl LogReader {
    pub(crate) const fn new(log: watch::Receiver<EventLog>) -> Self {
        Self {
            log,
            position: None,
            unsent: VecDeque::new(),
        }
    }

    /// Continues after an event, or at the end.
    pub(crate) async fn seek(&mut self, event: Option<EventId>) {
        let log = self.log.wait_for(|log| log.is_complete).await;
        self.position = event.or(log.ok().map(|log| log.end_id()));
    }

    pub(crate) async fn next(&mut self) -> Option<StateEvent> {
        if self.unsent.is_empty() {
            let position = self.position;
            let has_news = |log: &EventLog| log.is_complete && position != Some(log.end_id());
            let log = self.log.wait_for(has_news).await.ok()?;
            if let Some((mut id, (time, event))) = position.and_then(|id| Some((id, log.get(id)?)))
            {
                id.position += 1;
                self.unsent
                    .push_back((Some(id), Some(*time), Arc::clone(event)));
            } else {
                let items = log.items.values().flat_map(BTreeMap::values).cloned();
                let items = std::iter::once(Arc::new(StateChange::Resync)).chain(items);
                self.unsent.extend(items.map(|item| (None, None, item)));
                let synced = Arc::new(StateChange::Synced);
                self.unsent.push_back((Some(log.end_id()), None, synced));
            }
        }
        let (id, time, change) = self.unsent.pop_front()?;
        self.position = id;
        let change = Arc::unwrap_or_clone(change);
        Some(StateEvent { id, time, change })
    }

    pub(crate) fn into_events(self) -> StateEvents {
        let next = |mut reader: Self| async { Some((reader.next().await?, reader)) };
        StateEvents(stream::unfold(self, next).fuse().boxed())
    }
}

/// The task that writes the log. Dropping it ends all readers.
#[derive(Debug)]
pub(crate) struct EventFeed {
    pub(crate) log: Weak<watch::Sender<EventLog>>,
    pub(crate) subscriptions: u64,
    pub(crate) _task: AbortOnDropHandle<()>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: usize) -> StateChange {
        StateChange::Record {
            key: "a".to_owned(),
            value: value.to_string(),
            removed: false,
        }
    }

    #[tokio::test]
    async fn a_reader_resynchronizes_only_after_it_has_missed_an_event() {
        let log = watch::Sender::new(EventLog::new());
        log.send_modify(|log| log.is_complete = true);
        let set = |value| {
            log.send_if_modified(|log| log.set(Topic::Records, "a".to_owned(), Some(record(value))))
        };
        let mut reader = LogReader::new(log.subscribe());
        reader.seek(None).await;
        assert!((0..MAX_EVENTS).all(set));
        assert_eq!(reader.next().await.unwrap().change, record(0));
        assert!((MAX_EVENTS..MAX_EVENTS + 2).all(set));
        assert_eq!(log.borrow().recent.len(), MAX_EVENTS);
        for expected in [
            StateChange::Resync,
            record(MAX_EVENTS + 1),
            StateChange::Synced,
        ] {
            let event = reader.next().await.unwrap();
            assert_eq!(event.id.is_some(), expected == StateChange::Synced);
            assert_eq!(event.change, expected);
        }
        assert!(!set(MAX_EVENTS + 1) && set(7));
        assert_eq!(reader.next().await.unwrap().change, record(7));
    }
}
