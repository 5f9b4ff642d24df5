//! Removes untrusted directory trees of any depth.
//!
//! Layers and containers can nest directories deeply enough to exhaust descriptors or the stack in
//! `remove_dir_all`, which recurses. This module instead renames each non-empty directory to the
//! top of the tree first.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use skep_base::io_error::{if_exists, ignore_not_found};

/// Removes `path`, whatever its type. Succeeds if it does not exist. Never follows symlinks.
///
/// # Errors
/// If an entry such as a mount point cannot be removed. Calling again resumes.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => {}
        Ok(_) => return ignore_not_found(fs::remove_file(path)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    }
    let mut pending = vec![path.to_owned()];
    let mut counter = 0u64;
    while let Some(directory) = pending.last().cloned() {
        let nested = clear_directory(&directory, path, &mut counter)?;
        if nested.is_empty() {
            ignore_not_found(fs::remove_dir(&directory))?;
            pending.pop();
        } else {
            pending.extend(nested);
        }
    }
    Ok(())
}

/// Unlinks the files in `directory` and moves its subdirectories to `top`. Returns their new paths.
fn clear_directory(directory: &Path, top: &Path, counter: &mut u64) -> io::Result<Vec<PathBuf>> {
    let mut nested = Vec::new();
    let Some(items) = if_exists(fs::read_dir(directory))? else { return Ok(nested) };
    for item in items {
        let item = item?;
        if !item.file_type()?.is_dir() {
            ignore_not_found(fs::remove_file(item.path()))?;
            continue;
        }
        match fs::remove_dir(item.path()) {
            Ok(()) => continue,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            Err(e) => return Err(e),
        }
        if directory == top {
            nested.push(item.path());
            continue;
        }
        nested.push(move_to_top(&item.path(), top, counter)?);
    }
    Ok(nested)
}

/// Renames `directory` to a free name in `top`.
fn move_to_top(directory: &Path, top: &Path, counter: &mut u64) -> io::Result<PathBuf> {
    loop {
        *counter += 1;
        let name = OsString::from_vec(format!(".removing-{counter}").into_bytes());
        let target = top.join(name);
        match fs::symlink_metadata(&target) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                fs::rename(directory, &target)?;
                return Ok(target);
            }
            Err(e) => return Err(e),
            // The tree already uses this name. Try the next number.
            Ok(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trees_deeper_than_any_path_are_removed_and_links_not_followed() {
        let base = std::env::temp_dir().join(format!("skep-tree-{}", std::process::id()));
        let outside = base.join("outside");
        fs::create_dir_all(&outside).unwrap();
        fs::write(outside.join("keep"), b"x").unwrap();
        let tree = base.join("tree");
        fs::create_dir_all(tree.join(".removing-1")).unwrap();
        fs::write(tree.join(".removing-1/file"), b"x").unwrap();
        std::os::unix::fs::symlink(&outside, tree.join("link")).unwrap();
        // Deeper than PATH_MAX, grown from the inside out.
        let mut inner = base.join("grow");
        fs::create_dir_all(&inner).unwrap();
        fs::write(inner.join("leaf"), b"x").unwrap();
        for round in 0..60 {
            let outer = base.join(format!("grow{round}"));
            fs::create_dir_all(outer.join("d".repeat(200))).unwrap();
            fs::rename(&inner, outer.join("d".repeat(200)).join("next")).unwrap();
            inner = outer;
        }
        fs::rename(&inner, tree.join("deep")).unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
        assert!(outside.join("keep").exists(), "symlink targets are preserved");
        remove_tree(&tree).unwrap();
        remove_tree(&base).unwrap();
        assert!(!base.exists());
    }
}
