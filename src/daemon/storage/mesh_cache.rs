//! Caches the mesh records across daemon restarts, so that a restart without a leader does not
//! remove remote tasks from this node's published ports.
//!
//! The cache is in the exec root, which, like the proxy, does not survive a reboot. It is written
//! shortly after the routes change and at a clean shutdown.

use std::path::PathBuf;

use crate::base::chain;
use crate::base::time::{Span, Time};
use crate::daemon::event_loop::EventLoop;
use crate::daemon::lifecycle::node::Host;
use crate::host::dataplane::SOCKET_NAME;
use crate::host::disk::ledger;
use crate::logic::mesh::{Facts, Update};
use crate::model::wire::Kind;

const FILE: &str = "services";

const VERSION: u16 = 1;

/// Delay before writing, which batches changes.
const KEEP_AFTER: Span = Span::from_secs(1);

impl EventLoop {
    /// Schedules a write because the routes changed.
    pub(in crate::daemon) fn keep_known_soon(&mut self) {
        self.keep_known_at.get_or_insert(self.clock.now().mono + KEEP_AFTER);
    }

    /// Writes the cache when due. It cannot wait for shutdown, because the daemon may be killed.
    pub(in crate::daemon) fn keep_known(&mut self, now: Time) {
        if self.keep_known_at.is_some_and(|at| at <= now) {
            self.keep_known_at = None;
            self.host.keep_known(self.node.worker.facts());
        }
    }
}

impl Host {
    fn known(&self) -> PathBuf {
        self.plane.exec_root.join(FILE)
    }

    /// Writes the cache.
    pub(in crate::daemon) fn keep_known(&self, facts: &Facts) {
        if let Err(err) = ledger::write_lazily(&self.known(), Kind::MESH, VERSION, &facts.whole()) {
            log::warn!("cannot cache the mesh records for the next start: {}", chain::text(&err));
        }
    }

    /// Reads and deletes the cache. Returns `None` if no proxy from an earlier run can exist.
    pub(in crate::daemon) fn known_earlier(&self) -> Option<Facts> {
        let mut facts = Facts::default();
        match ledger::read::<Update>(&self.known(), Kind::MESH, VERSION) {
            Ok(update) => facts.take(update.unwrap_or_default()),
            Err(err) => log::warn!("{}", chain::text(&err)),
        }
        // Stale data is worse than none, so a cache must only ever come from the previous run.
        self.forget_known();
        self.plane.exec_root.join(SOCKET_NAME).exists().then_some(facts)
    }

    /// Deletes the cache.
    pub(in crate::daemon) fn forget_known(&self) {
        if let Err(err) = ledger::remove(&self.known()) {
            log::warn!("{}", chain::text(&err));
        }
    }
}
