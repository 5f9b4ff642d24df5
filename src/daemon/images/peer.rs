//! Another node as a blocking source of blobs.

use std::io::{self, Cursor, Read};
use std::time::Duration;

use async_channel::Receiver;
use skep_host::images::Peer;
use skep_host::peers::with_timeout;
use skep_model::image::digest::Digest;
use skep_model::protocol::peer::{BlobRequest, ExecFailure, ExecMessage, LayerRequest, Source};
use smol::future::block_on;

use super::{Cluster, Request};

/// How long a connected node may send no data. A lost connection is noticed sooner.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A node that has offered `image`.
pub(super) struct NodePeer<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) source: &'a Source,
    pub(super) image: Digest,
}

impl Peer for NodePeer<'_> {
    fn name(&self) -> &str {
        &self.source.name
    }

    fn open(&self, blob: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        self.read(Request::Blob(BlobRequest { image: self.image, blob: *blob, offset }))
    }

    fn open_layer(
        &self,
        diff_id: &Digest,
        bases: &[Digest],
        offset: u64,
    ) -> io::Result<Box<dyn Read + Send>> {
        let (image, diff_id, bases) = (self.image, *diff_id, bases.to_vec());
        self.read(Request::Layer(LayerRequest { image, diff_id, bases, offset }))
    }
}

impl NodePeer<'_> {
    fn read(&self, request: Request) -> io::Result<Box<dyn Read + Send>> {
        let messages = self.cluster.read_blob(self.source.clone(), request);
        let mut reader = BlobReader { messages, chunk: Cursor::default(), ended: false };
        reader.receive()?;
        Ok(Box::new(reader))
    }
}

struct BlobReader {
    messages: Receiver<ExecMessage>,
    chunk: Cursor<Vec<u8>>,
    ended: bool,
}

impl BlobReader {
    fn receive(&mut self) -> io::Result<()> {
        match block_on(with_timeout(READ_TIMEOUT, self.messages.recv())) {
            Some(Ok(ExecMessage::Data(bytes))) if !bytes.is_empty() => {
                self.chunk = Cursor::new(bytes)
            }
            Some(Ok(ExecMessage::Exited(_))) => self.ended = true,
            Some(Ok(ExecMessage::Failed(ExecFailure::Invalid(reason)))) => {
                return Err(io::Error::new(io::ErrorKind::NotFound, reason));
            }
            Some(Ok(ExecMessage::Failed(failure))) => {
                return Err(io::Error::other(failure.to_string()));
            }
            Some(Ok(_)) => return Err(io::Error::other("it sent an unexpected message")),
            Some(Err(async_channel::RecvError)) => {
                return Err(io::Error::other("the connection was lost"));
            }
            None => return Err(io::Error::new(io::ErrorKind::TimedOut, "it sends no data")),
        }
        Ok(())
    }
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.ended && self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.receive()?;
        }
        self.chunk.read(buffer)
    }
}
