//! Authenticated encryption of gossip datagrams: layout, keys and associated data.
//!
//! ```text
//! version 4 bits, kind 4 bits | key 1 | receiver 4 | salt 12 | counter 6 | sealed … | tag 16
//! ```
//! The sender's key is derived from the cluster key and the sender's salt (HKDF-SHA256), and the
//! nonce is the counter (ChaCha20-Poly1305, RFC 8439). The header and the receiver's full salt are
//! associated data, so only the intended receiver accepts a datagram, and only until it restarts.
//!
//! Invariant: a (key, nonce) pair encrypts at most once. The salt is random at each start, and the
//! counter only increases. This relies on neither a clock nor a file: boards have no real-time
//! clock, and an SD card restored from a backup would repeat counters.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{digest, hkdf};

/// Bytes of a cluster key.
pub(crate) const KEY_BYTES: usize = 32;
/// Header size.
pub(super) const HEADER_BYTES: usize = 24;
/// Authentication tag size.
pub(super) const TAG_BYTES: usize = 16;
/// The highest counter. A sender that exhausts it sends nothing until it restarts.
pub(super) const COUNTER_MAX: u64 = (1 << 48) - 1;

const VERSION: u8 = 1;
const SALT_BYTES: usize = 12;
const KEY_DERIVATION_LABEL: &[u8] = b"skep gossip 1";
const KEY_NUMBER_LABEL: &[u8] = b"skep gossip key number 1";

/// A numbered cluster key.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    /// Identifies the key; keys in use have distinct numbers. Only the low byte is sent, as a hint.
    pub number: u32,
    pub secret: [u8; KEY_BYTES],
}

impl Key {
    /// Creates a key whose number is a hash of the secret and does not reveal it.
    #[must_use]
    pub fn new(secret: [u8; KEY_BYTES]) -> Self {
        let mut context = digest::Context::new(&digest::SHA256);
        context.update(KEY_NUMBER_LABEL);
        context.update(&secret);
        let digest = context.finish();
        let first = digest.as_ref().first_chunk().copied().unwrap_or_default();
        Self { number: u32::from_be_bytes(first), secret }
    }
}

impl_debug!(Key { number, .. });

/// The keys in use: both decrypt, one encrypts.
///
/// Rotation without downtime takes two steps, each completed on all nodes before the next: add the
/// new key as `secondary`, then make it `primary` with the old key as `secondary`. A third step removes `secondary`,
/// which locks out nodes that have only the old key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The primary key, used for encryption.
    pub primary: Key,
    /// A secondary key, used only for decryption.
    pub secondary: Option<Key>,
}

impl Keys {
    pub(super) fn with_tag(&self, tag: u8) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.primary).chain(&self.secondary).filter(move |key| key.tag() == tag)
    }
}

impl Key {
    #[allow(clippy::cast_possible_truncation, reason = "only the low byte is needed")]
    pub(super) const fn tag(&self) -> u8 {
        self.number as u8
    }
}

/// A random id for one run of one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Salt(pub [u8; SALT_BYTES]);

impl Salt {
    /// The receiver salt of a datagram that has no specific receiver.
    pub(super) const UNBOUND: Self = Self([0; SALT_BYTES]);

    fn tag(&self) -> [u8; 4] {
        let [a, b, c, d, ..] = self.0;
        [a, b, c, d]
    }

    /// Whether the header is addressed to this salt.
    pub(super) fn is_receiver_of(&self, header: &Header) -> bool {
        self.tag() == header.receiver
    }
}

/// The datagram type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatagramKind {
    /// A whole message.
    Data = 0,
    /// A message fragment.
    Fragment = 1,
    /// Requests the peer's salt. Has no payload and is not bound to a receiver.
    Hello = 2,
    /// The response to Hello, bound to the requester. The header carries the salt.
    Welcome = 3,
}

