//! Reads an image archive into `tmp`. Entries come in any order, so every file is staged and hashed
//! before any is interpreted.

use std::collections::BTreeMap;
use std::io::Read;

use skep_archive::{Kind, TarStream, decompress};
use skep_model::image::digest::Digest;

use super::blobs::{self, BlobWriter, Staged};
use super::error::{ImageError, Result, read_failed};
use super::manifest::Descriptor;
use super::store::Inner;
use super::unpack::PATH_BYTES_MAX;

/// Maximum links followed to resolve an archive file; `docker save` uses one.
const LINKS_MAX: usize = 8;

/// Maximum total bytes of an archive's file names and link targets.
const NAMES_BYTES_MAX: usize = 16 << 20;

/// The files of an archive. Those that are not committed as blobs are removed on drop.
pub(super) struct Archive<'a> {
    pub(super) store: &'a Inner,
    files: BTreeMap<String, Staged>,
    links: BTreeMap<String, String>,
}

impl<'a> Archive<'a> {
    /// Reads the whole archive into `tmp`.
    pub(super) fn stage(store: &'a Inner, source: &mut dyn Read) -> Result<Self> {
        let limits = store.limits();
        let mut start = Vec::new();
        source.take(2).read_to_end(&mut start).map_err(read_failed)?;
        check_start(&start)?;
        let decompressed = decompress(start.as_slice().chain(source)).map_err(read_failed)?;
        let mut tar = TarStream::new(decompressed);
        let mut archive = Self { store, files: BTreeMap::new(), links: BTreeMap::new() };
        let (mut entries, mut bytes, mut names) = (0, 0, 0);
        while let Some(entry) = tar.next_entry()? {
            entries += 1;
            if entries > limits.archive_entries_max {
                let (what, limit) = ("the archive".to_owned(), limits.archive_entries_max);
                return Err(ImageError::Limit { what, limit, unit: "entries" });
            }
            let name = normalize_path(&entry.path)?;
            names += name.len() + entry.link.len();
            if names > NAMES_BYTES_MAX {
                let (what, limit) = ("the archive".to_owned(), NAMES_BYTES_MAX as u64);
                return Err(ImageError::Limit { what, limit, unit: "bytes of names" });
            }
            let is_duplicate =
                archive.files.contains_key(&name) || archive.links.contains_key(&name);
            match entry.kind {
                Kind::Directory => {}
                _ if is_duplicate => {
                    return Err(ImageError::archive(&entry.path, "duplicate entry name"));
                }
                Kind::Regular => {
                    let mut writer = BlobWriter::new(store)?;
                    let remaining = limits.archive_bytes_max - bytes;
                    writer.copy_from(
                        &mut tar,
                        remaining.min(limits.blob_bytes_max),
                        "the archive",
                    )?;
                    bytes += writer.bytes();
                    archive.files.insert(name, writer.stage());
                }
                Kind::Symlink => {
                    let target = resolve_symlink(&name, &entry.link).ok_or_else(|| {
                        ImageError::archive(&entry.path, "link escapes the archive")
                    })?;
                    archive.links.insert(name, target);
                }
                Kind::HardLink => {
                    archive.links.insert(name, normalize_path(&entry.link)?);
                }
                Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {
                    return Err(ImageError::archive(&entry.path, "it is a device"));
                }
            }
        }
        Ok(archive)
    }

    /// Reads a small file.
    pub(super) fn document(&self, name: &str) -> Result<Vec<u8>> {
        let staged = self.file(name)?;
        let max = self.store.limits().document_bytes_max;
        if staged.bytes > max {
            let what = format!("{name} in the archive");
            return Err(ImageError::Limit { what, limit: max, unit: "bytes" });
        }
        let mut bytes = Vec::new();
        staged.open(self.store)?.read_to_end(&mut bytes).map_err(read_failed)?;
        Ok(bytes)
    }

    /// Looks up a blob of an OCI layout and checks its digest and size.
    pub(super) fn blob(&self, expected: &Descriptor) -> Result<&Staged> {
        let staged = self.file(&blob_name(&expected.digest))?;
        let what = format!("blob {}", expected.digest);
        blobs::verify(&what, expected.digest, expected.size, staged.digest, staged.bytes)?;
        Ok(staged)
    }

    /// The paths of the regular files.
    pub(super) fn paths(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.file(name).is_ok()
    }

    /// Looks up a file by name, following the archive's links.
    pub(super) fn file(&self, name: &str) -> Result<&Staged> {
        let mut current = normalize_path(name.as_bytes())?;
        for _ in 0..LINKS_MAX {
            if let Some(staged) = self.files.get(&current) {
                return Ok(staged);
            }
            let Some(next) = self.links.get(&current) else { break };
            current.clone_from(next);
        }
        Err(ImageError::archive(b"", format!("it names the file {name:?}, which is not in it")))
    }
}

/// Recognizes common mistakes by the first two bytes of an archive.
fn check_start(start: &[u8]) -> Result<()> {
    let reason = match start {
        [] => "it is empty: check the command that wrote it",
        [0xff, 0xfe] => {
            "it was converted to UTF-16 text, as PowerShell's > does: use 'docker save -o FILE'"
        }
        _ => return Ok(()),
    };
    Err(ImageError::archive(b"", reason))
}

/// Normalizes an archive path by dropping `.` and empty components. Rejects `..`, invalid UTF-8 and
/// overlong paths.
fn normalize_path(path: &[u8]) -> Result<String> {
    if path.len() > PATH_BYTES_MAX {
        return Err(ImageError::archive(&path[..64], "its name is too long"));
    }
    let text = std::str::from_utf8(path)
        .map_err(|_utf8_error| ImageError::archive(path, "its name is not UTF-8"))?;
    let parts: Vec<_> = text.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") {
        return Err(ImageError::archive(path, "its path leaves the archive"));
    }
    Ok(parts.join("/"))
}

/// Where a symbolic link at `name` leads within the archive.
fn resolve_symlink(name: &str, target: &[u8]) -> Option<String> {
    let target = std::str::from_utf8(target).ok()?;
    if target.starts_with('/') || target.len() > PATH_BYTES_MAX {
        return None;
    }
    let mut parts: Vec<&str> = name.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// The path of a blob in an OCI layout.
pub(super) fn blob_name(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_escape_the_archive() {
        assert_eq!(normalize_path(b"./a//b/./c").unwrap(), "a/b/c");
        assert_eq!(normalize_path(b"/a").unwrap(), "a");
        assert!(normalize_path(b"a/../../b").is_err());
        assert!(normalize_path(b"\xff").is_err());
        assert_eq!(normalize_path(&[b'a'; PATH_BYTES_MAX]).unwrap().len(), PATH_BYTES_MAX);
        assert!(normalize_path(&[b'a'; PATH_BYTES_MAX + 1]).is_err());
        assert_eq!(resolve_symlink("x", &[b'a'; PATH_BYTES_MAX + 1]), None);
        assert_eq!(
            resolve_symlink("x/layer.tar", b"../y/layer.tar").as_deref(),
            Some("y/layer.tar")
        );
        assert_eq!(resolve_symlink("x/layer.tar", b"../../etc/passwd"), None);
        assert_eq!(resolve_symlink("x", b"/etc/passwd"), None);
    }
}
