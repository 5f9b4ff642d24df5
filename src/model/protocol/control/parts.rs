//! Splits tables and counters that exceed one packet into parts, and reassembles them.
//!
//! Pure. A reassembled change is applied atomically.

use serde::Serialize;

use crate::protocol::control::{Change, PACKET_BYTES_MAX, RouteStats, Stats, Totals};
use crate::protocol::route::{
    BACKENDS_MAX, LISTENERS_MAX, OVERLAY_MAX, RouteDelta, RouteError, RouteTable,
};

/// Maximum payload per packet, leaving space for the rest of the message.
const CHUNK_BYTES: usize = PACKET_BYTES_MAX - 256;

/// The largest encoded listener must fit: its key and mode, plus 59 bytes per backend.
const _: () = assert!(64 + BACKENDS_MAX * 59 < CHUNK_BYTES);

/// Splits a delta into messages that each fit into a packet. Returns at least one.
#[must_use]
pub fn changes(full: bool, base: u64, version: u64, delta: RouteDelta) -> Vec<Change> {
    let empty = || Change {
        full,
        base,
        version,
        part: 0,
        parts: 0,
        set: Vec::new(),
        remove: Vec::new(),
        overlay_set: Vec::new(),
        overlay_remove: Vec::new(),
    };
    let mut all = vec![empty()];
    let mut used = 0usize;
    let mut part_index = |all: &mut Vec<Change>, size: usize| {
        if used + size > CHUNK_BYTES {
            all.push(empty());
            used = 0;
        }
        used += size;
        all.len() - 1
    };
    for key in delta.remove {
        let at = part_index(&mut all, encoded_bytes(&key));
        all[at].remove.push(key);
    }
    for listener in delta.set {
        let at = part_index(&mut all, encoded_bytes(&listener));
        all[at].set.push(listener);
    }
    for key in delta.overlay_remove {
        let at = part_index(&mut all, encoded_bytes(&key));
        all[at].overlay_remove.push(key);
    }
    for route in delta.overlay_set {
        let at = part_index(&mut all, encoded_bytes(&route));
        all[at].overlay_set.push(route);
    }
    let parts = u32::try_from(all.len()).unwrap_or(u32::MAX);
    for (part, change) in (0..parts).zip(&mut all) {
        (change.part, change.parts) = (part, parts);
    }
    all
}

/// Splits counters into messages that each fit into a packet. Returns at least one.
#[must_use]
pub fn stats(totals: Totals, routes: &[RouteStats]) -> Vec<Stats> {
    /// Maximum encoded size of one entry: six 10-byte counters, key and fault.
    const ROUTE_BYTES: usize = 96;
    let per_packet = CHUNK_BYTES / ROUTE_BYTES;
    let parts = u32::try_from(routes.len().div_ceil(per_packet).max(1)).unwrap_or(u32::MAX);
    let mut chunks = routes.chunks(per_packet);
    (0..parts)
        .map(|part| {
            let routes = chunks.next().unwrap_or_default().to_vec();
            Stats { part, parts, totals, routes }
        })
        .collect()
}

fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).unwrap_or(PACKET_BYTES_MAX)
}

/// Reassembles the parts of a [`Change`]. Bounded by the table's capacity.
#[derive(Debug, Default)]
pub struct Reassembler {
    first: Option<Change>,
    next: u32,
}

/// Why the parts cannot be reassembled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReassemblyError {
    /// A part is missing or belongs to another change.
    #[error("route update part {0} arrived out of order")]
    Order(u32),
    /// The delta's base is not the current version.
    #[error("route delta applies to version {base}, but the current version is {current}")]
    Base {
        /// The delta's base version.
        base: u64,
        /// The current version.
        current: u64,
    },
    /// An invalid route.
    #[error("the route update contains an invalid route")]
    Route(#[source] RouteError),
}

impl Reassembler {
    /// Adds a part. After the last one, returns the resulting table and its version.
    ///
    /// # Errors
    /// Fails if the parts are inconsistent, do not apply to version `current` or exceed the table's
    /// limits. The buffered parts are then dropped.
    pub fn push(
        &mut self,
        part: Change,
        current: u64,
        table: &RouteTable,
    ) -> Result<Option<(RouteTable, u64)>, ReassemblyError> {
        let mut merged = self.merge(part)?;
        if self.next < merged.parts {
            self.first = Some(merged);
            return Ok(None);
        }
        self.next = 0;
        if !merged.full && merged.base != current {
            return Err(ReassemblyError::Base { base: merged.base, current });
        }
        let mut updated = if merged.full { RouteTable::new() } else { table.clone() };
        let delta = RouteDelta {
            set: std::mem::take(&mut merged.set),
            remove: std::mem::take(&mut merged.remove),
            overlay_set: std::mem::take(&mut merged.overlay_set),
            overlay_remove: std::mem::take(&mut merged.overlay_remove),
        };
        updated.apply(delta).map_err(ReassemblyError::Route)?;
        Ok(Some((updated, merged.version)))
    }

    fn merge(&mut self, part: Change) -> Result<Change, ReassemblyError> {
        let expected = std::mem::replace(&mut self.next, part.part + 1);
        let Some(mut first) = self.first.take() else {
            return if part.part == 0 { Ok(part) } else { Err(self.reset_out_of_order(part.part)) };
        };
        let same = (first.full, first.base, first.version, first.parts)
            == (part.full, part.base, part.version, part.parts);
        let fits = first.set.len() + part.set.len() <= LISTENERS_MAX
            && first.remove.len() + part.remove.len() <= LISTENERS_MAX
            && first.overlay_set.len() + part.overlay_set.len() <= OVERLAY_MAX
            && first.overlay_remove.len() + part.overlay_remove.len() <= OVERLAY_MAX;
        if !same || !fits || part.part != expected {
            return Err(self.reset_out_of_order(part.part));
        }
        first.set.extend(part.set);
        first.remove.extend(part.remove);
        first.overlay_set.extend(part.overlay_set);
        first.overlay_remove.extend(part.overlay_remove);
        Ok(first)
    }

    fn reset_out_of_order(&mut self, part: u32) -> ReassemblyError {
        self.next = 0;
        ReassemblyError::Order(part)
    }
}
