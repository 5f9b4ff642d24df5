//! Makes the relative paths of included and extended files relative to the project's directory.

use std::path::{Component, Path, PathBuf};

use super::session::{Session, Size};
use crate::node::{Node, Value};

/// The keys whose values are paths, apart from the sources of bind mounts.
const PATH_KEYS: &[&[&str]] = &[
    &["include", "*", "path", "*"],
    &["include", "*", "env_file", "*"],
    &["include", "*", "project_directory"],
    &["services", "*", "build", "context"],
    &["services", "*", "develop", "watch", "*", "path"],
    &["services", "*", "env_file", "*", "path"],
    &["services", "*", "extends", "file"],
    &["services", "*", "label_file", "*"],
    &["secrets", "*", "file"],
    &["configs", "*", "file"],
];

/// Removes `.` and resolves `..` without consulting the file system.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut parts = Vec::new();
    for part in path.components() {
        match (part, parts.last()) {
            (Component::CurDir, _) | (Component::ParentDir, Some(Component::RootDir)) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    if parts.is_empty() { ".".into() } else { parts.into_iter().collect() }
}

/// The directory that contains the file at `path`.
pub(super) fn directory_of(path: &Path) -> PathBuf {
    clean(path.parent().unwrap_or(path))
}

/// Prefixes each relative path in the document `root` with `base`.
pub(super) fn rebase(root: &mut Node, base: &Path, session: &mut Session) {
    if base == Path::new(".") {
        return;
    }
    let mut prefix = |node: &mut Node| {
        let Value::String(path) = &mut node.value else { return };
        let is_remote = path.contains("://") || path.starts_with("git@");
        let is_unresolved = session.skip_interpolation && path.starts_with('$');
        if is_remote || is_unresolved || path.is_empty() || path.starts_with(['/', '~']) {
            return;
        }
        if session.charge(Size::text(base.as_os_str().len()), &node.location).is_some() {
            *path = clean(&base.join(&*path)).display().to_string();
        }
    };
    for key in PATH_KEYS {
        root.visit_mut(key, &mut prefix);
    }
    root.visit_mut(&["services", "*", "volumes", "*"], &mut |mount| {
        if mount.str_at("type") == Some("bind") {
            mount.visit_mut(&["source"], &mut prefix);
        }
    });
}
