//! The gossip keys in use, including the grace period of a key that was rotated out.

use skep_base::time::{Span, Time};
use skep_host::gossip::{Key, Keys};

/// How long the previous key still decrypts, so that all nodes can learn the new one.
const OLD_KEY_GRACE: Span = Span::from_secs(60);

/// Maximum number of keys in an update: the primary key and the next one.
const KEYS_MAX: usize = 2;

#[derive(Debug)]
pub(super) struct Keyring {
    /// The most recently received keys, primary first.
    keys: Vec<[u8; 32]>,
    /// The previous primary key and when it expires.
    previous: Option<([u8; 32], Time)>,
}

impl Keyring {
    pub(super) const fn new(keys: Vec<[u8; 32]>) -> Self {
        Self { keys, previous: None }
    }

    pub(super) fn keys(&self) -> &[[u8; 32]] {
        &self.keys
    }

    /// Replaces the keys. Returns whether they changed.
    pub(super) fn install(&mut self, now: Time, keys: Vec<[u8; 32]>) -> bool {
        if self.keys == keys {
            return false;
        }
        if keys.is_empty() || keys.len() > KEYS_MAX {
            log::warn!("received an unusable set of {} gossip keys", keys.len());
            return false;
        }
        if let Some(retired) = self.keys.first().filter(|key| !keys.contains(key)) {
            self.previous = Some((*retired, now + OLD_KEY_GRACE));
        }
        self.keys = keys;
        true
    }

    /// When the previous key expires.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.previous.map(|(_, until)| until)
    }

    /// Drops the previous key when due. Returns whether it did.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        self.previous.take_if(|(_, until)| *until <= now).is_some()
    }

    pub(super) fn active(&self) -> Option<Keys> {
        let mut keys = self.keys.iter().copied().map(Key::new);
        let primary = keys.next()?;
        let previous = self.previous.map(|(key, _)| Key::new(key));
        Some(Keys { secondary: keys.next().or(previous), primary })
    }

    /// The id of the newest key, which this node publishes to acknowledge it.
    pub(super) fn newest_id(&self) -> Option<String> {
        self.keys.last().map(key_id)
    }
}

/// A key's public id.
pub(super) fn key_id(key: &[u8; 32]) -> String {
    format!("{:08x}", Key::new(*key).number)
}
