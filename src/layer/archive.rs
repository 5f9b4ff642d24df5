//! A patch archive: an image archive in which patches stand for layers.
//!
//! It has [`MAGIC`] and one zstd frame, with a [`Header`] and a list of [`Item`]s. Users keep such
//! files, so the encoding is frozen.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use skep_model::image::digest::Digest;

use crate::encode::Encoder;
use crate::operations::Operation;
use crate::records::{self, Compressor};
use crate::{Base, Compression, Effort, FileInfo, Totals};

/// The first bytes of a patch archive.
pub const MAGIC: [u8; 8] = *b"skeppat1";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The names of the images that have the bases, for messages.
    pub base_images: Vec<String>,
    /// The sum of the layers that the archive has whole.
    pub whole_layers: Totals,
}

/// A layer's file in the original archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub blob: Digest,
    pub blob_bytes: u64,
    pub compression: Compression,
    pub diff_id: Digest,
}

/// An entry of the original archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    End,
    /// The file's bytes follow.
    File {
        name: Vec<u8>,
        bytes: u64,
    },
    Symlink {
        name: Vec<u8>,
        target: Vec<u8>,
    },
    HardLink {
        name: Vec<u8>,
        target: Vec<u8>,
    },
    /// The receiver has this layer.
    Known {
        name: Vec<u8>,
        layer: Layer,
    },
    /// The operations of a patch follow.
    Patch {
        name: Vec<u8>,
        layer: Layer,
        base: Digest,
    },
}

pub struct Writer<W: Write> {
    output: Compressor<W>,
    effort: Effort,
}

impl<W: Write> std::fmt::Debug for Writer<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("effort", &self.effort).finish_non_exhaustive()
    }
}

impl<W: Write> Writer<W> {
    pub fn new(mut output: W, header: &Header, effort: Effort) -> io::Result<Self> {
        output.write_all(&MAGIC)?;
        let mut output = records::compressor(output, effort)?;
        output.include_checksum(true)?;
        records::write(&mut output, header)?;
        Ok(Self { output, effort })
    }

    /// Adds an item that no data follows.
    pub fn add(&mut self, item: &Item) -> io::Result<()> {
        records::write(&mut self.output, item)
    }

    pub fn add_file(&mut self, name: &[u8], bytes: u64, content: &mut dyn Read) -> io::Result<()> {
        self.add(&Item::File { name: name.to_vec(), bytes })?;
        records::copy(content, &mut self.output, bytes)
    }

    /// `files` is the listing of `tar`, which is not compressed.
    pub fn add_patch(
        &mut self,
        (name, layer): (&[u8], Layer),
        (tar, files): (&mut dyn Read, &[FileInfo]),
        (base_id, base): (Digest, &Base<'_>),
    ) -> io::Result<()> {
        self.add(&Item::Patch { name: name.to_vec(), layer, base: base_id })?;
        Encoder::new(&mut self.output, base, self.effort, 0).encode_tar(tar, files)
    }

    pub fn finish(mut self) -> io::Result<W> {
        self.add(&Item::End)?;
        self.output.finish()
    }
}

/// Reading from it reads the data that follows the last item.
pub struct Reader<'a>(records::Decompressor<&'a mut dyn Read>);

impl_debug!(Reader<'_> { .. });

impl<'a> Reader<'a> {
    /// The caller has read [`MAGIC`].
    pub fn new(input: &'a mut dyn Read) -> io::Result<(Header, Self)> {
        let mut input = records::decompressor(input)?;
        Ok((records::read(&mut input)?, Self(input)))
    }

    /// The caller must have read the data of the previous item.
    pub fn next_item(&mut self) -> io::Result<Item> {
        let item = records::read(&mut self.0)?;
        // Reading to the end of the frame verifies its checksum.
        if item == Item::End && self.0.read(&mut [0])? > 0 {
            return Err(crate::PatchError::Invalid("it goes on after its end").into());
        }
        Ok(item)
    }

    /// Reads the operations after an [`Item::Patch`] without applying them.
    pub fn skip_patch(&mut self) -> io::Result<()> {
        loop {
            let bytes = match records::read(&mut self.0)? {
                Operation::End => return Ok(()),
                Operation::Copy { .. } => 0,
                Operation::Literal(bytes) | Operation::Delta { frame_bytes: bytes, .. } => bytes,
            };
            records::copy(&mut self.0, &mut io::sink(), bytes.into())?;
        }
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}
