//! A cache of upstream DNS responses. The caller supplies the time.
//!
//! The key is [`QueryKey`], so a response is only served for an identical query. When the cache is
//! full, the entry that expires first is evicted.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use simple_dns::RCODE;
use skep_base::id::TaskId;

use super::message::forwarded;

const ENTRIES_MAX: usize = 256;

/// Longer responses are not cached.
const RESPONSE_BYTES_MAX: usize = 4_096;

/// Upper bounds on the TTL. Negative responses expire sooner, because a client may be waiting for
/// the name to appear.
const TTL_S_MAX: u32 = 300;
const NEGATIVE_TTL_S_MAX: u32 = 5;

const SECOND_US: u64 = 1_000_000;

/// The cache key of a query.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueryKey {
    /// The task's custom DNS servers; empty means the host's.
    pub(super) servers: Vec<Ipv4Addr>,
    /// The isolated task from whose namespace the query is sent. No other may get its response.
    pub(super) origin: Option<TaskId>,
    /// The raw query without its id.
    pub(super) query: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<QueryKey, Entry>,
}

#[derive(Debug)]
struct Entry {
    response: Vec<u8>,
    cached_at: u64,
    expires_at: u64,
}

impl Cache {
    /// The cached response, with its id set to `id` and its TTLs aged.
    pub(super) fn get(&self, key: &QueryKey, id: u16, now: u64) -> Option<Vec<u8>> {
        let entry = self.entries.get(key).filter(|entry| entry.expires_at > now)?;
        let mut response = entry.response.clone();
        let seconds = (now - entry.cached_at) / SECOND_US;
        forwarded::reduce_ttls(&mut response, u32::try_from(seconds).unwrap_or(u32::MAX));
        response.get_mut(..2)?.copy_from_slice(&id.to_be_bytes());
        Some(response)
    }

    /// Caches a response for its TTL.
    pub(super) fn put(&mut self, key: &QueryKey, response: &[u8], now: u64) {
        let ttl_max = match forwarded::rcode(response) {
            RCODE::NoError if forwarded::has_answer(response) => TTL_S_MAX,
            RCODE::NoError | RCODE::NameError => NEGATIVE_TTL_S_MAX,
            _ => return,
        };
        let seconds = forwarded::min_ttl(response).unwrap_or(0).min(ttl_max);
        if seconds == 0 || response.len() > RESPONSE_BYTES_MAX || forwarded::is_truncated(response)
        {
            return;
        }
        if self.entries.len() >= ENTRIES_MAX && !self.entries.contains_key(key) {
            let first = self.entries.iter().min_by_key(|(_, entry)| entry.expires_at);
            if let Some(first) = first.map(|(key, _)| key.clone()) {
                self.entries.remove(&first);
            }
        }
        let expires_at = now + u64::from(seconds) * SECOND_US;
        self.entries.insert(
            key.clone(),
            Entry { response: response.to_owned(), cached_at: now, expires_at },
        );
    }
}
