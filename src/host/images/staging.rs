//! The files of an archive that `receive` has read into `tmp`, by their names.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Read;

use skep_layer::Compression;
use skep_model::image::digest::Digest;

use super::blobs::{self, Staged};
use super::error::{ImageError, Result, read_failed};
use super::layers::{StagedLayer, verify_diff_id};
use super::manifest::Descriptor;
use super::store::Inner;
use super::unpack::PATH_BYTES_MAX;

/// Maximum links followed to resolve an archive file; `docker save` uses one.
const LINKS_MAX: usize = 8;

/// The files of an archive. What is not moved into the store is removed on drop.
pub(super) struct Archive<'a> {
    pub(super) store: &'a Inner,
    pub(super) files: BTreeMap<String, ArchiveFile>,
    pub(super) links: BTreeMap<String, String>,
}

pub(super) struct ArchiveFile {
    pub(super) digest: Digest,
    pub(super) bytes: u64,
    /// The content of a document. A layer has it only while the store keeps blobs.
    pub(super) blob: Option<Staged>,
    pub(super) layer: Option<ArchiveLayer>,
}

pub(super) struct ArchiveLayer {
    pub(super) compression: Compression,
    /// The error says why the file is no valid layer. It is reported if an image uses the file.
    pub(super) diff_id: Result<Digest, Cell<Option<ImageError>>>,
    /// `None` if the store has the layer.
    pub(super) unpacked: Option<StagedLayer>,
}

impl ArchiveFile {
    /// Fails unless the file is the layer with this diff ID.
    pub(super) fn verify_layer(&self, expected: Digest) -> Result<Compression> {
        let invalid = || ImageError::archive(b"", "one of its layers is not a tar archive");
        let layer = self.layer.as_ref().ok_or_else(invalid)?;
        match &layer.diff_id {
            Ok(actual) => verify_diff_id(expected, *actual).map(|()| layer.compression),
            Err(error) => Err(error.take().unwrap_or_else(invalid)),
        }
    }
}

impl<'a> Archive<'a> {
    pub(super) const fn new(store: &'a Inner) -> Self {
        Self { store, files: BTreeMap::new(), links: BTreeMap::new() }
    }

    /// The file that has a manifest's layer: its blob, or else the layer in another compression.
    pub(super) fn layer_file(&self, blob: &Descriptor, diff_id: Digest) -> Result<&ArchiveFile> {
        let has_layer = |file: &&ArchiveFile| {
            file.layer.as_ref().is_some_and(|it| it.diff_id.as_ref().ok() == Some(&diff_id))
        };
        match self.files.values().find(has_layer) {
            Some(file) if !self.has(&blob_name(&blob.digest)) => Ok(file),
            _ => self.blob(blob),
        }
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
        let not_text = || ImageError::archive(name.as_bytes(), "it is empty, or not JSON in UTF-8");
        let blob = staged.blob.as_ref().filter(|_| staged.layer.is_none()).ok_or_else(not_text)?;
        blob.open(self.store)?.read_to_end(&mut bytes).map_err(read_failed)?;
        Ok(bytes)
    }

    /// Looks up a blob of an OCI layout and checks its digest and size.
    pub(super) fn blob(&self, expected: &Descriptor) -> Result<&ArchiveFile> {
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
    pub(super) fn file(&self, name: &str) -> Result<&ArchiveFile> {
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

/// Normalizes an archive path by dropping `.` and empty components. Rejects `..`, invalid UTF-8 and
/// overlong paths.
pub(super) fn normalize_path(path: &[u8]) -> Result<String> {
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
pub(super) fn resolve_symlink(name: &str, target: &[u8]) -> Option<String> {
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
