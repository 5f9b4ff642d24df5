//! Secrets, configs and registry credentials as a node receives and holds them.
//!
//! **Invariant:** `Debug` never shows their data.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::id::{ConfigId, SecretId};

use crate::payload::{FileRef, PayloadKind};
use crate::service::ContainerSpec;

/// The total size of one task's secrets and configs, which its node keeps in memory.
pub const TASK_FILES_BYTES_MAX: usize = 128 << 20;

/// Identifies a secret, a config, or the credentials for an image repository.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    /// A secret.
    Secret(SecretId),
    /// A config.
    Config(ConfigId),
    /// The credentials for this repository.
    Registry(String),
}

/// The data that a [`Key`] refers to. Clones share it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The bytes; an encoded `RegistryAuth` for [`Key::Registry`].
    pub data: Arc<[u8]>,
    /// The data is a template.
    pub templating: bool,
}

impl_debug!(Content { .. });

/// A set of secrets, configs and credentials.
pub type Contents = BTreeMap<Key, Content>;

/// The part of a node's assignments that carries secrets, configs and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The cluster uses autolock, so the node must keep no copy on disk.
    pub autolock: bool,
    /// All credentials for the images of the node's tasks. `None` means unchanged, or none at all
    /// in a complete set of assignments.
    pub credentials: Option<Contents>,
    /// The response to the node's request for secrets and configs. It may cover only some of them.
    pub files: Contents,
    /// Requested keys that do not exist, or that none of the node's tasks uses.
    pub denied: Vec<Key>,
}

/// A container's reference to a secret or config.
#[derive(Clone, Debug)]
pub struct FileUse<'a> {
    /// What it refers to.
    pub key: Key,
    /// Secret or config.
    pub kind: PayloadKind,
    /// The name of the secret or config.
    pub name: &'a str,
    /// The target as the spec has it.
    pub target: &'a str,
    /// Owner. `None` stands for the container's user.
    pub uid: Option<u32>,
    /// Group.
    pub gid: u32,
    /// Permissions.
    pub mode: u32,
}

impl<'a> FileUse<'a> {
    fn new<Id>(key: Key, kind: PayloadKind, it: &'a FileRef<Id>) -> Self {
        let FileRef { name, file: target, uid, gid, mode, is_owned_by_user, .. } = it;
        let uid = (!is_owned_by_user).then_some(*uid);
        Self { key, kind, name, target, uid, gid: *gid, mode: *mode }
    }

    /// The file's absolute path in the container.
    #[must_use]
    pub fn path(&self) -> String {
        let directory = match self.kind {
            PayloadKind::Secret if !self.target.starts_with('/') => "/run/secrets",
            PayloadKind::Secret | PayloadKind::Config => "",
        };
        clean_path(&format!("{directory}/{}", self.target))
    }
}

/// An absolute path without empty and `.` components.
#[must_use]
pub fn clean_path(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

impl ContainerSpec {
    /// The secrets and configs that the container uses.
    pub fn files(&self) -> impl Iterator<Item = FileUse<'_>> {
        let secrets = self.secrets.iter();
        let secrets = secrets.map(|it| FileUse::new(Key::Secret(it.id), PayloadKind::Secret, it));
        let configs = self.configs.iter();
        secrets.chain(configs.map(|it| FileUse::new(Key::Config(it.id), PayloadKind::Config, it)))
    }
}

/// A secret or config that is ready to be mounted, with its template expanded.
#[derive(Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// The absolute path in the container.
    pub path: String,
    /// Owner. `None` stands for the container's user.
    pub uid: Option<u32>,
    /// Group.
    pub gid: u32,
    /// Permissions.
    pub mode: u32,
    /// The content.
    pub data: Arc<[u8]>,
}

impl_debug!(TaskFile { path, .. });
