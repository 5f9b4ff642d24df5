//! `/skep/upgrade`, which [`skep_model::engine::upgrade`] describes.

use skep_daemon::engine::Engine;
use skep_daemon::engine::upgrade::ReleaseFile;
use skep_daemon::error::RequestError;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

pub(super) fn handle(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let upgrader = engine.upgrader().ok_or_else(ApiError::page_not_found)?;
    let digest = |name| {
        let parsed = request.query.text(name).parse();
        parsed.map_err(|error| ApiError::invalid(format!("parameter {name}: {error}")))
    };
    match request.method.as_str() {
        "GET" => return Ok(Reply::json(&upgrader.status()?)),
        _ if !request.is_forwarded() && !upgrader.is_manager() => {
            return Err(RequestError::NotManager.into());
        }
        "PUT" => {
            let name = &request.query.text("file").to_owned();
            let file = ReleaseFile { name, digest: digest("digest")?, binary: digest("binary")? };
            upgrader.stage(file, request.body())?;
        }
        "POST" => upgrader.start(digest("binary")?)?,
        "DELETE" => upgrader.discard()?,
        _ => return Err(ApiError::page_not_found()),
    }
    Ok(Reply::empty(204))
}
