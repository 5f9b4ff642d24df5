//! Named points at which a test can kill the process, to simulate a power failure.
//!
//! Fail points do not inject errors. An unarmed point costs one relaxed load. When armed with
//! `--failpoint NAME[:N]` or `SKEP_FAILPOINT`, the N-th hit makes the process send itself SIGKILL.
//! Every point must be in the list below, and tests iterate over [`Point::ALL`].

use std::str::FromStr;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

macro_rules! points {
    ($($name:ident = $text:literal),* $(,)?) => {
        /// A point at which the process may be killed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u16)]
        pub enum Point { $(
            #[doc = concat!("`", $text, "`")]
            $name,
        )* }

        impl Point {
            /// Every point.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }
        }
    };
}

points! {
    NetPinFile = "net.pin_file",
    NetPinned = "net.pinned",
    NetLinked = "net.linked",
    NetInside = "net.inside",
    NetOutside = "net.outside",
    NetRouted = "net.routed",
    NetGuarded = "net.guarded",
    NetLetThrough = "net.let_through",
    NetShutOut = "net.shut_out",
    NetUnlinked = "net.unlinked",
    NetUnmounted = "net.unmounted",
    NetUnpinned = "net.unpinned",
    ImageUnpacked = "image.unpacked",
    ImageSynced = "image.synced",
    ImageBeforeRename = "image.before_rename",
    ImageAfterRename = "image.after_rename",
    ImageNamesKept = "image.names_kept",
    ImageUntagged = "image.untagged",
    ImageRecordRemoved = "image.record_removed",
    ImageTrashed = "image.trashed",
    ProxyStarted = "proxy.started",
    ProxyRoutesSet = "proxy.routes_set",
    WalBeforeCreate = "wal.before_create",
    WalBeforeWrite = "wal.before_write",
    WalAfterWrite = "wal.after_write",
    WalAfterSync = "wal.after_sync",
    WalAfterCreate = "wal.after_create",
    WalBetweenRemoves = "wal.between_removes",
    SnapshotBeforeWrite = "snapshot.before_write",
    SnapshotBeforeRename = "snapshot.before_rename",
    SnapshotAfterRename = "snapshot.after_rename",
    LedgerBeforeWrite = "ledger.before_write",
    LedgerBeforeRename = "ledger.before_rename",
    LedgerAfterRename = "ledger.after_rename",
    ContainerFolders = "container.folders",
    ContainerVolumes = "container.volumes",
    ContainerMounted = "container.mounted",
    ContainerFilled = "container.filled",
    ContainerBundled = "container.bundled",
    ContainerBeforeShim = "container.before_shim",
    ContainerShimStarted = "container.shim_started",
    ContainerCreated = "container.created",
    ContainerStarted = "container.started",
    ContainerShimEnded = "container.shim_ended",
    ContainerDeleted = "container.deleted",
    ContainerCgroupRemoved = "container.cgroup_removed",
    ContainerExecRemoved = "container.exec_removed",
    ContainerVolumeAside = "container.volume_aside",
    ContainerVolumesRemoved = "container.volumes_removed",
    ContainerDataRemoved = "container.data_removed",
}

/// Zero, or the armed point plus one.
static ARMED: AtomicU16 = AtomicU16::new(0);
/// Hits remaining until the kill.
static HITS_LEFT: AtomicU32 = AtomicU32::new(0);

/// A parsed `--failpoint` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Armed {
    pub point: Point,
    /// The hit that kills the process; at least 1.
    pub hit_count: u32,
}

/// An invalid `--failpoint` value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no fail point \"{text}\": NAME or NAME:PASS is needed, NAME one of {}", names())]
pub struct NoSuchPoint {
    text: String,
}

fn names() -> String {
    Point::ALL.iter().map(|point| point.name()).collect::<Vec<_>>().join(", ")
}

impl FromStr for Armed {
    type Err = NoSuchPoint;

    fn from_str(text: &str) -> Result<Self, NoSuchPoint> {
        let error = || NoSuchPoint { text: text.to_owned() };
        let (name, hit_count) = match text.split_once(':') {
            None => (text, 1),
            Some((name, hit_count)) => (name, hit_count.parse().map_err(|_number| error())?),
        };
        let point = Point::ALL.iter().find(|point| point.name() == name);
        match point {
            Some(point) if hit_count > 0 => Ok(Self { point: *point, hit_count }),
            _ => Err(error()),
        }
    }
}

/// Arms one point for the rest of the process's life. Called once, before any thread starts.
pub fn arm(armed: Armed) {
    HITS_LEFT.store(armed.hit_count, Ordering::Relaxed);
    ARMED.store(armed.point as u16 + 1, Ordering::Release);
}

/// Counts a hit, and kills the process if it is the armed one.
#[inline]
pub fn hit(point: Point) {
    if ARMED.load(Ordering::Relaxed) == point as u16 + 1 {
        count_hit();
    }
}

#[cold]
fn count_hit() {
    if HITS_LEFT.fetch_sub(1, Ordering::AcqRel) != 1 {
        return;
    }
    if let Err(errno) = kill(Pid::this(), Signal::SIGKILL) {
        panic!("a fail point cannot kill its process: {errno}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_round_trip() {
        for (index, point) in Point::ALL.iter().enumerate() {
            assert!(Point::ALL[..index].iter().all(|other| other.name() != point.name()));
            assert_eq!(point.name().parse(), Ok(Armed { point: *point, hit_count: 1 }));
            let third = format!("{}:3", point.name());
            assert_eq!(third.parse(), Ok(Armed { point: *point, hit_count: 3 }));
        }
        for bad in ["", "wal", "wal.after_sync:0", "wal.after_sync:x", "wal.after_sync:-1"] {
            let error = bad.parse::<Armed>().unwrap_err().to_string();
            assert!(error.contains("wal.after_sync"), "{error}");
        }
    }
}
