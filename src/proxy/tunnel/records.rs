//! The TLS 1.3 record layer of an established tunnel (RFC 8446, section 5).
//!
//! rustls performs the handshake and derives all keys. Its connections hold about 5 KB each, which
//! is too much for one tunnel per client. A tunnel therefore continues with rustls's interface for
//! kernel TLS, and keeps only the raw keys. Expanding one takes less time than a system call.
//!
//! Each handshake message must be within one record, as rustls sends them.

use ring::aead::{AES_128_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::crypto::cipher::{self, AeadKey, Iv, make_tls13_aad};
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets, SupportedCipherSuite};
use skep_model::protocol::tunnel::FrameError;

use super::tls::TlsError;

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
const PLAINTEXT_BYTES_MAX: usize = 16_384;
const CIPHERTEXT_BYTES_MAX: usize = PLAINTEXT_BYTES_MAX + 256;

/// Content types.
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;

/// Handshake message types.
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;

/// A key update that does not ask the peer for one.
const KEY_UPDATE_MESSAGE: [u8; 5] = [KEY_UPDATE, 0, 0, 1, 0];

/// The secrets from which rustls derives the next keys.
pub(super) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// Both directions of a connection after its handshake.
pub(super) struct Records {
    schedule: KeySchedule,
    send: TrafficKey,
    receive: TrafficKey,
    /// The sequence number at which to replace the sending key. The peer can ask for that earlier.
    update_at: u64,
}

/// The key of one direction.
struct TrafficKey {
    algorithm: &'static Algorithm,
    key: AeadKey,
    iv: Iv,
    /// The number of the next record.
    sequence: u64,
}

impl KeySchedule {
    fn next_sending_key(&mut self) -> Result<TrafficKey, Error> {
        TrafficKey::new(match self {
            Self::Client(tls) => tls.update_tx_secret()?,
            Self::Server(tls) => tls.update_tx_secret()?,
        })
    }

    fn next_receiving_key(&mut self) -> Result<TrafficKey, Error> {
        TrafficKey::new(match self {
            Self::Client(tls) => tls.update_rx_secret()?,
            Self::Server(tls) => tls.update_rx_secret()?,
        })
    }

    /// How many records one key may encrypt.
    fn records_per_key(&self) -> u64 {
        let suite = match self {
            Self::Client(tls) => tls.negotiated_cipher_suite(),
            Self::Server(tls) => tls.negotiated_cipher_suite(),
        };
        match suite {
            // One record is left for the key update.
            SupportedCipherSuite::Tls13(suite) => suite.common.confidentiality_limit - 1,
            SupportedCipherSuite::Tls12(_) => 0,
        }
    }
}

impl TrafficKey {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(Error::General("unsupported cipher suite".to_owned())),
        };
        Ok(Self { algorithm, key, iv, sequence })
    }

    /// The cipher and the nonce for the next record. No nonce is returned twice.
    fn advance(&mut self) -> Result<(LessSafeKey, Nonce), TlsError> {
        let nonce = Nonce::assume_unique_for_key(cipher::Nonce::new(&self.iv, self.sequence).0);
        self.sequence = self.sequence.checked_add(1).ok_or(TlsError::Exhausted)?;
        let key = UnboundKey::new(self.algorithm, self.key.as_ref());
        Ok((LessSafeKey::new(key.map_err(|_length| Error::EncryptError)?), nonce))
    }

    /// Writes one record to `out`, and returns its length.
    fn seal(&mut self, content_type: u8, plain: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        let payload_bytes = plain.len() + 1 + TAG_BYTES;
        let record = out.get_mut(..HEADER_BYTES + payload_bytes);
        let record = record.filter(|_| plain.len() <= PLAINTEXT_BYTES_MAX);
        let (header, payload) = record.ok_or(TlsError::Exhausted)?.split_at_mut(HEADER_BYTES);
        header.copy_from_slice(&make_tls13_aad(payload_bytes));
        let (content, tag_space) = payload.split_at_mut(plain.len() + 1);
        content[..plain.len()].copy_from_slice(plain);
        content[plain.len()] = content_type;
        let (key, nonce) = self.advance()?;
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(&*header), content);
        tag_space.copy_from_slice(tag.map_err(|_length| Error::EncryptError)?.as_ref());
        Ok(HEADER_BYTES + payload_bytes)
    }

    /// Decrypts one record in place, and returns its content type and content.
    fn open<'a>(&mut self, record: &'a mut [u8]) -> Result<(u8, &'a [u8]), TlsError> {
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        let (key, nonce) = self.advance()?;
        let opened = key.open_in_place(nonce, Aad::from(&*header), payload);
        let padded = opened.map_err(|_forged| Error::DecryptError)?;
        let end = padded.iter().rposition(|byte| *byte != 0).ok_or(TlsError::Malformed)?;
        Ok((padded[end], &padded[..end]))
    }
}

