//! The fuzz target of a backup's header. Key derivation is too slow to fuzz.

use super::format::{HEADER_BYTES, Header};

/// Parses a header after correcting its checksum, which no mutation would keep valid.
pub fn header(bytes: &[u8]) {
    let mut file = bytes.to_vec();
    if let Some((fields, crc)) = file.get_mut(..HEADER_BYTES).and_then(<[u8]>::split_last_chunk_mut)
    {
        *crc = crc32fast::hash(fields).to_le_bytes();
    }
    if let Ok(header) = Header::parse(&file) {
        assert_eq!(header.check_size(file.len()).is_ok(), header.file_bytes() == file.len());
    }
}
