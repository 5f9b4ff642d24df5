//! Both ends of [`Call::Locate`]: a node asks the leader where and when to fetch an image.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_channel::{Receiver, Sender};
use async_io::Timer;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, Connection, ConnectionError};
use skep_model::protocol::peer::{
    Call, ExecMessage, ImageRequest, ImageResponse, Message, Refusal, Source,
};
use smol::future::or;

use crate::images::{Cluster, Request};
use crate::rpc::images::tracker;
use crate::rpc::{RpcClient, Shared, managers};

/// The most requests that the leader serves at once. It refuses further ones as busy.
pub(crate) const SERVED_MAX: usize = 512;

/// How often a node reports progress during its turn.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How often, and at which interval, a node tries to reach a leader. That outlasts an election.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How long a node waits for each response. The leader may have to survey the nodes twice.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(18);

pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let is_leader = shared.directory.lock().is_leader;
    let Some(_permit) = shared.images.requests_served.try_acquire().filter(|_| is_leader) else {
        let busy = Refusal::Busy("too many nodes are fetching images".to_owned());
        accepted.refuse(if is_leader { busy } else { shared.not_leader() }).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::ImageRequest(request) = call.receive_request().await? else { return Ok(()) };
    let Connection { sender, receiver } = &mut call.connection;
    let mut respond = async |it| sender.send(&Message::ImageResponse(it)).await.is_ok();
    let Some(mut turn) = Box::pin(tracker::handle(shared, node, request, &mut respond)).await
    else {
        call.connection.sender.close().await;
        return Ok(());
    };
    while let Message::ImageRequest(ImageRequest::Progress(count)) = receiver.receive().await? {
        turn.report(shared.clock.mono(), count);
    }
    Ok(())
}

impl Cluster for RpcClient {
    fn ask_leader(
        &self,
        request: ImageRequest,
        progress: Arc<AtomicU32>,
    ) -> Receiver<ImageResponse> {
        let (responses, receiver) = async_channel::bounded(1);
        self.spawn(async move |shared: Arc<Shared>| {
            let asking = async {
                for _ in 0..ATTEMPTS_MAX {
                    match Box::pin(ask(&shared, request.clone(), &progress, &responses)).await {
                        Ok(()) => return,
                        Err(reason) => log::debug!("cannot ask the leader for an image: {reason}"),
                    }
                    Timer::after(RETRY_INTERVAL).await;
                }
            };
            or(responses.closed(), asking).await;
        });
        receiver
    }

    fn read_blob(&self, source: Source, request: Request) -> Receiver<ExecMessage> {
        self.request_blob(source, request)
    }
}

/// Makes one attempt. After an admission, it keeps the turn until it is cancelled.
async fn ask(
    shared: &Shared,
    request: ImageRequest,
    progress: &AtomicU32,
    responses: &Sender<ImageResponse>,
) -> Result<(), String> {
    let mut respond = async |response| responses.send(response).await.is_ok();
    if shared.directory.lock().is_leader {
        let turn = tracker::handle(shared, shared.node, request, &mut respond).await;
        let Some(mut turn) = turn else { return Ok(()) };
        loop {
            Timer::after(PROGRESS_INTERVAL).await;
            turn.report(shared.clock.mono(), progress.load(Ordering::Relaxed));
        }
    }
    let leader = shared.directory.lock().last_leader().ok_or("no leader is known")?;
    let dialled = managers::dial(shared, &leader, Call::Locate).await;
    let mut connection = dialled.map_err(|error| error_chain::format(&error))?.connection;
    let text = |err: ConnectionError| error_chain::format(&err);
    connection.sender.send(&Message::ImageRequest(request)).await.map_err(text)?;
    loop {
        let message = connection.receiver.receive_within(RESPONSE_TIMEOUT).await.map_err(text)?;
        let Message::ImageResponse(response) = message else { continue };
        let (is_waiting, is_admitted) = (
            matches!(response, ImageResponse::Waiting(_)),
            matches!(response, ImageResponse::Admitted(_)),
        );
        if !respond(response).await || !(is_waiting || is_admitted) {
            return Ok(());
        }
        if is_admitted {
            break;
        }
    }
    // The fetch goes on if the leader is lost.
    loop {
        Timer::after(PROGRESS_INTERVAL).await;
        let report = ImageRequest::Progress(progress.load(Ordering::Relaxed));
        if connection.sender.send(&Message::ImageRequest(report)).await.is_err() {
            return Ok(());
        }
    }
}