/// The plaintext datagram header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: DatagramKind,
    pub(super) key: u8,
    receiver: [u8; 4],
    pub(super) salt: Salt,
    pub(super) counter: u64,
}

impl Header {
    /// Parses the header; `None` if the datagram is too short or has an unknown version or type.
    pub(super) fn read(datagram: &[u8]) -> Option<Self> {
        if datagram.len() < HEADER_BYTES + TAG_BYTES {
            return None;
        }
        let (first, rest) = datagram.split_first_chunk::<6>()?;
        let (salt, rest) = rest.split_first_chunk::<SALT_BYTES>()?;
        let (counter, _) = rest.split_first_chunk::<6>()?;
        let [version_and_kind, key, receiver @ ..] = *first;
        let kind = match (version_and_kind >> 4 == VERSION, version_and_kind & 15) {
            (true, 0) => DatagramKind::Data,
            (true, 1) => DatagramKind::Fragment,
            (true, 2) => DatagramKind::Hello,
            (true, 3) => DatagramKind::Welcome,
            (true | false, _) => return None,
        };
        let [a, b, c, d, e, f] = *counter;
        let counter = u64::from_be_bytes([0, 0, a, b, c, d, e, f]);
        Some(Self { kind, key, receiver, salt: Salt(*salt), counter })
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.extend([VERSION << 4 | self.kind as u8, self.key]);
        out.extend(self.receiver);
        out.extend(self.salt.0);
        out.extend(&self.counter.to_be_bytes()[2..]);
    }
}

/// A sender's derived key, valid for one run and one cluster key.
pub(super) struct SenderKey(LessSafeKey);

impl SenderKey {
    /// The key of the sender with that salt.
    pub(super) fn derive(key: &Key, salt: &Salt, cluster: &str) -> Self {
        let info = [KEY_DERIVATION_LABEL, cluster.as_bytes()];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, &salt.0).extract(&key.secret);
        let mut bytes = [0; KEY_BYTES];
        // These calls fail only on invalid lengths, which are constants here.
        let key = extracted
            .expand(&info, hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut bytes))
            .and_then(|()| UnboundKey::new(&CHACHA20_POLY1305, &bytes))
            .expect("a 32-byte key from one round of HKDF-SHA256");
        Self(LessSafeKey::new(key))
    }

    /// Encrypts `plaintext` into a datagram bound to `receiver`.
    pub(super) fn seal(
        &self,
        (kind, key): (DatagramKind, u8),
        (salt, counter): (Salt, u64),
        receiver: &Salt,
        plaintext: &[&[u8]],
    ) -> Vec<u8> {
        let header = Header { kind, key, receiver: receiver.tag(), salt, counter };
        let len: usize = plaintext.iter().map(|part| part.len()).sum();
        let mut datagram = Vec::with_capacity(HEADER_BYTES + len + TAG_BYTES);
        header.write(&mut datagram);
        let aad = associated_data(&datagram, receiver);
        for part in plaintext {
            datagram.extend_from_slice(part);
        }
        // Fails only for a plaintext over 256 GiB.
        let tag = self
            .0
            .seal_in_place_separate_tag(
                nonce(counter),
                Aad::from(aad),
                &mut datagram[HEADER_BYTES..],
            )
            .expect("the plaintext is within ChaCha20's size limit");
        datagram.extend_from_slice(tag.as_ref());
        datagram
    }

    /// Decrypts a datagram; `None` unless this key encrypted it for `receiver`.
    pub(super) fn open<'a>(
        &self,
        header: &Header,
        receiver: &Salt,
        datagram: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (start, sealed) = datagram.split_at_mut_checked(HEADER_BYTES)?;
        let aad = associated_data(start, receiver);
        let plaintext = self.0.open_in_place(nonce(header.counter), Aad::from(aad), sealed).ok()?;
        Some(plaintext)
    }
}