impl Records {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        Ok(Self {
            send: TrafficKey::new(secrets.tx)?,
            receive: TrafficKey::new(secrets.rx)?,
            update_at: schedule.records_per_key(),
            schedule,
        })
    }

    pub(super) const fn is_client(&self) -> bool {
        matches!(self.schedule, KeySchedule::Client(_))
    }

    /// Encrypts `plain` as one record, after a key update if that is due. Returns the bytes written.
    pub(super) fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, TlsError> {
        let mut used = 0;
        if self.send.sequence >= self.update_at {
            used = self.send.seal(HANDSHAKE, &KEY_UPDATE_MESSAGE, out)?;
            self.send = self.schedule.next_sending_key()?;
            self.update_at = self.schedule.records_per_key();
        }
        Ok(used + self.send.seal(APPLICATION_DATA, plain, &mut out[used..])?)
    }

    /// Decrypts the complete records in `input` in place, passes their data to `plain`, and returns
    /// the bytes consumed.
    pub(super) fn decrypt(
        &mut self,
        input: &mut [u8],
        plain: &mut impl FnMut(&[u8]) -> Result<(), FrameError>,
    ) -> Result<usize, TlsError> {
        let mut used = 0;
        while let Some(&[outer_type, _, _, high, low]) = input[used..].first_chunk() {
            let payload_bytes = usize::from(u16::from_be_bytes([high, low]));
            if outer_type != APPLICATION_DATA || payload_bytes > CIPHERTEXT_BYTES_MAX {
                return Err(TlsError::Malformed);
            }
            let end = used + HEADER_BYTES + payload_bytes;
            let Some(record) = input.get_mut(used..end) else { break };
            match self.receive.open(record)? {
                (APPLICATION_DATA, data) => plain(data)?,
                (HANDSHAKE, messages) => self.on_handshake_messages(messages)?,
                // Every alert ends the connection.
                _ => return Err(TlsError::Closed),
            }
            used = end;
        }
        Ok(used)
    }

    fn on_handshake_messages(&mut self, mut messages: &[u8]) -> Result<(), TlsError> {
        while !messages.is_empty() {
            let (&[kind, high, middle, low], rest) =
                messages.split_first_chunk().ok_or(TlsError::Malformed)?;
            let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            let (body, rest) = rest.split_at_checked(length).ok_or(TlsError::Malformed)?;
            match (kind, body, &mut self.schedule) {
                (NEW_SESSION_TICKET, _, KeySchedule::Client(tls)) => {
                    tls.handle_new_session_ticket(body)?;
                }
                // Nothing may follow a key update under the old key.
                (KEY_UPDATE, &[is_requested @ (0 | 1)], schedule) if rest.is_empty() => {
                    self.receive = schedule.next_receiving_key()?;
                    if is_requested == 1 {
                        self.update_at = 0;
                    }
                }
                _ => return Err(TlsError::Malformed),
            }
            messages = rest;
        }
        Ok(())
    }

    /// Makes the next record replace the sending key, as if the key had reached its limit.
    #[cfg(test)]
    pub(super) const fn expire_sending_key(&mut self) {
        self.update_at = self.send.sequence;
    }

    /// Encrypts a record of any content type.
    #[cfg(test)]
    pub(super) fn raw_record(&mut self, content_type: u8, content: &[u8]) -> Vec<u8> {
        let mut record = vec![0; HEADER_BYTES + content.len() + 1 + TAG_BYTES];
        self.send.seal(content_type, content, &mut record).unwrap();
        record
    }
}
