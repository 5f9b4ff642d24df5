//! Encrypts the messages of a site.
//!
//! ```text
//! random nonce 12 | ChaCha20-Poly1305 of the padded message 320 | tag 16
//! ```
//! HKDF-SHA256 derives the key from the site key and [`LABEL`], which has the protocol's version.
//! No byte is in plain text.

use std::io;

use aws_lc_rs::aead::{
    Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey,
};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use skep_model::site::file::SiteKey;
use skep_model::site::{MESSAGE_BYTES, Message};
use skep_os::entropy;

pub(super) const DATAGRAM_BYTES: usize = NONCE_LEN + MESSAGE_BYTES + MAX_TAG_LEN;

const LABEL: &[u8] = b"skep site 1";

#[derive(Debug)]
pub(super) struct Sealer(LessSafeKey);

impl Sealer {
    pub(super) fn new(key: &SiteKey) -> Self {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(&key.0);
        let Ok(derived) = secret.expand(&[LABEL], &CHACHA20_POLY1305) else {
            unreachable!("HKDF can derive one key")
        };
        Self(LessSafeKey::new(UnboundKey::from(derived)))
    }

    pub(super) fn seal(&self, message: &Message) -> io::Result<Vec<u8>> {
        let sealed = self.seal_with(entropy::bytes()?, message);
        sealed.ok_or_else(|| io::Error::other("the message is too long"))
    }

    fn seal_with(&self, nonce: [u8; NONCE_LEN], message: &Message) -> Option<Vec<u8>> {
        let mut bytes = message.encode()?;
        let unique = Nonce::assume_unique_for_key(nonce);
        let tag = self.0.seal_in_place_separate_tag(unique, Aad::empty(), &mut bytes).ok()?;
        Some([&nonce[..], &bytes, tag.as_ref()].concat())
    }

    /// `None` unless the datagram is intact, and was sealed with this key.
    pub(super) fn open(&self, datagram: &[u8]) -> Option<Message> {
        let mut datagram: [u8; DATAGRAM_BYTES] = datagram.try_into().ok()?;
        let (nonce, sealed) = datagram.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Message::decode(self.0.open_in_place(nonce, Aad::empty(), sealed).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;
    use skep_base::id::{ClusterId, NodeId};
    use skep_model::site::{Answer, Invitation, Member, Question, Standing};

    use super::*;

    fn messages() -> [Message; 3] {
        let (address, token) = ("10.0.0.1:2377".to_owned(), "SWMTKN-1-a-b".to_owned());
        let member = Member {
            cluster: ClusterId::new(5),
            node: NodeId::new(6),
            is_provisional: true,
            is_starting: false,
            invitation: Some(Invitation { address, token, forming: Some(3) }),
        };
        let answer = |standing| {
            Message::Answer(Answer { from: 4, challenge: 2, asker: [10, 0, 0, 2], standing })
        };
        [
            Message::Question(Question { from: 1, challenge: 2 }),
            answer(Standing::Fresh { managers: 3, has_data: true }),
            answer(Standing::Member(member)),
        ]
    }

    #[test]
    fn the_format_is_stable_and_all_datagrams_have_one_size() {
        let (key, mut text) = (Sealer::new(&SiteKey([7; 32])), String::new());
        for (nonce, message) in (1..).zip(messages()) {
            let datagram = key.seal_with([nonce; NONCE_LEN], &message).unwrap();
            assert_eq!((datagram.len(), key.open(&datagram)), (DATAGRAM_BYTES, Some(message)));
            text += &hex::encode(&datagram);
            text.push('\n');
        }
        expect_test::expect_file!["../../../tests/data/wire/site-messages-level-13.hex"]
            .assert_eq(&text);
    }

    #[test]
    fn another_key_or_any_change_opens_nothing() {
        let (key, message) = (Sealer::new(&SiteKey([7; 32])), &messages()[2]);
        let datagram = key.seal(message).unwrap();
        assert_ne!(datagram, key.seal(message).unwrap(), "the nonce is repeated");
        assert_eq!(Sealer::new(&SiteKey([8; 32])).open(&datagram), None);
        assert_eq!(key.open(&[&datagram[..], &[0]].concat()), None);
        for at in 0..datagram.len() {
            let mut damaged = datagram.clone();
            damaged[at] ^= 1;
            assert_eq!((key.open(&damaged), key.open(&datagram[..at])), (None, None), "byte {at}");
        }
    }
}
