//! Tests the vault on a real disk, with a simulated crash after each step.

use std::path::Path;

use skep_base::hex;
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

use super::*;
use crate::pki::{Authority, NodeKey, SigningRequest};

/// A manager's data root with a log's key and a certificate.
struct TestRoot {
    data: DataRoot,
    log_key: String,
    node_key: Vec<u8>,
}

fn credentials(role: Role) -> Credentials {
    let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
    let key = NodeKey::generate().unwrap();
    let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
    let validity = Validity::from_base(Wall(7_000_000), CERTIFICATE_LIFETIME);
    let der = authority.issue(&request, NodeId::new(3), role, validity).unwrap();
    Credentials::new(key, der, vec![authority.root().clone()], Wall(9)).unwrap()
}

impl TestRoot {
    fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("skep-vault-{name}-{}", std::process::id()));
        let data = DataRoot::prepare(&dir).unwrap();
        let vault = expect_open(Vault::load(&data).unwrap());
        let created = credentials(Role::Manager);
        vault.persist_credentials(&created).unwrap();
        let log_key = fingerprint(&vault.log_key().unwrap());
        Self { data, log_key, node_key: created.key().pkcs8().to_vec() }
    }

    fn open(&self) -> Vault {
        expect_open(Vault::load(&self.data).unwrap())
    }

    fn locked(&self) -> Locked {
        match Vault::load(&self.data).unwrap() {
            VaultStatus::Locked(locked) => locked,
            VaultStatus::Open(_) => panic!("it is not locked"),
        }
    }

    /// Asserts that both keys read back unchanged.
    fn check(&self, vault: &Vault) {
        assert_eq!(fingerprint(&vault.log_key().unwrap()), self.log_key);
        let read = vault.credentials().unwrap().unwrap();
        assert_eq!(read.key().pkcs8(), self.node_key);
    }

    /// Whether the log key and the node key are unsealed.
    fn unsealed_files(&self) -> (bool, bool) {
        let sealed = Credentials::read_summary(self.data.path()).unwrap().unwrap().sealed;
        (key::load_or_create_key(&self.data.raft()).is_ok(), !sealed)
    }

    /// Simulates a crash by restoring these files from the copy.
    fn restore_files(&self, from: &Path, files: &[&str]) {
        for file in files {
            std::fs::copy(from.join(file), self.data.path().join(file)).unwrap();
        }
    }

    fn copy(&self, name: &str) -> PathBuf {
        let to = std::env::temp_dir().join(format!("skep-vault-{name}-{}", std::process::id()));
        for file in [LOG, NODE, VAULT] {
            std::fs::create_dir_all(to.join(file).parent().unwrap()).unwrap();
            let from = self.data.path().join(file);
            if from.exists() {
                std::fs::copy(from, to.join(file)).unwrap();
            }
        }
        to
    }
}

impl Drop for TestRoot {
    fn drop(&mut self) {
        std::fs::remove_dir_all(self.data.path()).unwrap();
    }
}

const LOG: &str = "raft/log.key";
const NODE: &str = "node/certificate";
const VAULT: &str = "node/vault";

fn expect_open(status: VaultStatus) -> Vault {
    match status {
        VaultStatus::Open(vault) => vault,
        VaultStatus::Locked(_) => panic!("it is locked"),
    }
}

/// A fingerprint for comparison, because the key does not expose its bytes.
fn fingerprint(key: &LogKey) -> String {
    key.fingerprint()
}

fn unlock_key(n: u8) -> UnlockKey {
    UnlockKey([n; 32])
}

#[test]
fn file_format_is_stable() {
    let secret = Secret::new([1; 32]).seal_with([0x22; 32], PURPOSE, b"", &[0x11; 32]);
    let files = [
        VaultFile::Off { version: 300, secret: None },
        VaultFile::Off { version: 301, secret: Some([7; 32]) },
        VaultFile::On { version: 302, secret },
    ];
    let mut text = String::new();
    for file in files {
        let bytes = postcard::to_vec(&file).unwrap();
        text += &hex::encode(&bytes);
        text.push('\n');
    }
    expect_test::expect_file!["../../../../tests/data/wire/vault-1.hex"].assert_eq(&text);
}

#[test]
fn enable_rotate_and_disable() {
    let root = TestRoot::new("turns");
    let vault = root.open();
    assert_eq!(vault.set_autolock(5, Some(&unlock_key(1))).unwrap(), AutolockChange::On);
    assert_eq!(root.unsealed_files(), (false, false));
    root.check(&vault);
    assert!(root.locked().unlock(&unlock_key(2)).is_none());
    let vault = root.locked().unlock(&unlock_key(1)).unwrap();
    root.check(&vault);
    // Stale versions from a lagging log are ignored.
    assert_eq!(vault.set_autolock(4, None).unwrap(), AutolockChange::Unchanged);
    assert_eq!(vault.set_autolock(5, None).unwrap(), AutolockChange::Unchanged);
    assert_eq!(vault.set_autolock(6, Some(&unlock_key(1))).unwrap(), AutolockChange::Unchanged);
    assert_eq!(vault.set_autolock(7, Some(&unlock_key(2))).unwrap(), AutolockChange::Rotated);
    assert!(root.locked().unlock(&unlock_key(1)).is_none());
    root.check(&root.locked().unlock(&unlock_key(2)).unwrap());
    assert_eq!(vault.set_autolock(8, None).unwrap(), AutolockChange::Off);
    assert_eq!(root.unsealed_files(), (true, true));
    root.check(&root.open());
    assert_eq!(
        root.open().set_autolock(7, Some(&unlock_key(2))).unwrap(),
        AutolockChange::Unchanged
    );
    let before = std::fs::read(root.data.path().join(VAULT)).unwrap();
    assert_eq!(vault.set_autolock(9, Some(&unlock_key(2))).unwrap(), AutolockChange::On);
    assert!(root.locked().unlock(&unlock_key(2)).is_some());
    assert!(!before.windows(32).any(|it| it == root.secret(2)), "another secret each time");
}

