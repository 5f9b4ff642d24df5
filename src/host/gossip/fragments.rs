//! Fragmentation and reassembly of messages that exceed one datagram.
//!
//! A message's fragments have consecutive counters, so the first counter identifies the message. An
//! incomplete message is dropped after [`REASSEMBLY_TIMEOUT`]; gossip retransmits.

use std::collections::BTreeMap;

use skep_base::time::{Span, Time};

use super::MESSAGE_BYTES_MAX;
use super::seal::{HEADER_BYTES, Salt, TAG_BYTES};
use super::session::DATAGRAM_BYTES_MAX;

/// Reassembly timeout.
const REASSEMBLY_TIMEOUT: Span = Span::from_secs(2);
/// Maximum incomplete messages across all senders (at most 1 MiB). The oldest is evicted.
const PARTIAL_MESSAGES_MAX: usize = 16;
/// Maximum incomplete messages per sender, so that one sender cannot evict all others.
const PARTIAL_PER_SENDER_MAX: usize = 4;

/// The fragment header: index and count.
const FRAGMENT_HEADER_BYTES: usize = 2;
/// The largest message that needs no fragmentation.
pub(super) const UNFRAGMENTED_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - HEADER_BYTES - TAG_BYTES;
const FRAGMENT_BYTES: usize = UNFRAGMENTED_BYTES_MAX - FRAGMENT_HEADER_BYTES;
const FRAGMENTS_MAX: usize = MESSAGE_BYTES_MAX.div_ceil(FRAGMENT_BYTES);
const _: () = assert!(FRAGMENTS_MAX <= u8::MAX as usize);

/// Splits a message into fragments, each with its header.
pub(super) fn split(message: &[u8]) -> impl Iterator<Item = ([u8; FRAGMENT_HEADER_BYTES], &[u8])> {
    let count = message.len().div_ceil(FRAGMENT_BYTES);
    let indexes = 0u8..;
    let count = u8::try_from(count).unwrap_or(u8::MAX);
    indexes
        .zip(message.chunks(FRAGMENT_BYTES))
        .map(move |(index, fragment)| ([index, count], fragment))
}

/// A message being reassembled.
struct PartialMessage {
    fragments: Vec<Option<Vec<u8>>>,
    since: Time,
}

/// Incomplete messages, by sender and first counter.
#[derive(Default)]
pub(super) struct Reassembler(BTreeMap<(Salt, u64), PartialMessage>);

/// The result of adding a fragment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reassembly {
    /// The message is complete.
    Complete(Vec<u8>),
    /// Fragments are still missing.
    Incomplete,
    /// The fragment is invalid.
    Malformed,
}

impl Reassembler {
    /// Adds a fragment, given its datagram's sender, counter and plaintext.
    pub(super) fn add_fragment(
        &mut self,
        now: Time,
        salt: Salt,
        counter: u64,
        payload: &[u8],
    ) -> Reassembly {
        self.0.retain(|_, partial| now.since(partial.since) <= REASSEMBLY_TIMEOUT);
        let Some((&[index, count], fragment)) =
            payload.split_first_chunk::<FRAGMENT_HEADER_BYTES>()
        else {
            return Reassembly::Malformed;
        };
        let (index, count) = (usize::from(index), usize::from(count));
        let last = index + 1 == count;
        let full = fragment.len() == FRAGMENT_BYTES || (last && !fragment.is_empty());
        let Some(first) = counter.checked_sub(index as u64) else { return Reassembly::Malformed };
        if index >= count
            || !(2..=FRAGMENTS_MAX).contains(&count)
            || fragment.len() > FRAGMENT_BYTES
            || !full
        {
            return Reassembly::Malformed;
        }
        let key = (salt, first);
        if !self.0.contains_key(&key) {
            self.evict_if_full(salt);
        }
        let partial = self
            .0
            .entry(key)
            .or_insert_with(|| PartialMessage { fragments: vec![None; count], since: now });
        if partial.fragments.len() != count {
            return Reassembly::Malformed;
        }
        partial.fragments[index] = Some(fragment.to_owned());
        if partial.fragments.iter().any(Option::is_none) {
            return Reassembly::Incomplete;
        }
        let partial = self.0.remove(&key);
        let message: Vec<u8> =
            partial.into_iter().flat_map(|partial| partial.fragments).flatten().flatten().collect();
        if message.len() > MESSAGE_BYTES_MAX {
            return Reassembly::Malformed;
        }
        Reassembly::Complete(message)
    }

