//! `/skep/configuration?name=PATH`: keeps the copies of a configuration bind on two nodes in step.

use std::io::{BufRead, BufReader, Read};

use skep_daemon::engine::Engine;
use skep_model::data_name::DataName;
use skep_model::engine::volume::{Fingerprint, MergeRequest, MergeResponse};

use crate::errors::ApiError;
use crate::request::{ApiRequest, decode_json};
use crate::respond::Reply;

/// The longest first line of a merge request. A longer one is cut, and so is invalid JSON.
const REQUEST_LINE_BYTES_MAX: u64 = 4 << 20;

/// `PUT`: merges an archive into the bind. The body is a [`MergeRequest`] on one line, and then the
/// archive.
pub(super) fn merge(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let name = bind_name(request)?;
    let (mut body, mut line) = (BufReader::new(request.body()), Vec::new());
    let read = (&mut body).take(REQUEST_LINE_BYTES_MAX).read_until(b'\n', &mut line);
    read.map_err(|error| ApiError::invalid(format!("reading the request's body: {error}")))?;
    let MergeRequest { baseline } = decode_json(&line)?;
    let set_aside = engine.volume_data()?.merge(&name, &mut body, baseline.as_ref())??;
    let set_aside = set_aside.map(|path| path.display().to_string()).unwrap_or_default();
    Ok(Reply::json(&MergeResponse { set_aside }))
}

/// `POST`: records the [`Fingerprint`] in the body as the baseline of the bind.
pub(super) fn set_baseline(
    engine: &dyn Engine,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let name = bind_name(request)?;
    let baseline: Fingerprint = request.json()?;
    if baseline.entries.is_empty() {
        return Err(ApiError::invalid("a baseline needs the Entries of GET /skep/data?version=1"));
    }
    engine.volume_data()?.set_baseline(&name, baseline)?;
    Ok(Reply::empty(204))
}

fn bind_name(request: &ApiRequest<'_>) -> Result<DataName, ApiError> {
    Some(DataName::new(request.query.text("name")))
        .filter(DataName::is_bind)
        .ok_or_else(|| ApiError::invalid("the parameter name needs an absolute path"))
}
