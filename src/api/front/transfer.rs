//! Serves `POST /skep/volume-transfer`: upgrades the connection and hands it to a thread.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use async_io::Async;

use super::Shared;
use super::connection::{NextAction, write};
use super::head::RequestHead;
use crate::access::Access;
use crate::errors::ApiError;
use crate::router::{Route, route};

const UPGRADED: &str = "HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";

pub(super) fn is_transfer(head: &RequestHead) -> bool {
    head.upgrade && route(&head.method, head.unversioned_path()) == Route::VolumeTransfer
}

/// The client must wait for the response before it sends anything else.
pub(super) async fn serve(
    stream: &Async<UnixStream>,
    access: Access,
    shared: &Shared,
) -> Result<NextAction, ApiError> {
    let _permit = shared.acquire_stream(access)?;
    let failed = |error| ApiError::new(500, format!("cannot start the transfer: {error}"));
    let socket = stream.get_ref().try_clone().map_err(failed)?;
    write(stream, UPGRADED.as_bytes(), shared.limits.write_timeout).await?;
    let api = Arc::clone(&shared.api);
    // Blocking mode applies to `stream` too, so the front end must not use it again.
    smol::unblock(move || match socket.set_nonblocking(false) {
        Ok(()) => api.engine.serve_volume_transfer(&socket),
        Err(error) => log::warn!("cannot start a volume transfer: {error}"),
    })
    .await;
    Ok(NextAction::Close)
}