impl TestRoot {
    /// The secret of a vault that is locked with this key.
    fn secret(&self, key: u8) -> [u8; 32] {
        let vault = self.locked().unlock(&unlock_key(key)).unwrap();
        let state = vault.state.lock();
        *state.secret.as_ref().unwrap().bytes()
    }
}

#[test]
fn keys_open_after_a_crash_at_any_step() {
    for unwritten in [&[LOG, NODE][..], &[NODE], &[LOG], &[]] {
        let root = TestRoot::new("crash");
        let before = root.copy("crash-before");
        root.open().set_autolock(5, Some(&unlock_key(1))).unwrap();
        root.restore_files(&before, unwritten);
        let vault = root.locked().unlock(&unlock_key(1)).unwrap();
        root.check(&vault);
        vault.finish_transition().unwrap();
        assert_eq!(root.unsealed_files(), (false, false), "{unwritten:?}");
        root.check(&vault);

        // Crash while disabling: the vault is open but the keys are still sealed.
        let before = root.copy("crash-before");
        let secret = root.secret(1);
        vault.set_autolock(6, None).unwrap();
        root.restore_files(&before, unwritten);
        let file = VaultFile::Off { version: 6, secret: Some(secret) };
        state_file::write(&path(&root.data), Kind::VAULT, VERSION, &file).unwrap();
        let vault = root.open();
        root.check(&vault);
        vault.finish_transition().unwrap();
        assert_eq!(root.unsealed_files(), (true, true), "{unwritten:?}");
        root.check(&root.open());
        let file = std::fs::read(root.data.path().join(VAULT)).unwrap();
        assert!(!file.windows(32).any(|it| it == secret), "{unwritten:?}");
        std::fs::remove_dir_all(before).unwrap();
    }
}

#[test]
fn failed_write_is_completed_by_the_next_call() {
    let root = TestRoot::new("refused");
    let vault = root.open();
    // A directory at this path makes the write fail.
    let block = root.data.path().join("node/certificate.tmp");
    std::fs::create_dir(&block).unwrap();
    assert!(vault.set_autolock(5, Some(&unlock_key(1))).is_err());
    root.check(&root.locked().unlock(&unlock_key(1)).unwrap());
    assert!(vault.set_autolock(6, None).is_err());
    std::fs::remove_dir(&block).unwrap();
    assert_eq!(vault.set_autolock(5, None).unwrap(), AutolockChange::Unchanged);
    assert_eq!(root.unsealed_files(), (false, false));
    assert_eq!(vault.set_autolock(6, None).unwrap(), AutolockChange::Off);
    root.check(&root.open());
}

#[test]
fn truncated_vault_is_named_when_a_sealed_key_is_read() {
    let root = TestRoot::new("torn");
    root.open().set_autolock(5, Some(&unlock_key(1))).unwrap();
    let file = root.data.path().join(VAULT);
    let original = std::fs::read(&file).unwrap();
    for length in 0..original.len() {
        std::fs::write(&file, &original[..length]).unwrap();
        let message = root.open().credentials().unwrap_err().to_string();
        assert!(message.contains("node/vault"), "{message}");
    }
    std::fs::write(&file, &original).unwrap();
    root.check(&root.locked().unlock(&unlock_key(1)).unwrap());
    std::fs::remove_file(&file).unwrap();
    assert!(root.open().log_key().is_err());
    assert!(root.open().credentials().is_err());
}

#[test]
fn a_worker_is_never_locked() {
    let root = TestRoot::new("worker");
    let vault = root.open();
    vault.set_autolock(5, Some(&unlock_key(1))).unwrap();
    vault.persist_credentials(&credentials(Role::Worker)).unwrap();
    assert!(!Credentials::read_summary(root.data.path()).unwrap().unwrap().sealed);
    assert!(root.open().credentials().unwrap().is_some());
    assert!(!root.data.path().join(VAULT).exists());

    let root = TestRoot::new("demoted");
    let vault = root.open();
    vault.set_autolock(5, Some(&unlock_key(1))).unwrap();
    vault.persist_credentials(&credentials(Role::Worker)).unwrap();
    // The node is promoted again before its previous manager has shut down.
    vault.persist_credentials(&credentials(Role::Manager)).unwrap();
    vault.disable_after_demotion().unwrap();
    assert!(root.open().credentials().unwrap().is_some());
}
