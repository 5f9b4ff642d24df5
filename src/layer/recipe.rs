//! The file that rebuilds a layer's tar stream from its unpacked files.
//!
//! It has [`MAGIC`], the layer's [`Totals`] as three little-endian numbers, and a zstd frame of
//! operations. These have the tar headers, and the path, size and hash of each file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;

use crate::operations::{Operation, OperationWriter};
use crate::records::{self, Compressor, Decompressor};
use crate::split::LISTED_FILES_MAX;
use crate::{Effort, FileInfo, Files, PatchError, PatchReader, Region, Totals};

const MAGIC: [u8; 8] = *b"skeprcp1";
const HEADER_BYTES: usize = 32;

/// A complete recipe.
#[derive(Clone, Debug)]
pub struct Recipe {
    pub totals: Totals,
    frame: Region,
}

impl Recipe {
    pub fn open(file: File) -> io::Result<Self> {
        let whole = Region::whole(file)?;
        let header = whole.part(0, HEADER_BYTES as u64)?.to_vec()?;
        let &[MAGIC, tar_bytes, disk_bytes, inodes] = header.as_chunks::<8>().0 else {
            return Err(PatchError::Invalid("it is no recipe").into());
        };
        let [tar_bytes, disk_bytes, inodes] =
            [tar_bytes, disk_bytes, inodes].map(u64::from_le_bytes);
        let frame = whole.part(HEADER_BYTES as u64, whole.size() - HEADER_BYTES as u64)?;
        Ok(Self { totals: Totals { tar_bytes, disk_bytes, inodes }, frame })
    }

    pub(crate) fn operations(self) -> io::Result<Decompressor<Region>> {
        records::decompressor(self.frame)
    }

    /// The tar stream. It fails at a file that is missing or damaged.
    pub fn rebuild<F: Files>(self, files: F) -> io::Result<impl Read + use<F>> {
        Ok(PatchReader::new(self.operations()?, files))
    }

    /// The files that the recipe refers to.
    pub fn files(&self) -> io::Result<Vec<FileInfo>> {
        let (mut input, mut files, mut offset) = (self.clone().operations()?, Vec::new(), 0_u64);
        while files.len() < LISTED_FILES_MAX {
            let bytes = match records::read(&mut input)? {
                Operation::Literal(bytes) => {
                    records::copy(&mut input, &mut io::sink(), bytes.into())?;
                    bytes.into()
                }
                Operation::Copy { path, bytes, hash: Some(hash) } => {
                    files.push(FileInfo { path, bytes, hash, offset });
                    bytes
                }
                _ => break,
            };
            offset = offset.saturating_add(bytes);
        }
        Ok(files)
    }
}

/// Writes a recipe. What is written to it as a stream becomes literals.
pub struct RecipeWriter(OperationWriter<Compressor<File>>);

impl_debug!(RecipeWriter { .. });

impl RecipeWriter {
    /// `file` is empty, and open for reading too.
    pub fn new(mut file: File) -> io::Result<Self> {
        file.write_all(&[0; HEADER_BYTES])?;
        let mut compressor = records::compressor(file, Effort::Bulk)?;
        compressor.include_checksum(true)?;
        Ok(Self(OperationWriter::new(compressor)))
    }

    /// The next bytes of the tar stream are those of the unpacked file at `path`.
    pub fn refer(&mut self, path: Vec<u8>, bytes: u64, hash: u64) -> io::Result<()> {
        self.0.push(&Operation::Copy { path, bytes, hash: Some(hash) }, &[])
    }

    /// Does not sync the file.
    pub fn finish(self, totals: Totals) -> io::Result<Recipe> {
        let file = self.0.finish()?.finish()?;
        let numbers = [totals.tar_bytes, totals.disk_bytes, totals.inodes].map(u64::to_le_bytes);
        file.write_all_at(&[&MAGIC, numbers.as_flattened()].concat(), 0)?;
        Recipe::open(file)
    }
}

impl Write for RecipeWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
