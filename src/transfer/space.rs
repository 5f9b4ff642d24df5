//! Measures a tree, and keeps its copy out of the receiver's reserved disk space.

use std::fs::File;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};
use skep_base::units::human_size;

use super::PassError;
use super::walk::{Step, Walk};

/// The most bytes written between two checks, since other processes use the disk too.
const UNCHECKED_BYTES_MAX: u64 = 4 << 20;

/// The size of a tree, without its holes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The content of its regular files.
    pub content_bytes: u64,
    /// The disk space that it takes.
    pub disk_bytes: u64,
}

impl Usage {
    pub fn measure(root: &File) -> Result<Self, PassError> {
        if let Some(stat) = root.metadata().ok().filter(|it| it.is_file()) {
            let disk_bytes = stat.blocks().saturating_mul(512);
            return Ok(Self { content_bytes: stat.len().min(disk_bytes), disk_bytes });
        }
        let (mut walk, mut usage) = (Walk::default(), Self::default());
        let root = root.try_clone().map_err(|error| PassError::file("open", "/", &error))?;
        walk.enter(Vec::new(), root)?;
        while let Some(step) = walk.step()? {
            let Step::Entry { name, file, stat } = step else { continue };
            let allocated = stat.blocks().saturating_mul(512);
            // Each name of a hard-linked file counts for its share.
            let names = if stat.is_dir() { 1 } else { stat.nlink().max(1) };
            usage.disk_bytes += allocated / names;
            if stat.is_file() {
                usage.content_bytes += stat.len().min(allocated) / names;
            } else if stat.is_dir() {
                walk.enter(name, file)?;
            }
        }
        Ok(usage)
    }
}

/// Refuses writes that would use the reserved disk space.
#[derive(Debug)]
pub struct Space<'a> {
    /// Any file on the disk.
    disk: &'a File,
    reserve: u64,
    /// The disk space of the complete copy, for messages; 0 if it is unknown.
    total: u64,
    /// The bytes that may be written before the next check.
    allowance: u64,
}

impl<'a> Space<'a> {
    /// Fails if the copy, of which `staged` exists already, cannot grow to `total` bytes.
    pub fn check(
        disk: &'a File,
        staged: Option<&File>,
        total: u64,
        reserve: u64,
    ) -> Result<Self, PassError> {
        let space = Self { disk, reserve, total, allowance: 0 };
        // Measuring takes a walk, which the task's downtime includes.
        if space.available()? < total {
            let staged = staged.map(Usage::measure).transpose()?.unwrap_or_default();
            space.spare_after(total.saturating_sub(staged.disk_bytes))?;
        }
        Ok(space)
    }

    pub const fn unsized_copy(disk: &'a File, reserve: u64) -> Self {
        Self { disk, reserve, total: 0, allowance: 0 }
    }

    /// Call this before writing `bytes`.
    pub fn take(&mut self, bytes: u64) -> Result<(), PassError> {
        self.allowance = match self.allowance.checked_sub(bytes) {
            Some(rest) => rest,
            None => self.spare_after(bytes)?.min(UNCHECKED_BYTES_MAX),
        };
        Ok(())
    }

    fn spare_after(&self, bytes: u64) -> Result<u64, PassError> {
        let available = self.available()?;
        available.checked_sub(bytes).ok_or_else(|| {
            let [total, available, reserve] = [self.total, available, self.reserve].map(human_size);
let need = if self.total > 0 { &format!("the volume needs {total} in total, and") } else { "only" };
            PassError::of_disk(true, format!(
                "not enough disk space: {need} {available} is free beyond the reserve of {reserve}; \
                 free some space, or choose another node"
            ))
        })
    }

    /// The free bytes beyond the reserve.
    pub(crate) fn available(&self) -> Result<u64, PassError> {
        let stat = rustix::fs::fstatvfs(self.disk).map_err(|error| {
            PassError::Failed(format!("cannot read the free space: {error}").into())
        })?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize).saturating_sub(self.reserve))
    }
}
