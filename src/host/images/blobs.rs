//! The content-addressed blob store. Files are named by their sha256 and verified before they are
//! published.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use aws_lc_rs::digest::{Context, SHA256};
use log::warn;
use skep_model::image::digest::Digest;

use super::error::{ImageError, Result, read_failed};
use super::limits::SpaceGuard;
use super::store::{Claim, Inner, TempPath};
use skep_layer::{HashingReader, digest_of, finish_digest};

/// Bytes copied at a time.
pub(super) const COPY_BYTES: usize = 64 * 1024;

impl Inner {
    pub(super) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs/sha256").join(digest.hex())
    }

    /// Whether the complete blob is present.
    pub(super) fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_path(digest).is_file()
    }

    /// Every blob with its path and size.
    pub(super) fn list_blobs(&self) -> Result<Vec<(Digest, PathBuf, u64)>> {
        let directory = self.root.join("blobs/sha256");
        let list = || -> io::Result<Vec<_>> {
            let mut blobs = Vec::new();
            for item in fs::read_dir(&directory)? {
                let item = item?;
                let name = item.file_name();
                if let Some(digest) = name.to_str().and_then(Digest::from_hex) {
                    blobs.push((digest, item.path(), item.metadata()?.len()));
                }
            }
            Ok(blobs)
        };
        list().map_err(|e| ImageError::io("read", &directory, e))
    }

    /// Reads a small blob and verifies it, to detect disk corruption.
    pub(super) fn read_blob(&self, digest: &Digest) -> Result<Vec<u8>> {
        let path = self.blob_path(digest);
        let io = |e| ImageError::io("read", &path, e);
        let mut bytes = Vec::new();
        let max = self.limits().document_bytes_max;
        File::open(&path).map_err(io)?.take(max).read_to_end(&mut bytes).map_err(io)?;
        if digest_of(&bytes) != *digest {
            let reason = "its bytes do not match its digest".to_owned();
            return Err(ImageError::Damaged { path, reason });
        }
        Ok(bytes)
    }

    /// Verifies a blob of any size, to detect disk corruption.
    pub(super) fn verify_blob(&self, digest: &Digest) -> Result<()> {
        let path = self.blob_path(digest);
        let io = |e| ImageError::io("read", &path, e);
        let mut hashing = HashingReader::new(File::open(&path).map_err(io)?);
        io::copy(&mut hashing, &mut io::sink()).map_err(io)?;
        if hashing.finish().0 != *digest {
            let reason = "its bytes do not match its digest".to_owned();
            return Err(ImageError::Damaged { path, reason });
        }
        Ok(())
    }

    /// Removes the blob if it is unreadable or does not match its digest, so that a pull downloads
    /// it again.
    pub(super) fn remove_if_damaged(&self, digest: &Digest) -> Result<()> {
        let _claimed = self.claim(Claim::Blob(*digest));
        if !self.has_blob(digest) || self.verify_blob(digest).is_ok() {
            return Ok(());
        }
        let path = self.blob_path(digest);
        warn!("{} is damaged: downloading it again", path.display());
        fs::remove_file(&path).map_err(|e| ImageError::io("remove", &path, e))
    }

    /// Stores bytes whose digest the caller has checked.
    pub(super) fn store_blob(&self, digest: &Digest, bytes: &[u8]) -> Result<()> {
        if self.verify_blob(digest).is_ok() {
            return Ok(());
        }
        let mut writer = BlobWriter::new(self)?;
        writer.write(bytes)?;
        writer.commit(self, "blob", Some((*digest, bytes.len() as u64))).map(drop)
    }
}

/// A blob being written: a file in `tmp` and its running digest.
pub(super) struct BlobWriter {
    temp: TempPath,
    file: File,
    context: Context,
    bytes: u64,
    space: SpaceGuard,
}

impl BlobWriter {
    pub(super) fn new(inner: &Inner) -> Result<Self> {
        let temp = inner.temp("blob");
        let space = SpaceGuard::new(&inner.root, inner.limits())?;
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&temp.0);
        let file = file.map_err(|e| ImageError::io("create", &temp.0, e))?;
        Ok(Self { temp, file, context: Context::new(&SHA256), bytes: 0, space })
    }

    pub(super) fn write(&mut self, data: &[u8]) -> Result<()> {
        self.space.consume(data.len() as u64)?;
        self.file.write_all(data).map_err(|e| ImageError::io("write", &self.temp.0, e))?;
        self.context.update(data);
        self.bytes += data.len() as u64;
        Ok(())
    }

    /// Copies `source` to its end.
    pub(super) fn copy_from(&mut self, source: &mut dyn Read) -> Result<()> {
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let count = match source.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(read_failed(e)),
            };
            self.write(&buffer[..count])?;
        }
    }

    /// Finishes writing without publishing the blob. For archives, whose entries can be identified
    /// only at the end.
    pub(super) fn stage(self) -> Staged {
        Staged { digest: finish_digest(self.context), bytes: self.bytes, temp: self.temp }
    }

    /// Verifies digest and size, syncs, and publishes the blob.
    pub(super) fn commit(
        self,
        inner: &Inner,
        what: &str,
        expected: Option<(Digest, u64)>,
    ) -> Result<Digest> {
        self.stage().commit(inner, what, expected)
    }
}

/// A file in `tmp` whose digest is known.
pub(super) struct Staged {
    pub(super) digest: Digest,
    pub(super) bytes: u64,
    temp: TempPath,
}

impl Staged {
    /// Verifies digest and size, syncs, and publishes the blob. Atomically replaces a corrupt copy.
    pub(super) fn commit(
        &self,
        inner: &Inner,
        what: &str,
        expected: Option<(Digest, u64)>,
    ) -> Result<Digest> {
        if let Some((expected, size)) = expected {
            verify(what, expected, size, self.digest, self.bytes)?;
        }
        let path = inner.blob_path(&self.digest);
        if inner.verify_blob(&self.digest).is_err() {
            if path.exists() {
                warn!("{} is corrupt; rewriting it", path.display());
            }
            let sync = || File::open(&self.temp.0)?.sync_all();
            sync().map_err(|e| ImageError::io("sync", &self.temp.0, e))?;
            inner.publish(&self.temp.0, &path)?;
        }
        Ok(self.digest)
    }

    /// Opens the file, before or after the commit.
    pub(super) fn open(&self, inner: &Inner) -> Result<File> {
        let path =
            if self.temp.0.is_file() { &self.temp.0 } else { &inner.blob_path(&self.digest) };
        File::open(path).map_err(|e| ImageError::io("open", path, e))
    }
}

/// Fails unless size and digest match the expected ones.
pub(super) fn verify(
    what: &str,
    expected: Digest,
    expected_size: u64,
    actual: Digest,
    actual_size: u64,
) -> Result<()> {
    let what = || what.to_owned();
    if expected_size != actual_size {
        return Err(ImageError::SizeMismatch {
            what: what(),
            expected: expected_size,
            actual: actual_size,
        });
    }
    if expected != actual {
        return Err(ImageError::DigestMismatch { what: what(), expected, actual });
    }
    Ok(())
}
