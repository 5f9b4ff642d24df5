//! The fuzz target of the HTTP front end.

use super::body::BodyDecoder;
use super::chunk::ChunkError;
use super::head::{self, Framing};
use crate::query::{self, Query};
use crate::router;

/// Parses a request. The upstream server must see the same request and framing, and the body must
/// not depend on how the bytes arrive.
pub fn http(bytes: &[u8]) {
    if let Ok(Some((response, _))) = head::parse_response(bytes, "GET") {
        assert!(response.to_client(true).ends_with("\r\n\r\n"));
    }
    let Ok(Some((request, length))) = head::parse_request(bytes) else { return };
    let upstream = request.to_upstream(1, request.framing);
    match head::parse_request(upstream.as_bytes()) {
        Ok(Some((forwarded, used))) => {
            assert_eq!((&forwarded.method, &forwarded.target), (&request.method, &request.target));
            assert_eq!((forwarded.framing, used), (request.framing, upstream.len()));
        }
        // The front end adds two headers.
        other => assert_eq!(other, Err(head::HeadError::TooMany)),
    }
    std::hint::black_box((request.is_long_running(), request.is_upload()));
    if let Ok(path) = query::decode_path(request.unversioned_path()) {
        std::hint::black_box(router::route(&request.method, &path));
    }
    if let Some(Ok(query)) = request.target.split_once('?').map(|(_, text)| Query::parse(text)) {
        std::hint::black_box(query::parse_timestamp(query.text("since")));
        if let Ok(filters) = query.filters(&["name"]) {
            std::hint::black_box(filters.pattern("name", "shop_web.1"));
        }
    }
    let body = &bytes[length..];
    assert_eq!(decode(request.framing, body, 1), decode(request.framing, body, bytes.len()));
}

/// Decodes a body that arrives in pieces of `size` bytes. Also returns whether it is complete.
fn decode(framing: Framing, body: &[u8], size: usize) -> Result<(Vec<u8>, bool), ChunkError> {
    let (mut decoder, mut buffer, mut out) = (BodyDecoder::new(framing), Vec::new(), Vec::new());
    for piece in body.chunks(size) {
        buffer.extend_from_slice(piece);
        if decoder.decode(&mut buffer, &mut out)? {
            return Ok((out, true));
        }
    }
    Ok((out, false))
}