fn associated_data(header: &[u8], receiver: &Salt) -> [u8; HEADER_BYTES + SALT_BYTES] {
    let mut aad = [0; HEADER_BYTES + SALT_BYTES];
    aad[..HEADER_BYTES].copy_from_slice(&header[..HEADER_BYTES]);
    aad[HEADER_BYTES..].copy_from_slice(&receiver.0);
    aad
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    const SENDER: Salt = Salt([1; SALT_BYTES]);
    const RECEIVER: Salt = Salt([2; SALT_BYTES]);

    fn key(number: u32) -> Key {
        Key { number, secret: [7; KEY_BYTES] }
    }

    fn sealed() -> Vec<u8> {
        let sender = SenderKey::derive(&key(3), &SENDER, "swarm");
        sender.seal((DatagramKind::Fragment, 3), (SENDER, 77), &RECEIVER, &[b"he", b"llo"])
    }

    fn open(datagram: &[u8], key: &Key, cluster: &str, receiver: &Salt) -> Option<Vec<u8>> {
        let mut datagram = datagram.to_owned();
        let header = Header::read(&datagram)?;
        let sender = SenderKey::derive(key, &header.salt, cluster);
        sender.open(&header, receiver, &mut datagram).map(<[u8]>::to_owned)
    }

    /// The layout is frozen, because other releases must read it.
    #[test]
    fn wire_format_is_stable() {
        let hex = hex::encode(sealed());
        let expected = "110302020202010101010101010101010101\
                    00000000004d";
        assert_eq!(&hex[..48], expected);
        expect_test::expect!["8ed242b44caee1fca9f3963bd0cf871816ef09240b"].assert_eq(&hex[48..]);
    }

    #[test]
    fn decryption_requires_key_cluster_and_receiver() {
        let datagram = sealed();
        let header = Header::read(&datagram).unwrap();
        assert_eq!(
            (header.kind, header.key, header.salt, header.counter),
            (DatagramKind::Fragment, 3, SENDER, 77)
        );
        assert!(RECEIVER.is_receiver_of(&header) && !SENDER.is_receiver_of(&header));
        assert_eq!(open(&datagram, &key(3), "swarm", &RECEIVER).unwrap(), b"hello");
        // The key number does not affect derivation; everything else does.
        assert!(open(&datagram, &key(4), "swarm", &RECEIVER).is_some());
        assert_eq!(open(&datagram, &key(3), "swarn", &RECEIVER), None);
        assert_eq!(open(&datagram, &key(3), "swarm", &Salt::UNBOUND), None);
        let other = Key { number: 3, secret: [8; KEY_BYTES] };
        assert_eq!(open(&datagram, &other, "swarm", &RECEIVER), None);
    }

    #[test]
    fn bit_flips_and_truncation_are_rejected() {
        let datagram = sealed();
        for bit in 0..datagram.len() * 8 {
            let mut forged = datagram.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open(&forged, &key(3), "swarm", &RECEIVER), None, "bit {bit}");
        }
        for len in 0..datagram.len() {
            assert_eq!(open(&datagram[..len], &key(3), "swarm", &RECEIVER), None, "{len} bytes");
        }
    }

    #[test]
    fn key_number_is_derived_from_the_secret() {
        let number = |byte| Key::new([byte; KEY_BYTES]).number;
        assert_eq!(number(1), number(1));
        assert_ne!(number(1), number(2));
        expect_test::expect!["25002270"].assert_eq(&format!("{:08x}", number(7)));
    }

    #[test]
    fn debug_output_hides_secrets() {
        let keys = Keys { primary: key(258), secondary: Some(key(2)) };
        assert_eq!(
            format!("{keys:?}"),
            "Keys { primary: Key { number: 258, .. }, secondary: Some(Key { number: 2, .. }) }"
        );
        assert_eq!(keys.with_tag(2).count(), 2);
        assert_eq!(keys.with_tag(3).count(), 0);
    }
}
