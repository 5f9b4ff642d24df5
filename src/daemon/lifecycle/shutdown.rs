//! Host shutdown. These steps take at most [`STOP_TIMEOUT`]:
//!
//! 1. The proxy closes the published ports.
//! 2. The containers get their stop signal. If the cluster has other nodes, their clients first
//!    have a moment to leave.
//! 3. The proxy finishes the connections that it forwards to other nodes, and closes the rest. A
//!    client would otherwise not notice that the host is off.
//!
//! If data on this node has a standby, `event_loop::last_rounds` has already stopped its writers.
//!
//! This runs after the leader has been notified, has marked the node Down and has started replacing
//! its tasks. No status is reported, and each task is marked so that its exit is ignored. To the
//! next daemon it looks like a power loss, except that the containers exited cleanly.
//!
//! The service manager triggers this with `skep system shutdown` before it stops anything, and a
//! leader first transfers leadership. The systemd unit passes `--if-stopping`, so that stopping or
//! restarting only the unit has no such effect. Deciding on SIGTERM in the daemon would not work
//! without systemd, and a separate shutdown unit would need ordering against both existing units.

use std::time::{Duration, Instant};

use async_channel::Receiver;
use async_io::Timer;
use skep_host::dataplane::Dataplane;
use skep_host::net::listeners::has_clients;
use skep_host::runtime::DiscoveredState;
use skep_logic::worker::{DRAIN_POLL_INTERVAL, DRAIN_TIMEOUT};
use smol::future::or;

use crate::event::Event;
use crate::executor::ExecutorEvent;
use crate::executor::pool::ActionPool;
use crate::executor::proxy_client::ProxyClient;
use crate::executor::shutdown::STOP_TIMEOUT;
use crate::host::Host;

/// Timeout for the proxy to release its ports.
const LEAVE_MESH_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node that shuts down or leaves keeps forwarding its open connections.
pub(super) const FORWARDING_TIMEOUT: Duration = Duration::from_secs(10);

/// Higher than the generation of any routing table from the worker.
const LAST_GENERATION: u64 = u64::MAX;

impl Host {
    /// Stops all tasks on this node, and its proxy. Without `has_peers`, no other task can serve
    /// the clients, so the stop signals do not wait for them.
    pub(crate) async fn stop_tasks_for_shutdown(
        &self,
        actions: &mut ActionPool,
        proxy: ProxyClient,
        has_peers: bool,
        events: &Receiver<Event>,
    ) {
        let started = Instant::now();
        actions.close();
        close_ports(&proxy, events).await;
        let stop = async {
            // The client's thread would restart the proxy.
            smol::unblock(move || proxy.stop()).await;
            if has_peers {
                self.wait_for_clients().await;
            }
            self.stop_containers(None, started + STOP_TIMEOUT).await;
            let config = self.proxy_config.clone();
            let grace = FORWARDING_TIMEOUT.saturating_sub(started.elapsed());
            let stopped = smol::unblock(move || Dataplane::shutdown_within(config, grace)).await;
            log_err_chain!(warn, stopped, "cannot stop the proxy");
        };
        // Drop incoming requests. Their callers see that the daemon is stopping.
        let drop_requests = async {
            while events.recv().await.is_ok() {}
            std::future::pending().await
        };
        or(stop, drop_requests).await;
    }

    /// Waits until no container has a client, for up to [`DRAIN_TIMEOUT`].
    async fn wait_for_clients(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT.as_std();
        // Stopping the containers reports a failure to list them.
        for container in self.runtime.discover().unwrap_or_default() {
            let DiscoveredState::Running { pid, .. } = container.state else { continue };
            while Instant::now() < deadline && has_clients(pid) {
                Timer::after(DRAIN_POLL_INTERVAL.as_std()).await;
            }
        }
    }
}

async fn close_ports(proxy: &ProxyClient, events: &Receiver<Event>) {
    proxy.close_ports(LAST_GENERATION);
    let ports_closed = async {
        while let Ok(event) = events.recv().await {
            if matches!(
                event,
                Event::Executor(ExecutorEvent::RoutesApplied { generation: LAST_GENERATION, .. })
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
}
