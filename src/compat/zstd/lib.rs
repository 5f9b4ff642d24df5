//! The subset of `zstd` that chitchat uses. Compression is left out, because skep re-encodes
//! chitchat's messages before sending them. chitchat then writes blocks uncompressed.

#![forbid(unsafe_code)]

/// In-memory block compression.
pub mod bulk {
    use std::io;

    /// Reports the block as incompressible.
    ///
    /// # Errors
    /// Always.
    pub fn compress_to_buffer(_block: &[u8], _into: &mut [u8], _level: i32) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Decompresses a block and returns its length.
    ///
    /// # Errors
    /// If the block is corrupt or does not fit.
    pub fn decompress_to_buffer(block: &[u8], into: &mut [u8]) -> io::Result<usize> {
        let failed = |code| io::Error::other(zstd_safe::get_error_name(code));
        zstd_safe::decompress(into, block).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::bulk::{compress_to_buffer, decompress_to_buffer};

    #[test]
    fn decompresses_but_does_not_compress() {
        let text = b"the quick brown fox".repeat(50);
        let (mut packed, mut unpacked) = (vec![0; 2_000], vec![0; 2_000]);
        let len = zstd_safe::compress(&mut packed[..], &text, 3).expect("zstd");
        assert_eq!(
            decompress_to_buffer(&packed[..len], &mut unpacked).expect("a block"),
            text.len()
        );
        assert_eq!(unpacked[..text.len()], text);
        assert!(decompress_to_buffer(&packed[..len - 1], &mut unpacked).is_err());
        assert!(decompress_to_buffer(&packed[..len], &mut unpacked[..9]).is_err());
        assert!(compress_to_buffer(&text, &mut packed, 0).is_err());
    }
}
