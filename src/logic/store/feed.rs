//! A bounded buffer of recent store changes, for reconcilers and clients that watch the cluster.
//!
//! A watcher remembers the last index it saw and requests later events. The feed does not track
//! watchers, so none can block it, and it costs only a few pointers per write. A watcher that falls
//! behind gets [`Lagged`], rereads the store and resumes from [`Store::index`].
//!
//! **Invariant:** [`Feed::since`] returns all events after the given index, or an error.

use std::collections::VecDeque;

use super::{Applied, Effect, Store, Stored};

/// Maximum number of buffered events; the oldest are evicted. Each keeps an old object alive, about
/// 2 KiB.
pub(crate) const FEED_EVENTS_MAX: usize = 512;

/// Maximum bytes of services, tasks, secrets, configs and resources held by buffered events; the
/// oldest are evicted.
pub(crate) const FEED_PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// Index of the entry. The events of one entry are consecutive and in order.
    pub index: u64,
    /// The object before; `None` when it is new.
    pub before: Option<Stored>,
    /// The object after; `None` when it was removed.
    pub after: Option<Stored>,
}

/// The requested events were evicted. The watcher must reread the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes up to entry {floor} are no longer retained")]
pub(crate) struct Lagged {
    /// The oldest index that can still be requested.
    pub floor: u64,
}

/// The most recent events.
#[derive(Clone, Debug)]
pub(crate) struct Feed {
    events: VecDeque<Event>,
    /// The buffer holds every event of the entries after this index.
    floor: u64,
    payload_bytes: usize,
}

impl Feed {
    /// Creates an empty feed that starts at the store's current index.
    #[must_use]
    pub(crate) const fn new(store: &Store) -> Self {
        Self { events: VecDeque::new(), floor: store.index(), payload_bytes: 0 }
    }

    /// Records the changes of the entry at `index`.
    pub(crate) fn record(&mut self, index: u64, applied: &Applied) {
        for (effect, before) in applied.effects.iter().zip(&applied.before) {
            let event = Event { index, before: before.clone(), after: effect.stored() };
            // Removing a nonexistent object produces no event.
            if event.before.is_none() && matches!(effect, Effect::Remove(_)) {
                continue;
            }
            self.payload_bytes += event.payload_bytes();
            self.events.push_back(event);
        }
        while self.events.len() > FEED_EVENTS_MAX || self.payload_bytes > FEED_PAYLOAD_BYTES_MAX {
            let Some(oldest) = self.events.pop_front() else { break };
            self.payload_bytes -= oldest.payload_bytes();
            self.floor = oldest.index;
        }
    }

    /// Returns the events of the entries after `index`, oldest first.
    ///
    /// # Errors
    /// Returns [`Lagged`] if any of them were evicted.
    pub(crate) fn since(&self, index: u64) -> Result<impl Iterator<Item = &Event>, Lagged> {
        if index < self.floor {
            return Err(Lagged { floor: self.floor });
        }
        let from = self.events.partition_point(|event| event.index <= index);
        Ok(self.events.range(from..))
    }
}

