//! The operations of a patch. Their encoding is stored, and therefore frozen.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

use crate::records;

/// Literal bytes are collected up to this size.
const LITERAL_BYTES: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    End,
    /// This many bytes follow.
    Literal(u32),
    /// A whole file of the base. Only a recipe has its hash.
    Copy {
        path: Vec<u8>,
        bytes: u64,
        hash: Option<u64>,
    },
    /// A zstd frame follows, which yields `bytes`. Its prefix is a part of a file of the base.
    Delta {
        path: Vec<u8>,
        prefix_offset: u64,
        prefix_bytes: u32,
        frame_bytes: u32,
        bytes: u32,
    },
}

/// Writes operations. What is written to it as a stream becomes literals.
pub(crate) struct OperationWriter<W> {
    output: W,
    literal: Vec<u8>,
}

impl<W: Write> OperationWriter<W> {
    pub(crate) const fn new(output: W) -> Self {
        Self { output, literal: Vec::new() }
    }

    /// `data` are the bytes that the operation announces.
    pub(crate) fn push(&mut self, operation: &Operation, data: &[u8]) -> io::Result<()> {
        self.end_literal()?;
        records::write(&mut self.output, operation)?;
        self.output.write_all(data)
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.push(&Operation::End, &[]).map(|()| self.output)
    }

    fn end_literal(&mut self) -> io::Result<()> {
        if !self.literal.is_empty() {
            let bytes = u32::try_from(self.literal.len()).map_err(io::Error::other)?;
            records::write(&mut self.output, &Operation::Literal(bytes))?;
            self.output.write_all(&self.literal)?;
            self.literal.clear();
        }
        Ok(())
    }
}

impl<W: Write> Write for OperationWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.literal.len() == LITERAL_BYTES {
            self.end_literal()?;
        }
        let count = bytes.len().min(LITERAL_BYTES - self.literal.len());
        self.literal.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.end_literal()?;
        self.output.flush()
    }
}