    fn evict_if_full(&mut self, salt: Salt) {
        let of_sender = || self.0.range((salt, 0)..=(salt, u64::MAX));
        let oldest = if of_sender().count() >= PARTIAL_PER_SENDER_MAX {
            of_sender().min_by_key(|(_, partial)| partial.since).map(|(key, _)| *key)
        } else if self.0.len() >= PARTIAL_MESSAGES_MAX {
            self.0.iter().min_by_key(|(_, partial)| partial.since).map(|(key, _)| *key)
        } else {
            None
        };
        if let Some(key) = oldest {
            self.0.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1_000_000);

    fn salt(n: u8) -> Salt {
        Salt([n; 12])
    }

    fn message(len: usize) -> Vec<u8> {
        (0..len).map(|i| u8::try_from(i % 251).unwrap()).collect()
    }

    /// A message's encoded fragments.
    fn payloads(message: &[u8]) -> Vec<Vec<u8>> {
        split(message).map(|(header, fragment)| [&header, fragment].concat()).collect()
    }

    #[test]
    fn fragments_are_reassembled_in_any_order() {
        for len in [FRAGMENT_BYTES + 1, 2 * FRAGMENT_BYTES, 10_000, MESSAGE_BYTES_MAX] {
            let message = message(len);
            let payloads = payloads(&message);
            assert!(payloads.iter().all(|payload| payload.len() <= UNFRAGMENTED_BYTES_MAX));
            let mut reassembler = Reassembler::default();
            for i in (1..payloads.len()).rev() {
                let result = reassembler.add_fragment(NOW, salt(1), 50 + i as u64, &payloads[i]);
                assert_eq!(result, Reassembly::Incomplete);
            }
            assert_eq!(
                reassembler.add_fragment(NOW, salt(1), 50, &payloads[0]),
                Reassembly::Complete(message)
            );
            assert!(reassembler.0.is_empty());
        }
    }

    #[test]
    fn malformed_fragments_are_rejected() {
        let mut reassembler = Reassembler::default();
        let full = message(FRAGMENT_BYTES);
        let fragment = |index, count, bytes: &[u8]| [&[index, count], bytes].concat();
        let wrong = [
            (9, vec![]),
            (9, vec![0]),
            (9, fragment(0, 0, &full)),
            (9, fragment(0, 1, &full)),
            (9, fragment(2, 2, &full)),
            (9, fragment(0, 2, &full[1..])),
            (9, fragment(1, 2, &[])),
            (9, fragment(0, 2, &message(FRAGMENT_BYTES + 1))),
            (9, fragment(0, 200, &full)),
            (1, fragment(2, 3, &full)),
        ];
        for (counter, payload) in wrong {
            assert_eq!(
                reassembler.add_fragment(NOW, salt(1), counter, &payload),
                Reassembly::Malformed,
                "{payload:?}"
            );
        }
        assert!(reassembler.0.is_empty());
        assert_eq!(
            reassembler.add_fragment(NOW, salt(1), 9, &fragment(0, 3, &full)),
            Reassembly::Incomplete
        );
        assert_eq!(
            reassembler.add_fragment(NOW, salt(1), 10, &fragment(1, 2, &full)),
            Reassembly::Malformed
        );
    }

    #[test]
    fn incomplete_messages_expire() {
        let payloads = payloads(&message(FRAGMENT_BYTES + 1));
        let mut reassembler = Reassembler::default();
        assert_eq!(reassembler.add_fragment(NOW, salt(1), 0, &payloads[0]), Reassembly::Incomplete);
        let late = NOW + REASSEMBLY_TIMEOUT + Span(1);
        assert_eq!(
            reassembler.add_fragment(late, salt(1), 1, &payloads[1]),
            Reassembly::Incomplete
        );
    }

    #[test]
    fn reassembly_memory_is_bounded_per_sender() {
        let payload = &payloads(&message(MESSAGE_BYTES_MAX))[0];
        let mut reassembler = Reassembler::default();
        assert_eq!(reassembler.add_fragment(NOW, salt(1), 7, payload), Reassembly::Incomplete);
        for counter in 0..1_000 {
            reassembler.add_fragment(NOW + Span(1), salt(2), counter * 100, payload);
        }
        assert_eq!(reassembler.0.len(), 1 + PARTIAL_PER_SENDER_MAX);
        assert!(reassembler.0.contains_key(&(salt(1), 7)));
        for sender in 3..100 {
            reassembler.add_fragment(NOW + Span(2), salt(sender), 0, payload);
            assert!(reassembler.0.len() <= PARTIAL_MESSAGES_MAX);
        }
        assert!(!reassembler.0.contains_key(&(salt(1), 7)));
    }
}
