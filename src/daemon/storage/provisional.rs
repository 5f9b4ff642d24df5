//! The record that this node is provisional in a forming site (`skep_logic::site`).
//!
//! The file has one byte, the site's number of managers. It is written before the identity and
//! removed after it, and every entry into a swarm sets it, so it never describes another node. A
//! damaged file counts as absent, because only a provisional node may leave by itself.

use std::path::PathBuf;

use skep_base::sync::Mutex;
use skep_model::cluster::KEPT_MANAGERS_MAX;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file::{self, StateFileError};

#[derive(Debug)]
pub(crate) struct Provisional {
    path: PathBuf,
    managers: Mutex<Option<u8>>,
}

impl Provisional {
    pub(crate) fn load(data: &DataRoot) -> Self {
        let path = data.node().join("provisional");
        let managers = match std::fs::read(&path).as_deref() {
            Ok(&[managers @ 1..=KEPT_MANAGERS_MAX]) => Some(managers),
            _ => None,
        };
        Self { path, managers: Mutex::new(managers) }
    }

    /// The site's number of managers, while this node is provisional.
    pub(crate) fn get(&self) -> Option<u8> {
        *self.managers.lock()
    }

    /// Nobody sees the change before it is durable.
    pub(crate) fn set(&self, managers: Option<u8>) -> Result<(), StateFileError> {
        match managers {
            Some(managers) => state_file::replace_bytes(&self.path, &[managers])?,
            None if self.get().is_some() || self.path.exists() => state_file::remove(&self.path)?,
            None => {}
        }
        *self.managers.lock() = managers;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_record_makes_a_node_provisional() {
        let dir = std::env::temp_dir().join(format!("skep-provisional-{}", std::process::id()));
        let data = DataRoot::prepare(&dir).unwrap();
        Provisional::load(&data).set(Some(3)).unwrap();
        assert_eq!(Provisional::load(&data).get(), Some(3));
        for damaged in [&[][..], &[0], &[0xff], &[3, 3]] {
            std::fs::write(data.node().join("provisional"), damaged).unwrap();
            assert_eq!(Provisional::load(&data).get(), None, "{damaged:?}");
        }
        std::fs::remove_dir_all(dir).unwrap();
    }
}
