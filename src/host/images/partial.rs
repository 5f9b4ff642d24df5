//! Partial downloads, stored as `partial/<hex>` so that a later pull can resume them.
//!
//! These files are not synced and not trusted: a pull hashes what it finds, and starts again if the
//! complete blob does not match its digest. Only the holder of the blob's claim writes the file.
//! A file that no pull has pinned is removed by a prune, or by the first pull, removal or start
//! that comes [`AGE_MAX`] after its last write.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{Context, SHA256};
use log::warn;
use skep_base::io_error::ignore_not_found;
use skep_model::image::digest::Digest;

use super::blobs::COPY_BYTES;
use super::error::{ImageError, Result};
use super::gc::needed_digests;
use super::limits::SpaceGuard;
use super::store::{ImageStore, Inner, State, TempPath};
use skep_layer::finish_digest;

/// The directory's name, below the store's root.
pub(super) const DIRECTORY: &str = "partial";

/// How long an unused partial download is kept.
pub(super) const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A blob being downloaded, and the digest of its bytes so far. An empty file is removed on drop.
pub(super) struct PartialBlob {
    path: PathBuf,
    file: File,
    context: Context,
    bytes: u64,
    space: SpaceGuard,
}

impl PartialBlob {
    /// Opens or creates the file, and hashes what an earlier pull has left.
    pub(super) fn open(inner: &Inner, digest: &Digest) -> Result<Self> {
        let space = SpaceGuard::new(&inner.root, inner.limits())?;
        let path = inner.partial_path(digest);
        let file = OpenOptions::new().read(true).append(true).create(true).open(&path);
        let file = file.map_err(|e| ImageError::io("create", &path, e))?;
        let mut partial = Self { path, file, context: Context::new(&SHA256), bytes: 0, space };
        if let Err(e) = partial.hash_existing() {
            warn!("cannot read {}: {e}: downloading it again", partial.path.display());
            partial.clear()?;
        }
        Ok(partial)
    }

    fn hash_existing(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let count = self.file.read(&mut buffer)?;
            if count == 0 {
                return Ok(());
            }
            self.context.update(&buffer[..count]);
            self.bytes += count as u64;
        }
    }

    /// Opens the file for a concurrent reader.
    pub(super) fn reader(&self) -> Result<File> {
        File::open(&self.path).map_err(|e| ImageError::io("open", &self.path, e))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The digest of the bytes so far.
    pub(super) fn digest(&self) -> Digest {
        finish_digest(self.context.clone())
    }

    pub(super) fn append(&mut self, data: &[u8]) -> Result<()> {
        self.space.consume(data.len() as u64)?;
        self.file.write_all(data).map_err(|e| ImageError::io("write", &self.path, e))?;
        self.context.update(data);
        self.bytes += data.len() as u64;
        Ok(())
    }

    /// Discards the content.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.file.set_len(0).map_err(|e| ImageError::io("truncate", &self.path, e))?;
        (self.context, self.bytes) = (Context::new(&SHA256), 0);
        Ok(())
    }

    /// Call this once the layer is installed. Publishes the blob if the store keeps blobs.
    pub(super) fn finish(mut self, inner: &Inner) -> Result<()> {
        if !inner.keeps_blobs() {
            return self.clear();
        }
        self.file.sync_all().map_err(|e| ImageError::io("sync", &self.path, e))?;
        inner.publish(&self.path, &inner.blob_path(&self.digest()))
    }
}

impl Drop for PartialBlob {
    fn drop(&mut self) {
        if self.bytes == 0
            && let Err(e) = ignore_not_found(fs::remove_file(&self.path))
        {
            warn!("cannot remove {}: {e}", self.path.display());
        }
    }
}

impl ImageStore {
    /// Removes every partial download that no running pull needs. Returns the bytes freed.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove_partial_downloads(&self) -> Result<u64> {
        self.inner.remove_partials(Duration::ZERO)
    }
}

impl Inner {
    pub(super) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.root.join(DIRECTORY).join(digest.hex())
    }

    /// Runs at startup. If a pull was interrupted, the layers that it had completed have no record
    /// yet. They are kept like its partial downloads, so that they are not fetched again.
    pub(super) fn keep_unfinished_pulls(&self) -> Result<()> {
        let directory = self.root.join(DIRECTORY);
        let io = |e| ImageError::io("keep downloads in", &directory, e);
        if fs::read_dir(&directory).map_err(io)?.next().is_some() {
            let needed = needed_digests(&self.state.lock());
            let blobs = self.list_blobs()?.into_iter().map(|(digest, ..)| digest);
            let stored = blobs.chain(self.recent_layers());
            self.set_interrupted(stored.filter(|digest| !needed.contains(digest)), true);
        }
        Ok(())
    }

    /// Removes the unused partial downloads that are at least `age` old. Returns the bytes freed.
    pub(super) fn remove_partials(&self, age: Duration) -> Result<u64> {
        let mut trash = Vec::new();
        let state = self.state.lock();
        let bytes = self.take_partials(&state, age, &mut trash);
        drop(state);
        bytes
    }

    /// Like `remove_partials`, for a caller that holds the lock and drops `trash` after it.
    pub(super) fn take_partials(
        &self,
        state: &State,
        age: Duration,
        trash: &mut Vec<TempPath>,
    ) -> Result<u64> {
        let directory = self.root.join(DIRECTORY);
        let io = |e| ImageError::io("clean up", &directory, e);
        let mut bytes = 0;
        for item in fs::read_dir(&directory).map_err(io)? {
            let item = item.map_err(io)?;
            let digest = item.file_name().to_str().and_then(Digest::from_hex);
            if digest.is_some_and(|digest| state.pins.contains_key(&digest)) {
                continue;
            }
            let metadata = item.metadata().map_err(io)?;
            // The clock may have been set back, so a time in the future counts as an age too.
            let elapsed = SystemTime::now().duration_since(metadata.modified().map_err(io)?);
            if elapsed.unwrap_or_else(|ahead| ahead.duration()) >= age {
                let temp = self.temp("trash");
                fs::rename(item.path(), &temp.0).map_err(io)?;
                trash.push(temp);
                bytes += metadata.len();
            }
        }
        Ok(bytes)
    }
}
