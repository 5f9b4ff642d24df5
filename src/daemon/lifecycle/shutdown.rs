//! Host shutdown: removes this node's tasks from the mesh, then stops their containers with their
//! stop signal and grace period, all within [`STOP_TIMEOUT`]. If data on this node has a standby,
//! `event_loop::last_rounds` has already stopped its writers.
//!
//! This runs after the leader has been notified, has marked the node Down and has started replacing
//! its tasks. No status is reported, and each task is marked so that its exit is ignored. To the
//! next daemon it looks like a power loss, except that the containers exited cleanly.
//!
//! The service manager triggers this with `skep system shutdown` before it stops anything, and a
//! leader first transfers leadership. The systemd unit passes `--if-stopping`, so that stopping or
//! restarting only the unit has no such effect. Deciding on SIGTERM in the daemon would not work
//! without systemd, and a separate shutdown unit would need ordering against both existing units.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_channel::Receiver;
use async_io::Timer;
use smol::future::or;

use crate::event::Event;
use crate::executor::ExecutorEvent;
use crate::executor::pool::ActionPool;
use crate::executor::proxy_client::ProxyClient;
use crate::executor::shutdown::STOP_TIMEOUT;
use crate::host::Host;

/// Timeout for the proxy to release its ports.
const LEAVE_MESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Higher than the generation of any routing table from the worker.
const LAST_GENERATION: u64 = u64::MAX;

impl Host {
    /// Stops all tasks on this node.
    pub(crate) async fn stop_tasks_for_shutdown(
        &self,
        actions: &mut ActionPool,
        proxy: &ProxyClient,
        events: &Receiver<Event>,
    ) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        actions.close();
        proxy.set_routes(LAST_GENERATION, Arc::default(), None);
        let ports_closed = async {
            while let Ok(event) = events.recv().await {
                if matches!(
                    event,
                    Event::Executor(ExecutorEvent::RoutesApplied {
                        generation: LAST_GENERATION,
                        ..
                    })
                ) {
                    return;
                }
            }
        };
        or(ports_closed, async {
            Timer::after(LEAVE_MESH_TIMEOUT).await;
            log::warn!("the proxy did not close its ports");
        })
        .await;
        // Drop incoming requests. Their callers see that the daemon is stopping.
        let drop_requests = async { while events.recv().await.is_ok() {} };
        let stopped = self.stop_containers(None, deadline);
        or(stopped, async {
            drop_requests.await;
            std::future::pending().await
        })
        .await;
    }
}
