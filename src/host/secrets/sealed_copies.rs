//! Encrypted copies of the secrets, configs and credentials that this node's tasks use, so that
//! the tasks can restart after a reboot without a manager.
//!
//! Each copy is one file in `DATA_ROOT/sealed`. Their key is `DATA_ROOT/node/sealed.key`. Both exist
//! only while there is a copy.
//!
//! The encryption keeps secrets out of searches and of backups that omit the key. It does not
//! protect them from root or from theft of the disk. Enabling autolock deletes the copies and their
//! key; an offline node does so when it reconnects.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use skep_base::encoding::wire::Kind;
use skep_base::hex;
use skep_base::io_error::ignore_not_found;
use skep_base::sync::Mutex;
use skep_model::protocol::delivery::{Content, Contents, Key};
use skep_os::disk::FileError;
use skep_os::disk::sealed::{Sealed, Secret};
use skep_os::disk::state_file;
use skep_os::disk::state_file::StateFileError;

const VERSION: u16 = 1;
const PURPOSE: &[u8] = b"skep sealed copy 1";

/// The copies of one node.
#[derive(Debug)]
pub struct SealedCopies {
    directory: PathBuf,
    key_file: PathBuf,
    /// What the disk should hold, until it does.
    pending: Mutex<Option<Contents>>,
    /// What the disk holds. Locked during I/O.
    written: Mutex<Contents>,
}

impl SealedCopies {
    /// Performs no I/O.
    #[must_use]
    pub fn new(data_root: &Path) -> Self {
        Self {
            directory: data_root.join("sealed"),
            key_file: data_root.join("node/sealed.key"),
            pending: Mutex::default(),
            written: Mutex::default(),
        }
    }

    /// Reads the copies. Deletes those that cannot be read, which a manager will send again.
    #[must_use]
    pub fn load(&self) -> Contents {
        let mut written = self.written.lock();
        written.clear();
        let secret = self.read_secret().ok().flatten();
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let path = entry.path();
            match secret.as_ref().and_then(|secret| read_copy(&path, secret)) {
                Some((key, content)) if path == self.path(&key) => {
                    drop(written.insert(key, content))
                }
                Some(_) | None => {
                    log::warn!("removing the unreadable sealed copy {}", path.display());
                    log_err_chain!(warn, state_file::remove(&path));
                }
            }
        }
        written.clone()
    }

    /// Sets what the next [`flush`](Self::flush) puts on the disk. Never waits for I/O.
    pub fn set(&self, contents: Contents) {
        *self.pending.lock() = Some(contents);
    }

    /// Makes the disk match the last [`set`](Self::set). After a failure, the next call tries again.
    pub fn flush(&self) {
        let mut written = self.written.lock();
        let Some(desired) = self.pending.lock().take() else { return };
        if let Err(err) = self.reconcile(&mut written, &desired) {
            log_chain!(
                warn,
                err,
                "cannot update the sealed copies that tasks need for an offline reboot"
            );
            self.pending.lock().get_or_insert(desired);
        }
    }

    /// Deletes all copies and their key, and cancels a pending write.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub fn clear(&self) -> Result<(), StateFileError> {
        let mut written = self.written.lock();
        *self.pending.lock() = None;
        self.remove_all(&mut written)
    }

    fn reconcile(&self, written: &mut Contents, desired: &Contents) -> Result<(), StateFileError> {
        if desired.is_empty() {
            return self.remove_all(written);
        }
        let obsolete: Vec<Key> =
            written.keys().filter(|it| !desired.contains_key(it)).cloned().collect();
        for key in obsolete {
            state_file::remove(&self.path(&key))?;
            written.remove(&key);
        }
        let secret = self.secret(written)?;
        for (key, content) in desired {
            if written.get(key) != Some(content) {
                let path = self.path(key);
                let sealed = secret.seal(PURPOSE, b"", &encode_plaintext(key, content, &path)?);
                state_file::write(&path, Kind::SEALED_COPY, VERSION, &sealed)?;
                written.insert(key.clone(), content.clone());
            }
        }
        Ok(())
    }

    fn remove_all(&self, written: &mut Contents) -> Result<(), StateFileError> {
        // The key goes first: without it, the copies are useless even if their removal is lost.
        if self.key_file.exists() {
            state_file::remove(&self.key_file)?;
        }
        written.clear();
        ignore_not_found(fs::remove_dir_all(&self.directory))
            .map_err(|err| FileError::new("remove", &self.directory, err).into())
    }

    /// The key of the existing copies. Creates a key and the directory for the first copy.
    fn secret(&self, written: &mut Contents) -> Result<Secret, StateFileError> {
        if !written.is_empty()
            && let Ok(Some(secret)) = self.read_secret()
        {
            return Ok(secret);
        }
        self.remove_all(written)?;
        let parent = self.directory.parent().unwrap_or(&self.directory);
        let created = DirBuilder::new().mode(0o700).create(&self.directory);
        created
            .and_then(|()| skep_os::disk::sync_dir(parent))
            .map_err(|err| FileError::new("create", &self.directory, err))?;
        let secret = Secret::generate();
        state_file::write(&self.key_file, Kind::SEALED_KEY, VERSION, secret.bytes())?;
        Ok(secret)
    }

    fn read_secret(&self) -> Result<Option<Secret>, StateFileError> {
        Ok(state_file::read(&self.key_file, Kind::SEALED_KEY, VERSION)?.map(Secret::new))
    }

    fn path(&self, key: &Key) -> PathBuf {
        self.directory.join(match key {
            Key::Secret(id) => format!("secret-{id}"),
            Key::Config(id) => format!("config-{id}"),
            // A repository's name can be longer than a file's.
            Key::Registry(name) => {
                let hash = digest(&SHA256, name.as_bytes());
                let hex = hex::encode(hash.as_ref());
                format!("registry-{hex}")
            }
        })
    }
}

