//! SHA-256 digests of streams and byte strings.

use std::io::{self, Read};

use aws_lc_rs::digest::{Context, SHA256};
use skep_model::image::digest::Digest;

/// A reader that hashes and counts the bytes read through it.
pub(crate) struct HashingReader<R> {
    inner: R,
    context: Context,
    bytes: u64,
}

impl<R: Read> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, context: Context::new(&SHA256), bytes: 0 }
    }

    /// The digest and length of the data read.
    pub(crate) fn finish(self) -> (Digest, u64) {
        (finish(self.context), self.bytes)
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

/// Digest of bytes in memory.
pub(super) fn digest_of(bytes: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(bytes);
    finish(context)
}

/// The digest a context holds.
pub(super) fn finish(context: Context) -> Digest {
    let mut bytes = [0u8; 32];
    bytes.copy_from_slice(context.finish().as_ref());
    Digest(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_sha256() {
        assert_eq!(
            digest_of(b"abc").hex(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        let mut hashing = HashingReader::new(&b"abc"[..]);
        io::copy(&mut hashing, &mut io::sink()).unwrap();
        assert_eq!(hashing.finish(), (digest_of(b"abc"), 3));
    }
}
