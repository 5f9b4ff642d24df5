//! A cache of upstream DNS replies. The caller supplies the time.
//!
//! The key is [`Asked`], so a reply is only served for an identical query. When the cache is full,
//! the entry that expires first is evicted.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::proxy::dns::message;

const REPLIES_MAX: usize = 256;

/// Longer replies are not cached.
const REPLY_BYTES_MAX: usize = 4_096;

/// Upper bounds on the TTL. Negative replies expire sooner, because a client may be waiting for the
/// name to appear.
const KEPT_S_MAX: u32 = 300;
const KEPT_EMPTY_S_MAX: u32 = 5;

const SECOND_US: u64 = 1_000_000;

/// The cache key of a query.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Asked {
    /// The task's custom DNS servers; empty means the host's.
    pub(super) servers: Vec<Ipv4Addr>,
    /// The raw query without its id.
    pub(super) query: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    replies: BTreeMap<Asked, Kept>,
}

#[derive(Debug)]
struct Kept {
    reply: Vec<u8>,
    since: u64,
    until: u64,
}

impl Cache {
    /// The cached reply, with its id set to `id` and its TTLs aged.
    pub(super) fn get(&self, asked: &Asked, id: u16, now: u64) -> Option<Vec<u8>> {
        let kept = self.replies.get(asked).filter(|kept| kept.until > now)?;
        let mut reply = kept.reply.clone();
        let seconds = (now - kept.since) / SECOND_US;
        message::age(&mut reply, u32::try_from(seconds).unwrap_or(u32::MAX));
        reply.get_mut(..2)?.copy_from_slice(&id.to_be_bytes());
        Some(reply)
    }

    /// Caches a reply for its TTL.
    pub(super) fn put(&mut self, asked: &Asked, reply: &[u8], now: u64) {
        let longest = match message::outcome(reply) {
            0 if message::has_answer(reply) => KEPT_S_MAX,
            0 | message::NO_SUCH_NAME => KEPT_EMPTY_S_MAX,
            _ => return,
        };
        let seconds = message::lasting(reply).unwrap_or(0).min(longest);
        if seconds == 0 || reply.len() > REPLY_BYTES_MAX || message::is_cut(reply) {
            return;
        }
        if self.replies.len() >= REPLIES_MAX && !self.replies.contains_key(asked) {
            let first = self.replies.iter().min_by_key(|(_, kept)| kept.until);
            if let Some(first) = first.map(|(asked, _)| asked.clone()) {
                self.replies.remove(&first);
            }
        }
        let until = now + u64::from(seconds) * SECOND_US;
        self.replies.insert(asked.clone(), Kept { reply: reply.to_owned(), since: now, until });
    }
}
