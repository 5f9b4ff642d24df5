//! Packs the source of an event into epoll's 64 bits of user data.

use crate::proxy::redirect::Way;
use crate::proxy::slab::Key;

/// The socket that an event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    Port(Key),
    Client(Key),
    Server(Key),
    Session(Key),
    /// The control socket.
    Control,
    /// A control connection.
    Channel(Key),
    /// A socket for redirected task traffic.
    Redirect(Way),
    /// A task's DNS connection over TCP.
    DnsCaller(Key),
    /// An upstream DNS query.
    DnsAsk(Key),
    /// A tunnel link.
    Link(Key),
    /// The tunnel listener.
    Hop,
}

const SHIFT: u32 = 60;
const INDEX_MAX: u32 = (1 << 28) - 1;

const WAYS: [Way; 4] = [Way::Streams, Way::Datagrams, Way::Calls, Way::Begun];

impl From<Tag> for u64 {
    fn from(tag: Tag) -> Self {
        let none = Key { index: 0, generation: 0 };
        let (kind, key) = match tag {
            Tag::Port(key) => (0, key),
            Tag::Client(key) => (1, key),
            Tag::Server(key) => (2, key),
            Tag::Session(key) => (3, key),
            Tag::Control => (4, none),
            Tag::Channel(key) => (5, key),
            Tag::Link(key) => (6, key),
            Tag::Hop => (7, none),
            Tag::Redirect(way) => (8, Key { index: way as u32, generation: 0 }),
            Tag::DnsCaller(key) => (9, key),
            Tag::DnsAsk(key) => (10, key),
        };
        kind << SHIFT | Self::from(key.index & INDEX_MAX) << 32 | Self::from(key.generation)
    }
}

impl From<u64> for Tag {
    #[allow(clippy::cast_possible_truncation, reason = "the halves of 64 bits are what is wanted")]
    fn from(data: u64) -> Self {
        let key = Key { index: (data >> 32) as u32 & INDEX_MAX, generation: data as u32 };
        match data >> SHIFT {
            0 => Self::Port(key),
            1 => Self::Client(key),
            2 => Self::Server(key),
            3 => Self::Session(key),
            4 => Self::Control,
            5 => Self::Channel(key),
            6 => Self::Link(key),
            7 => Self::Hop,
            8 => Self::Redirect(WAYS[key.index as usize % WAYS.len()]),
            9 => Self::DnsCaller(key),
            _ => Self::DnsAsk(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip() {
        let key = Key { index: INDEX_MAX, generation: u32::MAX };
        let tags = [
            Tag::Port(key),
            Tag::Client(key),
            Tag::Server(key),
            Tag::Session(key),
            Tag::Control,
            Tag::Channel(key),
            Tag::Link(key),
            Tag::Hop,
            Tag::DnsCaller(key),
            Tag::DnsAsk(key),
        ];
        for tag in tags.into_iter().chain(WAYS.map(Tag::Redirect)) {
            assert_eq!(Tag::from(u64::from(tag)), tag);
        }
    }
}
