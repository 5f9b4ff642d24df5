//! Buffers a JSON response for a read-only client, and hides its confidential values.
//!
//! The front end does this, and not the handlers, because another node answers a forwarded request
//! with a manager's rights.

use std::os::unix::net::UnixStream;

use async_io::Async;

use super::body::BodyDecoder;
use super::connection::{COPY_BYTES, read_more};
use super::head::{Framing, RequestHead};
use crate::access::Access;
use crate::errors::ApiError;
use crate::masking::mask_body;
use crate::query::decode_path;
use crate::router::{Route, route};

/// A read-only client gets an error instead of a larger response.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Whether a JSON response to this request must be masked. Events and statistics are endless
/// streams, and contain no part of a spec except the image and the container's labels.
pub(super) fn is_required(head: &RequestHead, access: Access) -> bool {
    let is_stream = |path: String| {
        matches!(route(&head.method, &path), Route::Events | Route::ContainerStats(_))
    };
    access == Access::ReadOnly && !decode_path(head.unversioned_path()).is_ok_and(is_stream)
}

/// Reads the rest of a body whose first bytes are in `buffer`, and returns it masked. A body
/// without `framing` ends with its connection.
pub(super) async fn read_body(
    upstream: &Async<UnixStream>,
    mut buffer: Vec<u8>,
    framing: Option<Framing>,
) -> Result<Vec<u8>, ApiError> {
    let incomplete = || ApiError::new(500, "the API server sent an incomplete response");
    let mut decoder = framing.map(BodyDecoder::new);
    let mut body = Vec::new();
    loop {
        let is_complete = match &mut decoder {
            Some(decoder) => decoder.decode(&mut buffer, &mut body).map_err(|_bad| incomplete())?,
            None => {
                body.append(&mut buffer);
                false
            }
        };
        if is_complete {
            break;
        }
        if body.len() > BODY_BYTES_MAX {
            let text =
                "the response is too large for the read-only socket: narrow it with a filter";
            return Err(ApiError::new(500, text));
        }
        match read_more(upstream, &mut buffer, COPY_BYTES).await {
            Ok(1..) => {}
            Ok(0) if decoder.is_none() => break,
            Ok(0) | Err(_) => return Err(incomplete()),
        }
    }
    // Parsing a long list would stall the other clients of the front end's thread.
    smol::unblock(move || mask_body(&body)).await.map_err(|_invalid| incomplete())
}