impl Event {
    fn payload_bytes(&self) -> usize {
        let stored = self.before.iter().chain(&self.after);
        stored.map(super::stored::payload_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::ConfigId;
    use skep_model::entry::{Change, Entry};
    use skep_model::object::{Object, ObjectId};
    use skep_model::payload::Config;

    use super::*;
    use crate::fixture;
    use crate::store::INTERNAL_REQUEST;

    /// Index of the entry, and the object's version before and after.
    type Versions = (u64, Option<u64>, Option<u64>);

    struct Harness {
        store: Store,
        feed: Feed,
    }

    impl Harness {
        fn new(store: Store) -> Self {
            Self { feed: Feed::new(&store), store }
        }

        fn write(&mut self, changes: Vec<Change>) {
            let (request, time) = (INTERNAL_REQUEST, skep_base::time::Wall(1));
            let entry = Entry { request, time, preconditions: Vec::new(), changes };
            let index = self.store.index() + 1;
            let applied = self.store.apply(index, &entry);
            self.feed.record(index, &applied);
        }

        fn since(&self, index: u64) -> Result<Vec<Versions>, Lagged> {
            let version =
                |stored: &Option<Stored>| stored.as_ref().map(|object| object.meta().version);
            let events = self.feed.since(index)?;
            Ok(events.map(|it| (it.index, version(&it.before), version(&it.after))).collect())
        }
    }

    fn put_node(id: u128) -> Change {
        Change::Put(Object::Node(Box::new(fixture::node(id))))
    }

    fn put_config(id: u128, bytes: usize) -> Change {
        let (meta, name, labels, templating) = Default::default();
        let (id, data) = (ConfigId::new(id), vec![0; bytes]);
        Change::Put(Object::Config(Box::new(Config {
            id,
            meta,
            name,
            annotations: skep_model::payload::Annotations { labels, ..<_>::default() },
            data,
            templating,
            as_written: Default::default(),
        })))
    }

    #[test]
    fn watcher_resumes_from_its_index() {
        let mut harness = Harness::new(Store::default());
        let id = fixture::node(1).id;
        harness.write(vec![put_node(1), put_node(1)]);
        harness.write(Vec::new());
        harness.write(vec![Change::Remove(ObjectId::Node(id)), Change::Remove(ObjectId::Node(id))]);
        let (created, updated, removed) =
            ((1, None, Some(1)), (1, Some(1), Some(1)), (3, Some(1), None));
        assert_eq!(harness.since(0), Ok(vec![created, updated, removed]));
        assert_eq!(harness.since(1), Ok(vec![removed]));
        assert_eq!(harness.since(2), Ok(vec![removed]));
        assert_eq!(harness.since(3), Ok(Vec::new()));
        assert_eq!(harness.since(9), Ok(Vec::new()), "the watcher is ahead");
    }

    #[test]
    fn lagging_watcher_gets_an_error_instead_of_a_partial_entry() {
        let mut harness = Harness::new(Store::default());
        harness.write(vec![put_node(1), put_node(2)]);
        for _ in 0..FEED_EVENTS_MAX - 1 {
            harness.write(vec![put_node(3)]);
        }
        assert_eq!(harness.feed.events.len(), FEED_EVENTS_MAX);
        assert_eq!(harness.feed.events.front().map(|it| it.index), Some(1), "one of two is left");
        assert_eq!(harness.since(0), Err(Lagged { floor: 1 }));
        assert_eq!(harness.since(1).map(|events| events.len()), Ok(FEED_EVENTS_MAX - 1));
    }

    #[test]
    fn events_before_a_restart_are_unavailable() {
        let harness = Harness::new(fixture::store(vec![Object::Node(Box::new(fixture::node(1)))]));
        assert_eq!(harness.since(0), Err(Lagged { floor: 1 }));
        assert_eq!(harness.since(1), Ok(Vec::new()));
    }

    #[test]
    fn large_specs_count_towards_the_byte_limit() {
        let mut harness = Harness::new(Store::default());
        for n in 0..6 {
            let mut service = fixture::service(n, &format!("s{n}"));
            service.spec.task.container.env = vec!["x".repeat(1 << 20)];
            harness.write(vec![Change::Put(Object::Service(Box::new(service)))]);
            let mut task = fixture::task(100 + n, n);
            task.spec.container.env = vec!["x".repeat(1 << 20)];
            harness.write(vec![Change::Put(Object::Task(Box::new(task)))]);
        }
        assert_eq!(harness.feed.events.len(), 3, "four events of over 1 MiB exceed the limit");
        harness.write(vec![put_config(9, FEED_PAYLOAD_BYTES_MAX)]);
        assert_eq!(
            harness.feed.payload_bytes, FEED_PAYLOAD_BYTES_MAX,
            "evicted bytes are subtracted"
        );
    }

    #[test]
    fn byte_limit_evicts_the_oldest_events() {
        let mut harness = Harness::new(Store::default());
        let half = FEED_PAYLOAD_BYTES_MAX / 2;
        harness.write(vec![put_config(1, half)]);
        harness.write(vec![put_config(2, half)]);
        assert_eq!(harness.since(0).map(|events| events.len()), Ok(2));
        harness.write(vec![put_config(3, 1)]);
        assert_eq!(harness.since(0), Err(Lagged { floor: 1 }));
        assert_eq!(harness.since(1).map(|events| events.len()), Ok(2));
        harness.write(vec![put_config(4, FEED_PAYLOAD_BYTES_MAX + 1)]);
        assert_eq!(harness.since(3), Err(Lagged { floor: 4 }), "larger than the byte limit");
        assert_eq!((harness.feed.payload_bytes, harness.since(4)), (0, Ok(Vec::new())));
        harness.write(vec![put_config(5, 7)]);
        assert_eq!(harness.since(4), Ok(vec![(5, None, Some(5))]));
    }
}