fn encode_plaintext(key: &Key, content: &Content, path: &Path) -> Result<Vec<u8>, FileError> {
    postcard::to_vec(&(key, content))
        .map_err(|err| FileError::new("encode", path, io::Error::other(err)))
}

fn read_copy(path: &Path, secret: &Secret) -> Option<(Key, Content)> {
    let sealed: Sealed = state_file::read(path, Kind::SEALED_COPY, VERSION).ok()??;
    postcard::from_bytes(&secret.open(PURPOSE, b"", &sealed)?).ok()
}

#[cfg(test)]
mod tests {
    use skep_base::id::{ConfigId, SecretId};

    use super::*;

    fn contents() -> Contents {
        let long_name = format!("example.org/{}", "a".repeat(243));
        let keys = [
            Key::Secret(SecretId::new(1)),
            Key::Config(ConfigId::new(1)),
            Key::Registry(long_name),
        ];
        keys.map(|key| (key, Content { data: b"hunter2"[..].into(), templating: true })).into()
    }

    #[test]
    fn the_format_is_frozen() {
        let (key, content) = contents().pop_first().unwrap();
        let text = encode_plaintext(&key, &content, Path::new("")).unwrap();
        let sealed = Secret::new([7; 32]).seal_with([0x22; 32], PURPOSE, b"", &text);
        let frames = [
            skep_base::encoding::wire::encode(Kind::SEALED_KEY, VERSION, &[7u8; 32], 1_024),
            skep_base::encoding::wire::encode(Kind::SEALED_COPY, VERSION, &sealed, 1_024),
        ];
        let hex = |bytes: Vec<u8>| hex::encode(&bytes);
        expect_test::expect_file!["../../../tests/data/wire/sealed-copy-1.hex"]
            .assert_eq(&frames.map(|frame| hex(frame.unwrap()) + "\n").concat());
    }

    #[test]
    fn copies_survive_a_restart_a_failed_write_and_a_damaged_neighbour() {
        let root = std::env::temp_dir().join(format!("skep-sealed-copies-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let (copies, mut desired) = (SealedCopies::new(&root), contents());
        copies.set(desired.clone());
        copies.flush();
        assert!(!copies.key_file.exists(), "its directory is missing");
        fs::create_dir(root.join("node")).unwrap();
        copies.flush();
        assert_eq!(SealedCopies::new(&root).load(), desired);

        let damaged = copies.path(&desired.pop_first().unwrap().0);
        fs::write(&damaged, "damaged").unwrap();
        assert_eq!(copies.load(), desired);
        assert!(!damaged.exists());
        desired.pop_first();
        desired.values_mut().next().unwrap().data = b"changed"[..].into();
        copies.set(desired.clone());
        copies.flush();
        assert_eq!(SealedCopies::new(&root).load(), desired);

        copies.set(contents());
        copies.clear().unwrap();
        copies.flush();
        assert!(!copies.key_file.exists() && !copies.directory.exists());
        fs::remove_dir_all(&root).unwrap();
    }
}
