//! Notifies the event loop when the name, addresses, routes, devices or volumes of this host change.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use skep_host::netlink::AddressEvents;
use skep_os::device_events::DeviceEvents;
use skep_os::hostname::HostnameEvents;
use smol::future::or;

use super::{RpcEvent, Shared};

/// Debounce delay, since changes come in bursts.
const DEBOUNCE: Duration = Duration::from_secs(1);

/// Watches for address and device changes until the thread exits.
pub(super) async fn watch(shared: Arc<Shared>) {
    let addresses = or_warn("addresses", AddressEvents::open());
    let devices = or_warn("devices", DeviceEvents::open());
    loop {
        let address = async {
            match &addresses {
                Some(events) => events.changed().await,
                None => pending().await,
            }
        };
        let device = async {
            match &devices {
                Some(events) => events.changed().await,
                None => pending().await,
            }
        };
        if let Err(err) = or(address, device).await {
            return log::warn!("stopped watching this host for changes: {err}");
        }
        Timer::after(DEBOUNCE).await;
        shared.send_event(RpcEvent::HostChanged).await;
    }
}

/// Watches for changes of the host name until the thread exits.
pub(super) async fn watch_hostname(shared: Arc<Shared>) {
    let Some(mut events) = or_warn("name", HostnameEvents::open()) else { return };
    loop {
        if let Err(err) = events.changed().await {
            return log::warn!("stopped watching this host's name for changes: {err}");
        }
        shared.send_event(RpcEvent::HostChanged).await;
    }
}

/// Reports changes of the named volumes in batches. An urgent change ends a batch immediately.
pub(super) async fn watch_volumes(shared: Arc<Shared>) {
    let index = shared.data_store.volumes().index();
    loop {
        index.changed().await;
        shared.send_event(RpcEvent::HostChanged).await;
        or(index.changed_urgently(), async { _ = Timer::after(DEBOUNCE).await }).await;
    }
}

fn or_warn<T>(what: &str, opened: io::Result<T>) -> Option<T> {
    opened.inspect_err(|err| log::warn!("cannot watch this host's {what} for changes: {err}")).ok()
}
