//! SHA-256 digests, which prove content, and quick hashes, which only find unchanged files.

use std::hash::Hasher as _;
use std::io::{self, Read};

use aws_lc_rs::digest::{Context, SHA256};
use skep_model::image::digest::Digest;
use twox_hash::XxHash3_64;

/// A reader that hashes and counts the bytes read through it.
pub struct HashingReader<R> {
    inner: R,
    context: Context,
    bytes: u64,
}

impl<R> std::fmt::Debug for HashingReader<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HashingReader").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl<R: Read> HashingReader<R> {
    pub fn new(inner: R) -> Self {
        Self { inner, context: Context::new(&SHA256), bytes: 0 }
    }

    /// The digest and length of the data read.
    pub fn finish(self) -> (Digest, u64) {
        (finish_digest(self.context), self.bytes)
    }

    /// Reads the rest, and returns the digest and length of all data.
    pub fn drain(mut self) -> io::Result<(Digest, u64)> {
        let mut buffer = vec![0; 64 << 10];
        while self.read(&mut buffer)? > 0 {}
        Ok(self.finish())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }
}

#[must_use]
pub fn digest_of(bytes: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(bytes);
    finish_digest(context)
}

#[must_use]
pub fn finish_digest(context: Context) -> Digest {
    let mut bytes = [0u8; 32];
    bytes.copy_from_slice(context.finish().as_ref());
    Digest(bytes)
}

/// Computes [`FileInfo::hash`](crate::FileInfo::hash).
#[derive(Default)]
pub struct ContentHasher(XxHash3_64);

impl_debug!(ContentHasher { .. });

impl ContentHasher {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    #[must_use]
    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
}

pub(crate) fn quick_hash(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, bytes)
}
