//! `image save`: streams images of this node as a tar archive.

use std::io::BufWriter;

use skep_daemon::engine::Engine;
use skep_model::engine::image::ARCHIVE_SIZE_HEADER;

use super::image::{event, platforms};
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

const CHUNK_BYTES: usize = 64 << 10;

/// `GET /images/get?names=` and `GET /images/{name}/get`.
pub(super) fn save(
    engine: &dyn Engine,
    name: Option<&str>,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let names: Vec<&str> = match name {
        Some(name) => vec![name],
        None => request.query.all("names").collect(),
    };
    if names.is_empty() {
        return Err(ApiError::invalid("no image to save: the parameter names is missing"));
    }
    let (ids, bytes, write) = engine.images().save(&names, &platforms(request)?)?;
    engine.events().publish(ids.iter().map(|id| event("save", id, id)));
    Ok(Reply::Stream {
        content_type: "application/x-tar",
        headers: vec![(ARCHIVE_SIZE_HEADER, bytes.to_string())],
        // The status is already sent, so after an error the client sees only a truncated body.
        write: Box::new(move |out| write(&mut BufWriter::with_capacity(CHUNK_BYTES, out))),
    })
}
