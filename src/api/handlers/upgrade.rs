//! `/skep/upgrade`, which [`crate::model::engine::upgrade`] describes.

use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::daemon::engine::Engine;
use crate::daemon::engine::upgrade::ReleaseFile;
use crate::daemon::error::RequestError;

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
