//! Both ends of [`Call::Blob`]: a node reads a blob or a layer of an image from another node.
//!
//! **Invariant:** a node serves the blobs of an image only if a manager has authorized that for
//! the caller.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Cursor, Write};
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_base::time::{Span, Time};
use skep_host::images::{ImageError, ImageStore};
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::image::digest::Digest;
use skep_model::protocol::peer::{
    BlobRequest, Call, EXEC_BYTES_MAX, ExecFailure, ExecMessage, LAYER_PATCH_LEVEL, LayerRequest,
    Message, Refusal, Source,
};
use smol::future::or;

use super::dial_at;
use super::relay::{Incoming, Outgoing, relay};
use crate::images::Request;
use crate::rpc::{RpcClient, Shared};

/// The most blobs that a node sends at once. It refuses further requests as busy.
pub(crate) const SERVED_MAX: usize = 32;

/// The most offers that a node remembers. A further one replaces the oldest.
const OFFERS_MAX: usize = 1_024;

/// How long an offer lasts after its last use.
const OFFER_LIFETIME: Span = Span::from_secs(3_600);

/// The images that other nodes may read, with the time of the last use.
#[derive(Debug, Default)]
pub(crate) struct Offers(Mutex<BTreeMap<(NodeId, Digest), Time>>);

impl Offers {
    pub(super) fn add(&self, now: Time, reader: NodeId, image: Digest) {
        let mut offers = self.0.lock();
        offers.retain(|_, used| now < *used + OFFER_LIFETIME);
        if offers.len() >= OFFERS_MAX
            && let Some(oldest) = offers.iter().min_by_key(|(_, used)| **used).map(|(key, _)| *key)
        {
            offers.remove(&oldest);
        }
        offers.insert((reader, image), now);
    }

    /// Renews an offer. Returns false if there is none.
    fn renew(&self, now: Time, reader: NodeId, image: Digest) -> bool {
        let mut offers = self.0.lock();
        let used = offers.get_mut(&(reader, image)).filter(|used| now < **used + OFFER_LIFETIME);
        used.map(|used| *used = now).is_some()
    }
}

pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    reader: NodeId,
) -> Result<(), ConnectionError> {
    let Some(_permit) = shared.images.blobs_served.try_acquire() else {
        accepted.refuse(Refusal::Busy("it is sending other images".to_owned())).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let (image, request) = match call.receive_request().await? {
        Message::BlobRequest(request) => (request.image, Request::Blob(request)),
        Message::LayerRequest(request) => (request.image, Request::Layer(request)),
        _ => return Ok(()),
    };
    let is_offered = || shared.images.offers.renew(shared.clock.mono(), reader, image);
    let (send_tx, messages) = async_channel::bounded(4);
    let reading = async {
        let result = if is_offered() {
            let (store, chunks) = (Arc::clone(&shared.images.fetcher.store), send_tx.clone());
            smol::unblock(move || send(&store, &request, chunks)).await
        } else {
            Err("no manager has allowed this node to read the image".to_owned())
        };
        // The next blob must be readable, even if this one took longer than an offer lasts.
        if result.is_ok() {
            shared.images.offers.add(shared.clock.mono(), reader, image);
        }
        let failed = |reason| ExecMessage::Failed(ExecFailure::Invalid(reason));
        let sent = send_tx.send(result.map_or_else(failed, |()| ExecMessage::Exited(0))).await;
        log_unsent!(trace, sent, "node {reader} has stopped reading a blob");
        send_tx.close();
        std::future::pending().await
    };
    // The reader sends no data, so nothing receives any.
    let (data, _) = async_channel::bounded(1);
    let outgoing = Outgoing { messages, control_messages: None };
    let incoming = Incoming { data, control_messages: None, on_detach: &|| {} };
    or(Box::pin(relay(call.connection, outgoing, incoming)), reading).await
}

/// Passes data to the call in chunks. It fails once the caller has stopped reading.
struct ChunkWriter(Sender<ExecMessage>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(EXEC_BYTES_MAX)];
        self.0.send_blocking(ExecMessage::Data(chunk.to_vec())).map_err(io::Error::other)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Blocks.
fn send(store: &ImageStore, request: &Request, chunks: Sender<ExecMessage>) -> Result<(), String> {
    let mut output = BufWriter::with_capacity(EXEC_BYTES_MAX, ChunkWriter(chunks));
    let text = |err: ImageError| error_chain::format(&err);
    let BlobRequest { image, blob, offset } = match request {
        Request::Blob(request) => *request,
        Request::Layer(LayerRequest { image, diff_id, bases, offset }) => {
            return store.send_layer((*image, *diff_id), bases, *offset, &mut output).map_err(text);
        }
    };
    let mut content = match store.cached_manifest(&image, &blob) {
        Some(bytes) => {
            let mut cursor = Cursor::new(bytes);
            cursor.set_position(offset);
            Box::new(cursor)
        }
        None => store.open_blob(&image, &blob, offset).map_err(text)?,
    };
    let sent = io::copy(&mut content, &mut output).and_then(|_| output.flush());
    sent.map_err(|err| format!("it cannot read its copy: {err}"))
}

impl RpcClient {
    /// Reads a blob. The last message is `Exited` or `Failed`. Dropping the receiver ends the call.
    pub(super) fn request_blob(&self, source: Source, request: Request) -> Receiver<ExecMessage> {
        let (data, received) = async_channel::bounded(2);
        self.spawn(async move |shared: Arc<Shared>| {
            let dropped = async {
                data.closed().await;
                Ok(())
            };
            if let Err(reason) = or(dropped, receive(&shared, &source, request, &data)).await
                && data.send(ExecMessage::Failed(ExecFailure::Node(reason))).await.is_err()
            {
                log::trace!("a blob from {} is no longer needed", source.name);
            }
        });
        received
    }
}

async fn receive(
    shared: &Shared,
    source: &Source,
    request: Request,
    data: &Sender<ExecMessage>,
) -> Result<(), String> {
    let text = |err: ConnectionError| error_chain::format(&err);
    let mut connection = dial_at(shared, source.node, &source.address, Call::Blob).await?;
    let request = match request {
        Request::Blob(request) => Message::BlobRequest(request),
        Request::Layer(request) if connection.level() >= LAYER_PATCH_LEVEL => {
            Message::LayerRequest(request)
        }
        Request::Layer(_) => {
            let reason = ExecFailure::Invalid("it does not have the layer's blob".to_owned());
            return data.send(ExecMessage::Failed(reason)).await.map_err(|err| err.to_string());
        }
    };
    connection.sender.send(&request).await.map_err(text)?;
    // The relay ends when its outgoing channel closes.
    let (_open, messages) = async_channel::bounded(1);
    let outgoing = Outgoing { messages, control_messages: None };
    let incoming = Incoming { data: data.clone(), control_messages: None, on_detach: &|| {} };
    Box::pin(relay(connection, outgoing, incoming)).await.map_err(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_covers_one_reader_and_one_image_while_it_is_used() {
        let (offers, at) = (Offers::default(), |secs| Time(0) + Span::from_secs(secs));
        let (reader, image) = (NodeId::new(1), Digest([1; 32]));
        offers.add(at(0), reader, image);
        assert!(!offers.renew(at(1), NodeId::new(2), image));
        assert!(!offers.renew(at(1), reader, Digest([2; 32])));
        assert!(offers.renew(at(3_000), reader, image));
        assert!(offers.renew(at(6_000), reader, image));
        assert!(!offers.renew(at(9_600), reader, image));
    }
}
