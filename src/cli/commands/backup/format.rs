//! The backup file: a header, and the store's snapshot encrypted with a key from a passphrase.
//!
//! ```text
//! offset  bytes  content (integers are little endian)
//!      0     12  "skep-backup\0"
//!     12      4  format version: 1
//!     16      4  Argon2id (version 1.3): memory in KiB
//!     20      4  Argon2id: passes; there is one lane
//!     24     16  salt
//!     40      8  time of the backup, in seconds since 1970
//!     48      8  length n of the snapshot
//!     56     16  passphrase check
//!     72      4  CRC-32 of bytes 0 to 71
//!     76      n  the snapshot, encrypted with ChaCha20-Poly1305
//!   76+n     16  the tag, which also authenticates bytes 0 to 75
//! ```
//!
//! Argon2id derives 48 bytes from the passphrase (UTF-8) and the salt: the key, then the check. The
//! nonce is zero, because each file has its own salt and therefore its own key. The CRC and the
//! check only distinguish a damaged header from a wrong passphrase. The snapshot has its own
//! version and feature level (`logic/store/snapshot.rs`).
//!
//! **Invariants:** every later release reads this version (`tests/data/released/`). All functions
//! here depend only on their arguments.

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use skep_base::encoding::wire::SNAPSHOT_BYTES_MAX;

const MAGIC: &[u8; 12] = b"skep-backup\0";
const VERSION: u32 = 1;
pub(super) const HEADER_BYTES: usize = 76;
const TAG_BYTES: usize = 16;

/// The most that a file may ask of the reader. A higher cost is refused before any work is done.
const COST_MAX: Cost = Cost { memory_kib: 256 << 10, passes: 16 };

/// The parameters of Argon2id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    memory_kib: u32,
    passes: u32,
}

impl Cost {
    /// The memory and passes that RFC 9106 recommends for small machines.
    pub(super) const DEFAULT: Self = Self { memory_kib: 64 << 10, passes: 3 };
}

/// Why a file cannot be read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FormatError {
    #[error("the file is empty")]
    Empty,
    #[error("this is not a skep backup; if it was compressed or encoded, undo that first")]
    Foreign,
    #[error("the backup has format version {0}; upgrade skep, unless the file is damaged")]
    Newer(u32),
    #[error("the backup is truncated; copy it again, or use another backup")]
    Truncated,
    #[error("the backup is damaged; copy it again in binary mode, or use another backup")]
    Damaged,
    #[error("the backup's size or key derivation cost is outside the limits of this release")]
    Limits,
    #[error("wrong passphrase")]
    WrongPassphrase,
}

/// A header whose checksum and limits hold. Only [`open`] authenticates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    cost: Cost,
    salt: [u8; 16],
    /// Seconds since 1970.
    pub(super) created: u64,
    snapshot_bytes: usize,
    check: [u8; 16],
}

impl Header {
    /// Parses the start of a file.
    pub(super) fn parse(file: &[u8]) -> Result<Self, FormatError> {
        if file.is_empty() {
            return Err(FormatError::Empty);
        }
        if !file.starts_with(MAGIC) && !MAGIC.starts_with(file) {
            return Err(FormatError::Foreign);
        }
        let version = u32::from_le_bytes(field(file, 12)?);
        if version > VERSION {
            return Err(FormatError::Newer(version));
        }
        let crc = u32::from_le_bytes(field(file, 72)?);
        if version != VERSION || crc != crc32fast::hash(&field::<72>(file, 0)?) {
            return Err(FormatError::Damaged);
        }
        let memory_kib = u32::from_le_bytes(field(file, 16)?);
        let passes = u32::from_le_bytes(field(file, 20)?);
        let length = usize::try_from(u64::from_le_bytes(field(file, 48)?)).unwrap_or(usize::MAX);
        if memory_kib > COST_MAX.memory_kib
            || passes > COST_MAX.passes
            || length > SNAPSHOT_BYTES_MAX
        {
            return Err(FormatError::Limits);
        }
        Ok(Self {
            cost: Cost { memory_kib, passes },
            salt: field(file, 24)?,
            created: u64::from_le_bytes(field(file, 40)?),
            snapshot_bytes: length,
            check: field(file, 56)?,
        })
    }

    /// The size of the whole file.
    pub(super) const fn file_bytes(&self) -> usize {
        HEADER_BYTES + self.snapshot_bytes + TAG_BYTES
    }

