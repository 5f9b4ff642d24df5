//! The Raft log's key file: plaintext, or encrypted with the node's secret under autolock
//! (`host::secrets::vault`). The log itself is unaware of the difference.

use std::fs;
use std::path::{Path, PathBuf};

use skep_base::encoding::wire::{Frame, Kind};

use super::crypto::{self, LogKey};
use super::sealed::{Sealed, Secret};
use super::state_file::{self, StateFileError};
use super::{FileError, segment, snapshot};

const FILE_NAME: &str = "log.key";

/// Format version of a plaintext key.
const VERSION_PLAINTEXT: u16 = 1;

/// Format version of a [`Sealed`] (encrypted) key.
const VERSION_SEALED: u16 = 2;

const PURPOSE: &[u8] = b"skep log key 1";

/// Error from loading the log key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key's file cannot be read or written.
    #[error("cannot load the Raft log key")]
    StateFile(#[from] StateFileError),
    /// The directory cannot be listed.
    #[error(transparent)]
    Io(#[from] FileError),
    /// A log exists but its key file does not.
    #[error("{} is missing, so the Raft log cannot be decrypted", path.display())]
    Missing { path: PathBuf },
    /// The key is encrypted and no available secret decrypts it.
    #[error("{} is sealed, and node/vault is missing or does not decrypt it", path.display())]
    Sealed { path: PathBuf },
}

/// Loads the plaintext log key in `dir`, or creates it durably before any record needs it.
pub fn load_or_create_key(dir: &Path) -> Result<LogKey, KeyError> {
    open_key(dir, None, false)
}

/// Loads or creates the log key, decrypting it with `secret` if needed. With `seal`, a new key is
/// stored encrypted.
pub fn open_key(dir: &Path, secret: Option<&Secret>, seal: bool) -> Result<LogKey, KeyError> {
    let path = dir.join(FILE_NAME);
    if let Some((key, _was_sealed)) = read(&path, secret)? {
        return Ok(key);
    }
    for entry in fs::read_dir(dir).map_err(|e| FileError::new("list", dir, e))? {
        let name = entry.map_err(|e| FileError::new("list", dir, e))?.file_name();
        let name = name.to_string_lossy();
        if segment::parse_name(&name).is_some() || snapshot::parse_name(&name).is_some() {
            return Err(KeyError::Missing { path });
        }
    }
    let key = LogKey::new(crypto::random());
    write(&path, &key, secret.filter(|_| seal))?;
    Ok(key)
}

/// Rewrites the key file encrypted or in plaintext. Does nothing if it is missing or already in
/// that form.
pub fn reseal_key(dir: &Path, secret: Option<&Secret>, seal: bool) -> Result<(), KeyError> {
    let path = dir.join(FILE_NAME);
    match read(&path, secret)? {
        Some((key, was_sealed)) if was_sealed != seal => {
            write(&path, &key, secret.filter(|_| seal))
        }
        Some(_) | None => Ok(()),
    }
}

/// The key, and whether it was encrypted.
fn read(path: &Path, secret: Option<&Secret>) -> Result<Option<(LogKey, bool)>, KeyError> {
    let Some((version, payload)) = state_file::load(path, Kind::LOG_KEY)? else { return Ok(None) };
    let frame = Frame { kind: Kind::LOG_KEY, version, payload: &payload };
    let decode_error = |source| StateFileError::Decode { path: path.to_owned(), source };
    if version != VERSION_SEALED {
        let bytes: [u8; 32] =
            frame.decode(Kind::LOG_KEY, VERSION_PLAINTEXT).map_err(decode_error)?;
        return Ok(Some((LogKey::new(bytes), false)));
    }
    let sealed: Sealed = frame.decode(Kind::LOG_KEY, VERSION_SEALED).map_err(decode_error)?;
    let decrypted = secret.and_then(|secret| secret.open(PURPOSE, b"", &sealed));
    let bytes = decrypted.and_then(|bytes| bytes.try_into().ok());
    let bytes = bytes.ok_or_else(|| KeyError::Sealed { path: path.to_owned() })?;
    Ok(Some((LogKey::new(bytes), true)))
}

fn write(path: &Path, key: &LogKey, secret: Option<&Secret>) -> Result<(), KeyError> {
    match secret {
        None => state_file::write(path, Kind::LOG_KEY, VERSION_PLAINTEXT, key.bytes())?,
        Some(secret) => {
            let sealed = secret.seal(PURPOSE, b"", key.bytes());
            state_file::write(path, Kind::LOG_KEY, VERSION_SEALED, &sealed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    /// A failure means that logs from an older release cannot be opened. Add a new version instead.
    #[test]
    fn encrypted_key_format_is_stable() {
        let secret = Secret::new([7; 32]);
        let sealed = secret.seal_with([0x22; 32], PURPOSE, b"", &[0x11; 32]);
        let bytes =
            state_file::encode(Path::new("log.key"), Kind::LOG_KEY, VERSION_SEALED, &sealed)
                .unwrap();
        let hex = hex::encode(&bytes);
        expect_test::expect_file!["../../../tests/data/wire/log-key-2.hex"]
            .assert_eq(&(hex + "\n"));
    }

    #[test]
    fn reseal_preserves_the_key_and_requires_the_secret() {
        let dir = std::env::temp_dir().join(format!("skep-log-key-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (secret, other) = (Secret::generate(), Secret::generate());
        reseal_key(&dir, Some(&secret), true).unwrap();
        assert!(!dir.join(FILE_NAME).exists(), "resealing does not create a key");
        let created = *load_or_create_key(&dir).unwrap().bytes();
        for seal in [true, true, false, false, true] {
            reseal_key(&dir, Some(&secret), seal).unwrap();
            let file = fs::read(dir.join(FILE_NAME)).unwrap();
            assert_eq!(file.windows(32).any(|it| it == created), !seal);
            assert_eq!(*open_key(&dir, Some(&secret), true).unwrap().bytes(), created);
        }
        for wrong in [None, Some(&other)] {
            let error = open_key(&dir, wrong, true).unwrap_err();
            assert!(matches!(error, KeyError::Sealed { .. }), "{error}");
        }
        fs::remove_file(dir.join(FILE_NAME)).unwrap();
        let created = *open_key(&dir, Some(&secret), true).unwrap().bytes();
        let file = fs::read(dir.join(FILE_NAME)).unwrap();
        assert!(!file.windows(32).any(|it| it == created), "a new one is sealed from the start");
        fs::remove_dir_all(&dir).unwrap();
    }
}
