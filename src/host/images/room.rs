//! Decides before a download whether its layers fit, and remembers those that did not.

use std::collections::BTreeMap;

use skep_layer::Totals;
use skep_model::image::digest::Digest;

use super::error::{ImageError, Result};
use super::limits::{SpaceGuard, spare_room};
use super::manifest::Descriptor;
use super::store::Inner;

/// The most failed pulls that are remembered.
const REFUSALS_MAX: usize = 64;

/// What the layers with these diff IDs need together. Not persisted.
pub(super) type Refusals = BTreeMap<Vec<Digest>, Totals>;

/// The room for the missing layers of one pull.
pub(super) struct Room<'a> {
    inner: &'a Inner,
    /// Each as its blob and its diff ID.
    layers: &'a [(&'a Descriptor, Digest)],
    /// Other nodes send layers without their blobs.
    needs_blobs: bool,
    spare_at_start: Totals,
}

impl<'a> Room<'a> {
    /// Fails if the layers cannot fit even after a collection. A pull then neither downloads nor
    /// removes anything in vain.
    pub(super) fn check(
        inner: &'a Inner,
        layers: &'a [(&'a Descriptor, Digest)],
        needs_blobs: bool,
    ) -> Result<Self> {
        let mut room = Self { inner, layers, needs_blobs, spare_at_start: Totals::default() };
        if !layers.is_empty() {
            let refused = inner.state.lock().refusals.get(&room.key()).copied();
            let largest_blob = room.blob_bytes().max().unwrap_or(0);
            let estimate = || room.files(&BTreeMap::new()).plus(bytes(largest_blob));
            inner.ensure_room(refused.unwrap_or_else(estimate))?;
            room.spare_at_start = spare_room(&inner.root, inner.limits())?;
        }
        Ok(room)
    }

    /// Records that the layers did not fit, so that the next pull waits for more room. `sizes` has
    /// those that were measured. Returns the error with the figures of the whole pull.
    pub(super) fn refuse(&self, error: ImageError, sizes: &BTreeMap<Digest, Totals>) -> ImageError {
        let blobs = self.blob_bytes().fold(0, u64::saturating_add);
        let (mut needed, spare) = (self.files(sizes).plus(bytes(blobs)), self.spare_at_start);
        // The figures are too low if a layer was not measured. Logs come and go by less than a tenth.
        let clearly_more = |spare: u64| spare.saturating_add(spare / 10 + 1);
        let error = if matches!(error, ImageError::Inodes { .. }) {
            needed.inodes = needed.inodes.max(clearly_more(spare.inodes));
            ImageError::Inodes { needed: needed.inodes, free: spare.inodes }
        } else {
            needed.disk_bytes = needed.disk_bytes.max(clearly_more(spare.disk_bytes));
            let reserve = self.inner.limits().disk_reserve_bytes;
            ImageError::Reserve { reserve, needed: needed.disk_bytes, free: spare.disk_bytes }
        };
        let refusals = &mut self.inner.state.lock().refusals;
        if refusals.len() >= REFUSALS_MAX {
            refusals.pop_first();
        }
        refusals.insert(self.key(), needed);
        error
    }

    fn key(&self) -> Vec<Digest> {
        self.layers.iter().map(|(_, diff_id)| *diff_id).collect()
    }

    /// For a layer without a size, this is a lower bound: its files are rarely smaller than its blob.
    fn files(&self, sizes: &BTreeMap<Digest, Totals>) -> Totals {
        let size = |(blob, diff_id): &(&Descriptor, Digest)| {
            sizes.get(diff_id).copied().unwrap_or_else(|| bytes(blob.size / 10 * 9))
        };
        self.layers.iter().map(size).fold(Totals::default(), Totals::plus)
    }

    /// What remains to be downloaded of each blob.
    fn blob_bytes(&self) -> impl Iterator<Item = u64> {
        let blobs = self.layers.iter().map(|(blob, _)| blob);
        blobs.filter(|blob| self.needs_blobs && !self.inner.has_blob(&blob.digest)).map(|blob| {
            let partial = self.inner.partial_path(&blob.digest).metadata();
            blob.size.saturating_sub(partial.map_or(0, |stat| stat.len()))
        })
    }
}

const fn bytes(disk_bytes: u64) -> Totals {
    Totals { tar_bytes: 0, disk_bytes, inodes: 0 }
}

impl Inner {
    /// Collects images if necessary.
    pub(super) fn ensure_room(&self, needed: Totals) -> Result<()> {
        SpaceGuard::with_room_for(&self.root, self.limits(), needed).map(drop)
    }
}
