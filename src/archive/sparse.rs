//! Maps of sparse files, in the formats of GNU tar.
//!
//! An archive stores only the extents of a sparse file that hold data, one after another. The map
//! is in the header (type `S`), in PAX records (formats 0.0 and 0.1), or before the data (format
//! 1.0). skep reads all of them and writes 1.0.

use std::fs::File;
use std::io::{self, Read};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::reader::{BLOCK, parse_number};

/// Maximum extents of a file that is packed. Beyond it, the smallest holes are stored as zeros.
const PACKED_EXTENTS_MAX: usize = 1 << 16;

/// Maximum extents of a file in an archive, 16 bytes of memory each. More are an error.
const EXTENTS_MAX: usize = 1 << 20;

/// The size of an extent in a header of type `S`.
const HEADER_EXTENT_BYTES: usize = 24;

/// A range of a file that holds data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub offset: u64,
    pub length: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SparseMap {
    /// The length of the file, including its holes.
    pub size: u64,
    pub extents: Vec<Extent>,
}

impl SparseMap {
    /// Finds the data in the first `size` bytes of a file. Moves the file's position.
    pub(super) fn of_file(file: &File, size: u64) -> io::Result<Self> {
        let (mut extents, mut position, mut hole_min) = (Vec::<Extent>::new(), 0, BLOCK as u64);
        while position < size {
            let offset = match seek(file, SeekFrom::Data(position)) {
                Err(Errno::NXIO) => break,
                offset => offset?,
            };
            if offset >= size {
                break;
            }
            // GNU tar needs whole blocks in all extents but the last.
            let offset = offset - offset % BLOCK as u64;
            let hole = seek(file, SeekFrom::Hole(offset))?.max(offset + 1);
            position = hole.next_multiple_of(BLOCK as u64).min(size);
            extents.push(Extent { offset, length: position - offset });
            while extents.len() > PACKED_EXTENTS_MAX {
                hole_min *= 2;
                merge_extents(&mut extents, hole_min);
            }
        }
        // GNU tar takes the file's length from the last extent.
        if position < size {
            extents.push(Extent { offset: size, length: 0 });
        }
        Ok(Self { size, extents })
    }

    /// The bytes that an archive stores.
    pub(super) fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.length).sum()
    }

    /// Format 1.0: the count, then each offset and length, as lines that are padded to a block.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = format!("{}\n", self.extents.len()).into_bytes();
        for Extent { offset, length } in &self.extents {
            bytes.extend(format!("{offset}\n{length}\n").bytes());
        }
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        bytes
    }

    /// Reads the extents of format 1.0 from the start of an entry's data.
    pub(super) fn read_extents(&mut self, data: &mut dyn Read) -> io::Result<()> {
        let (mut block, mut number) = ([0; BLOCK], 0u64);
        let (mut count, mut offset) = (None, None);
        loop {
            data.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    let digit = char::from(byte).to_digit(10).ok_or_else(malformed)?;
                    let next = number.checked_mul(10).and_then(|it| it.checked_add(digit.into()));
                    number = next.ok_or_else(malformed)?;
                    continue;
                }
                let value = std::mem::take(&mut number);
                match (count, offset.take()) {
                    (None, _) => count = Some(value),
                    (Some(_), None) => offset = Some(value),
                    (Some(_), Some(offset)) => self.push(offset, value)?,
                }
                if count == Some(self.extents.len() as u64) {
                    return Ok(());
                }
            }
        }
    }

    /// Reads the map in a header of type `S`, and the blocks that continue it.
    pub(super) fn from_header(header: &[u8; BLOCK], stream: &mut dyn Read) -> io::Result<Self> {
        let size = parse_number(&header[483..495]).ok_or_else(malformed)?;
        let (mut map, mut block) = (Self { size, extents: Vec::new() }, *header);
        let mut fields = 386..482;
        loop {
            let extents = block[fields.clone()].as_chunks::<HEADER_EXTENT_BYTES>().0.iter();
            for extent in extents.take_while(|extent| extent[12] != 0) {
                let number = |field| parse_number(field).ok_or_else(malformed);
                map.push(number(&extent[..12])?, number(&extent[12..])?)?;
            }
            let is_continued = block[fields.end] != 0;
            if !is_continued {
                return Ok(map);
            }
            stream.read_exact(&mut block)?;
            fields = 0..504;
        }
    }

    /// Appends an extent, which must follow the previous one and lie within the file.
    pub(super) fn push(&mut self, offset: u64, length: u64) -> io::Result<()> {
        let previous_end = self.extents.last().map_or(0, |last| last.offset + last.length);
        if offset < previous_end || offset.checked_add(length).is_none_or(|end| end > self.size) {
            return Err(malformed());
        }
        if self.extents.len() >= EXTENTS_MAX {
            let reason = format!("its sparse map has more than {EXTENTS_MAX} extents");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        self.extents.push(Extent { offset, length });
        Ok(())
    }
}

/// Joins the extents that are separated by fewer than `hole_min` bytes.
fn merge_extents(extents: &mut Vec<Extent>, hole_min: u64) {
    extents.dedup_by(|next, previous| {
        let is_merged = next.offset - (previous.offset + previous.length) < hole_min;
        if is_merged {
            previous.length = next.offset + next.length - previous.offset;
        }
        is_merged
    });
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its sparse map is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> io::Result<Vec<(u64, u64)>> {
        let mut bytes = text.as_bytes().to_vec();
        bytes.resize(BLOCK, 0);
        let mut map = SparseMap { size: 100, extents: Vec::new() };
        map.read_extents(&mut &bytes[..])?;
        Ok(map.extents.iter().map(|it| (it.offset, it.length)).collect())
    }

    #[test]
    fn extents_must_be_ordered_and_within_the_file() {
        assert_eq!(read("2\n0\n10\n100\n0\n").unwrap(), [(0, 10), (100, 0)]);
        assert_eq!(read("0\n").unwrap(), []);
        for text in [
            "2\n0\n10\n5\n1\n",
            "1\n99\n2\n",
            "1\n1\n18446744073709551615\n",
            "99999999999999999999\n",
            "2\n0\n10\n",
            "1\n-1\n1\n",
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), malformed().to_string(), "{text:?}");
        }
    }

    #[test]
    fn merging_fills_only_small_holes() {
        let extent = |(offset, length)| Extent { offset, length };
        let mut extents = [(0, 1), (2, 1), (4, 1), (9, 1)].map(extent).to_vec();
        merge_extents(&mut extents, 4);
        assert_eq!(extents, [(0, 5), (9, 1)].map(extent));
    }
}
