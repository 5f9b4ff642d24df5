//! Turns a patch into the tar stream of its layer.

use std::io::{self, Cursor, Read};

use crate::delta::{self, CHUNK_BYTES_MAX, PREFIX_BYTES_MAX};
use crate::operations::Operation;
use crate::{ContentHasher, Files, Region, records};

/// Why a patch cannot be applied. Any other error of its reader comes from the patch's stream.
#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    #[error("the patch is invalid: {0}")]
    Invalid(&'static str),
    /// A file of the base is missing or damaged.
    #[error("cannot use the stored file {path:?}: {cause}")]
    Base { path: String, cause: io::Error },
}

impl From<PatchError> for io::Error {
    fn from(error: PatchError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

impl PatchError {
    /// The patch error that `error` wraps.
    #[must_use]
    pub fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(crate) fn base(path: &[u8], cause: io::Error) -> io::Error {
        Self::Base { path: String::from_utf8_lossy(path).into_owned(), cause }.into()
    }
}

/// A file of the base. With a hash, it fails instead of returning the last bytes of a damaged file.
pub(crate) struct BaseFile {
    path: Vec<u8>,
    region: Region,
    remaining: u64,
    check: Option<(u64, ContentHasher)>,
}

impl BaseFile {
    pub(crate) fn open(
        files: &dyn Files,
        path: &[u8],
        bytes: u64,
        hash: Option<u64>,
    ) -> io::Result<Self> {
        let region = files.open(path).map_err(|cause| PatchError::base(path, cause))?;
        if region.size() != bytes {
            return Err(PatchError::base(path, io::Error::other("it has another size")));
        }
        let check = hash.map(|hash| (hash, ContentHasher::default()));
        Ok(Self { path: path.to_vec(), region, remaining: bytes, check })
    }
}

impl Read for BaseFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.region.read(buffer).map_err(|it| PatchError::base(&self.path, it))?;
        self.remaining -= count as u64;
        if let Some((expected, hasher)) = &mut self.check {
            hasher.update(&buffer[..count]);
            if self.remaining == 0 && hasher.finish() != *expected {
                return Err(PatchError::base(&self.path, io::Error::other("it is damaged")));
            }
        }
        Ok(count)
    }
}

/// The rest of the current operation's output.
enum Output {
    Literal(u32),
    File(Box<BaseFile>),
    Chunk(Cursor<Vec<u8>>),
    End,
}

/// Reads operations up to their end, and no further.
pub struct PatchReader<R, F> {
    input: R,
    base: F,
    output: Output,
}

impl<R, F> std::fmt::Debug for PatchReader<R, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PatchReader").finish_non_exhaustive()
    }
}

impl<R: Read, F: Files> PatchReader<R, F> {
    /// `input` has the uncompressed operations.
    pub const fn new(input: R, base: F) -> Self {
        Self { input, base, output: Output::Literal(0) }
    }

    fn next_output(&mut self) -> io::Result<Output> {
        Ok(match records::read(&mut self.input)? {
            Operation::End => Output::End,
            // Endless operations without output would get past the limit on a layer's size.
            Operation::Literal(0)
            | Operation::Copy { bytes: 0, .. }
            | Operation::Delta { bytes: 0, .. } => {
                return Err(PatchError::Invalid("an operation is empty").into());
            }
            Operation::Literal(bytes) => Output::Literal(bytes),
            Operation::Copy { path, bytes, hash } => {
                Output::File(Box::new(BaseFile::open(&self.base, &path, bytes, hash)?))
            }
            Operation::Delta { path, prefix_offset, prefix_bytes, frame_bytes, bytes } => {
                if prefix_bytes > PREFIX_BYTES_MAX || bytes > CHUNK_BYTES_MAX || frame_bytes > bytes
                {
                    return Err(PatchError::Invalid("a delta is too large").into());
                }
                let mut frame = vec![0; frame_bytes as usize];
                self.input.read_exact(&mut frame)?;
                let read = |file: Region| file.part(prefix_offset, prefix_bytes.into())?.to_vec();
                let prefix = self.base.open(&path).and_then(read);
                let prefix = prefix.map_err(|cause| PatchError::base(&path, cause))?;
                Output::Chunk(Cursor::new(delta::apply(&prefix, &frame, bytes as usize)?))
            }
        })
    }
}

impl<R: Read, F: Files> Read for PatchReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            let count = match &mut self.output {
                Output::End => break,
                Output::Literal(0) => 0,
                Output::Literal(remaining) => {
                    let wanted = buffer.len().min(*remaining as usize);
                    let count = self.input.read(&mut buffer[..wanted])?;
                    if count == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    *remaining -= u32::try_from(count).unwrap_or(*remaining);
                    count
                }
                Output::File(file) => file.read(buffer)?,
                Output::Chunk(chunk) => chunk.read(buffer)?,
            };
            if count > 0 {
                return Ok(count);
            }
            // The previous chunk must be freed before the next one is allocated.
            self.output = Output::Literal(0);
            self.output = self.next_output()?;
        }
        Ok(0)
    }
}
