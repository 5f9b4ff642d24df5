//! Backups, restores and the plan of a takeover. Their bodies are the store's snapshot, in plaintext.

use skep_base::encoding::wire::SNAPSHOT_BYTES_MAX;
use skep_daemon::engine::Engine;
use skep_daemon::engine::backup::Backups;
use skep_model::engine::restore::UNCONFIRMED_HEADER;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

fn backups(engine: &dyn Engine) -> Result<Backups<'_>, ApiError> {
    engine.backups().ok_or_else(|| ApiError::unimplemented("backups"))
}

/// `GET /skep/backup`.
pub(super) fn get(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let snapshot = backups(engine)?.snapshot()?;
    let headers = (!snapshot.confirmed).then(|| (UNCONFIRMED_HEADER, "1".to_owned()));
    Ok(Reply::Buffered {
        status: 200,
        content_type: "application/octet-stream",
        headers: headers.into_iter().collect(),
        body: snapshot.bytes,
    })
}

/// `GET /skep/store`.
pub(super) fn store(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let (content_type, body) = ("application/octet-stream", backups(engine)?.current_store()?);
    Ok(Reply::Buffered { status: 200, content_type, headers: Vec::new(), body })
}

/// `POST /skep/restore`. Responds with the id of the new manager.
pub(super) fn restore(
    engine: &dyn Engine,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let snapshot = request.read_body(SNAPSHOT_BYTES_MAX as u64)?;
    let query = &request.query;
    let addresses = (query.text("advertise").to_owned(), query.text("listen").to_owned());
    let node = backups(engine)?.restore(
        snapshot,
        addresses,
        query.flag("force"),
        query.flag("takeover"),
    )?;
    Ok(Reply::json(&node.to_string()))
}

/// `GET /skep/restore`.
pub(super) fn status(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let status = backups(engine)?.status()?;
    let never = || ApiError::not_found("this swarm was not restored from a backup");
    Ok(Reply::json(&status.ok_or_else(never)?))
}

/// `POST /skep/takeover-plan`. The body may be empty.
pub(super) fn plan_takeover(
    engine: &dyn Engine,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    Ok(Reply::json(
        &backups(engine)?.plan_takeover(&request.read_body(SNAPSHOT_BYTES_MAX as u64)?)?,
    ))
}
