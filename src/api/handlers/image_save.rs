//! `image save`: streams images of this node as a tar archive.

use std::io::BufWriter;

use super::image::{event, platforms};
use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::base::error_chain;
use crate::daemon::exports::ImageError;
use crate::model::engine::image::ARCHIVE_SIZE_HEADER;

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
    let archive = engine.images().save(&names, &platforms(request)?)?;
    engine.events().publish(archive.ids().iter().map(|id| event("save", id, id)));
    let names = names.join(", ");
    Ok(Reply::Stream {
        content_type: "application/x-tar",
        headers: vec![(ARCHIVE_SIZE_HEADER, archive.bytes().to_string())],
        write: Box::new(move |out| {
            // The status is already sent, so the client sees only a truncated body.
            archive.write_to(&mut BufWriter::with_capacity(CHUNK_BYTES, out)).inspect_err(|error| {
                if let Some(error) = error.get_ref().and_then(|e| e.downcast_ref::<ImageError>()) {
                    let cause = error_chain::format(error);
                    log::error!("cannot save {names:?}: {cause}; pull or load the image again");
                }
            })
        }),
    })
}
