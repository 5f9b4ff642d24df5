//! Keeps the MTU of the tasks' interfaces equal to that of the node's uplink.

use std::sync::atomic::Ordering;

use skep_base::id::TaskId;

use super::{MTU_MAX, Net, NetError, Result, netns, on_helper_thread};
use crate::netlink::{Link, NetlinkError, Socket};

/// The smallest MTU among the interfaces that have a default route, at most [`MTU_MAX`].
pub(super) fn uplink_mtu(host: &mut Socket) -> std::result::Result<Option<u32>, NetlinkError> {
    let links = host.links()?;
    let routes = host.routes()?;
    let uplinks = routes.iter().filter(|route| route.prefix == 0).filter_map(|route| route.link);
    let uplinks = uplinks.filter_map(|index| links.iter().find(|link| link.index == index));
    Ok(uplinks.map(|link| link.mtu.min(MTU_MAX)).min())
}

impl Net {
    /// Applies the uplink's current MTU to existing and future tasks. Changes nothing while the
    /// node has no default route.
    ///
    /// # Errors
    /// Returns the first failure, but still updates the other tasks.
    pub fn update_mtu(&self) -> Result<()> {
        let mut host = Socket::open().map_err(NetError::Host)?;
        let Some(mtu) = uplink_mtu(&mut host).map_err(NetError::Host)? else { return Ok(()) };
        self.mtu.store(mtu, Ordering::Relaxed);
        let mut result = Ok(());
        for link in self.task_links(&mut host)?.iter().filter(|link| link.mtu != mtu) {
            let Some(task) = link.alias.as_deref().and_then(|it| it.parse().ok()) else { continue };
            // The host's end goes last, because its MTU records that the task is up to date.
            let updated = self.set_task_mtu(task, link, mtu).and_then(|()| {
                host.set_mtu(link, mtu).map_err(|source| NetError::Task { task, source })
            });
            result = result.and(updated);
        }
        result
    }

    /// Sets the MTU of the task's end of the veth, unless the task has chosen its own.
    fn set_task_mtu(&self, task: TaskId, host_end: &Link, mtu: u32) -> Result<()> {
        let failed = |source| NetError::Task { task, source };
        let set = || {
            let entered = netns::enter(&self.netns_path(task));
            if entered.map_err(|source| NetError::Netns { task, source })?.is_none() {
                return Ok(());
            }
            let mut socket = Socket::open().map_err(failed)?;
            let links = socket.links().map_err(failed)?;
            match links
                .into_iter()
                .find(|it| it.peer == Some(host_end.index) && Some(it.index) == host_end.peer)
            {
                Some(link) if link.mtu == host_end.mtu => {
                    socket.set_mtu(&link, mtu).map_err(failed)
                }
                Some(_) | None => Ok(()),
            }
        };
        on_helper_thread(task, set)
    }
}