    /// Checks the size of the whole file.
    pub(super) const fn check_size(&self, bytes: usize) -> Result<(), FormatError> {
        match bytes {
            _ if bytes < self.file_bytes() => Err(FormatError::Truncated),
            _ if bytes > self.file_bytes() => Err(FormatError::Damaged),
            _ => Ok(()),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(
            [VERSION, self.cost.memory_kib, self.cost.passes].map(u32::to_le_bytes).concat(),
        );
        bytes.extend(self.salt);
        bytes.extend([self.created, self.snapshot_bytes as u64].map(u64::to_le_bytes).concat());
        bytes.extend(self.check);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }
}

fn field<const N: usize>(file: &[u8], offset: usize) -> Result<[u8; N], FormatError> {
    file.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or(FormatError::Truncated)
}

/// Derives the key and the passphrase check.
fn derive(
    passphrase: &str,
    salt: &[u8],
    cost: Cost,
) -> Result<(LessSafeKey, [u8; 16]), FormatError> {
    let mut output = [0; 48];
    Params::new(cost.memory_kib, cost.passes, 1, Some(output.len()))
        .map(|params| Argon2::new(Algorithm::Argon2id, Version::V0x13, params))
        .and_then(|argon2| argon2.hash_password_into(passphrase.as_bytes(), salt, &mut output))
        .map_err(|_invalid| FormatError::Limits)?;
    let key = UnboundKey::new(&CHACHA20_POLY1305, &output[..32]);
    Ok((LessSafeKey::new(key.map_err(|_invalid| FormatError::Limits)?), field(&output, 32)?))
}

/// Encrypts a snapshot into a file. `salt` must be random.
pub(super) fn seal(
    mut snapshot: Vec<u8>,
    passphrase: &str,
    (salt, cost): ([u8; 16], Cost),
    created: u64,
) -> Result<Vec<u8>, FormatError> {
    let (key, check) = derive(passphrase, &salt, cost)?;
    let header = Header { cost, salt, created, snapshot_bytes: snapshot.len(), check }.encode();
    // Never write what could not be read.
    Header::parse(&header)?;
    snapshot.reserve_exact(HEADER_BYTES + TAG_BYTES);
    let nonce = Nonce::assume_unique_for_key([0; 12]);
    key.seal_in_place_append_tag(nonce, Aad::from(&header), &mut snapshot)
        .map_err(|_too_long| FormatError::Limits)?;
    snapshot.splice(..0, header);
    Ok(snapshot)
}

/// Authenticates and decrypts a file. Returns the snapshot.
pub(super) fn open(mut file: Vec<u8>, passphrase: &str) -> Result<Vec<u8>, FormatError> {
    let header = Header::parse(&file)?;
    header.check_size(file.len())?;
    let (key, check) = derive(passphrase, &header.salt, header.cost)?;
    if check != header.check {
        return Err(FormatError::WrongPassphrase);
    }
    let aad = Aad::from(field::<HEADER_BYTES>(&file, 0)?);
    key.open_within(Nonce::assume_unique_for_key([0; 12]), aad, &mut file, HEADER_BYTES..)
        .map_err(|_forged| FormatError::Damaged)?;
    file.truncate(header.snapshot_bytes);
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHEAP: Cost = Cost { memory_kib: 8, passes: 1 };

    fn sample() -> Vec<u8> {
        seal(b"the cluster state".to_vec(), "p\u{e4}ss", ([7; 16], CHEAP), 1_000).unwrap()
    }

    #[test]
    fn only_the_right_passphrase_opens_a_file() {
        assert_eq!(open(sample(), "p\u{e4}ss").unwrap(), b"the cluster state");
        assert_eq!(open(sample(), "pass"), Err(FormatError::WrongPassphrase));
        assert!(!sample().windows(7).any(|it| it == b"cluster"));
    }

    #[test]
    fn every_changed_bit_and_length_is_refused_with_its_cause() {
        let file = sample();
        for bit in 0..file.len() * 8 {
            let mut changed = file.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            match (bit / 8, open(changed, "p\u{e4}ss").unwrap_err()) {
                (0..12, FormatError::Foreign)
                | (12..16, FormatError::Newer(_))
                | (12.., FormatError::Damaged) => {}
                other => panic!("{other:?}"),
            }
        }
        for length in 1..file.len() {
            assert_eq!(open(file[..length].to_vec(), "x"), Err(FormatError::Truncated), "{length}");
        }
        assert_eq!(open(Vec::new(), "x"), Err(FormatError::Empty));
        assert_eq!(open([&file[..], b"\n"].concat(), "x"), Err(FormatError::Damaged));
    }

    #[test]
    fn a_header_with_a_valid_checksum_is_bounded_and_authenticated() {
        let file = sample();
        let header = Header::parse(&file).unwrap();
        let cost = |memory_kib, passes| Header { cost: Cost { memory_kib, passes }, ..header };
        for (header, expected) in [
            (Header { created: 1, ..header }, FormatError::Damaged),
            (Header { snapshot_bytes: SNAPSHOT_BYTES_MAX + 1, ..header }, FormatError::Limits),
            (cost(COST_MAX.memory_kib + 1, 1), FormatError::Limits),
            (cost(8, COST_MAX.passes + 1), FormatError::Limits),
            (cost(0, 0), FormatError::Limits),
        ] {
            let changed = [&header.encode(), &file[HEADER_BYTES..]].concat();
            assert_eq!(open(changed, "p\u{e4}ss"), Err(expected), "{header:?}");
        }
    }
}
