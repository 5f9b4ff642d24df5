//! Checks that a promotion could put the bind sources of a copy at their paths.
//!
//! A path on the mount of the copy only needs a rename. Any other needs room for the files, and a
//! file system that stores their owners, modes and times. Native Linux file systems do. Any other
//! is probed once with each kind of metadata that the copy has, so an idle standby writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_archive::metadata::{self, Fidelity};
use skep_base::sync::Mutex;
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::NodeRequest;
use skep_os::mount_table;
use skep_transfer::PassError;
use skep_transfer::replica::Replica;
use skep_transfer::rounds::Tree;

use super::Standbys;
use crate::data::bind::publish::{create_staging, staging_name};
use crate::data::bind::{Obstacle, locate};
use crate::data::error::{DataError, IoContext};
use crate::data::files::remove_tree;
use crate::data::fs_timeout;

/// The file system types that store all metadata, and so need no probe.
const NATIVE_TYPES: [&str; 9] =
    ["bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "tmpfs", "xfs", "zfs"];

/// The most kinds of metadata that are probed for one bind source. Further ones are not.
const SAMPLES_MAX: usize = 64;

/// The most bind sources whose probes are remembered. At the limit, all are forgotten.
const PROBES_MAX: usize = 512;

/// How long a failed probe counts. A file server can be repaired while it stays mounted.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(600);

/// The last probe for each bind source.
static PROBES: Mutex<BTreeMap<DataName, Probe>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
struct Probe {
    /// Each phase of the standby probes again, so a promotion never relies on an old result.
    step: u64,
    mount: Mount,
    /// The kinds of metadata that the file system has stored.
    stored: BTreeSet<Sample>,
    failure: Option<(Instant, String)>,
}

/// A rename works only within one mount, and within one Btrfs subvolume.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Mount {
    id: String,
    device: u64,
    file_system: PathBuf,
}

/// The directory that would get a bind source, or its closest ancestor that exists.
#[derive(Debug)]
struct Disk {
    directory: PathBuf,
    mount: Mount,
    block_bytes: u64,
    free: Room,
}

#[derive(Clone, Copy, Debug, Default)]
struct Room {
    bytes: u64,
    inodes: u64,
}

/// One kind of metadata. Its time keeps only the precision of the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    is_dir: bool,
    owner: (u32, u32),
    mode: u32,
    seconds: i64,
    nanos: u32,
}

impl Standbys {
    /// Fails if a promotion could not put the present copy in its place.
    pub(super) fn check_destinations(&self, request: &NodeRequest) -> Result<(), PassError> {
        let replica = Replica::open(self.replica_dir(&request.name))?;
        super::check_writable(&replica.directory)?;
        let own_mount = Disk::find(&replica.directory)?.mount;
        let mut disks = Vec::new();
        for name in request.data.iter().filter(|it| it.is_bind()) {
            let path = locate(name)?.0;
            self.volumes.check_replaceable(&path, Obstacle::MountPoint)?;
            let leftover = super::publish::staging_dir(request, name, &path);
            // An interrupted promotion may have left a copy that takes the room of the next.
            if leftover.exists() {
                remove_tree(&leftover)?;
            }
            let disk =
                fs_timeout::access(name, move |_| Disk::find(path.parent().unwrap_or(&path)))?;
            disk.check_writable(name)?;
            if disk.mount != own_mount {
                disks.push((name, disk));
            }
        }
        request.data.iter().try_for_each(|name| self.volumes.check_can_receive(name))?;
        let mut totals = BTreeMap::<u64, Room>::new();
        for (name, disk) in &disks {
            let is_native = NATIVE_TYPES.iter().any(|it| disk.mount.file_system == Path::new(it));
            // The size of the whole copy often makes a walk unnecessary.
            let size = replica.state.summary.size;
            let bytes = size.bytes.saturating_add(size.files.saturating_mul(disk.block_bytes));
            if is_native && bytes <= disk.free.bytes && size.files <= disk.free.inodes {
                continue;
            }
            let total = totals.entry(disk.mount.device).or_default();
            let samples = survey(&replica, name, disk.block_bytes, total)?;
            if !is_native {
                disk.check_metadata(name, request.step, samples)?;
            }
            disk.check_room(name, *total)?;
        }
        Ok(())
    }

    /// The room that a promotion needs on the copy's own disk. It copies each bind source that
    /// belongs on another mount of that disk.
    pub(super) fn staging_bytes(
        request: &NodeRequest,
        replica: &Replica,
    ) -> Result<u64, PassError> {
        let own_mount = Disk::find(&replica.directory)?.mount;
        let mut total = Room::default();
        for name in request.data.iter().filter(|it| it.is_bind()) {
            let path = locate(name)?.0;
            let disk =
                fs_timeout::access(name, move |_| Disk::find(path.parent().unwrap_or(&path)))?;
            if disk.mount != own_mount && disk.mount.device == own_mount.device {
                survey(replica, name, disk.block_bytes, &mut total)?;
            }
        }
        Ok(total.bytes)
    }
}

/// Adds the room that a member needs to `total`, and returns its kinds of metadata.
fn survey(
    replica: &Replica,
    name: &DataName,
    block_bytes: u64,
    total: &mut Room,
) -> Result<BTreeSet<Sample>, PassError> {
    let mut samples = BTreeSet::new();
    if !replica.state.members.contains_key(name) || !replica.member_dir(name).exists() {
        return Ok(samples);
    }
    let tree = replica.tree(std::slice::from_ref(name));
    tree.visit(Tree::key(name).as_bytes(), &mut |_, _, stat| {
        total.inodes += 1;
        if stat.is_dir() || stat.is_file() {
            // A copy leaves out the holes of a file.
            let bytes = stat.len().min(stat.blocks().saturating_mul(512));
            total.bytes = total.bytes.saturating_add(bytes.next_multiple_of(block_bytes));
            samples.extend((samples.len() < SAMPLES_MAX).then(|| Sample::of(stat)));
        }
        Ok(())
    })?;
    Ok(samples)
}

impl Disk {
    fn find(path: &Path) -> Result<Self, DataError> {
        let directory = path.ancestors().find(|it| it.exists()).unwrap_or(path);
        let inspect = || -> io::Result<Self> {
            let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::CLOEXEC;
            let file = File::from(rustix::fs::open(directory, flags, rustix::fs::Mode::empty())?);
            let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
            let id = info.lines().find(|it| it.starts_with("mnt_id:")).unwrap_or_default();
            let space = rustix::fs::fstatvfs(&file)?;
            Ok(Self {
                directory: directory.to_owned(),
                mount: Mount {
                    id: id.to_owned(),
                    device: file.metadata()?.dev(),
                    file_system: mount_table::file_system_type(directory)?,
                },
                block_bytes: space.f_frsize.max(1),
                free: Room {
                    bytes: space.f_bavail.saturating_mul(space.f_frsize),
                    // A file system without a fixed number of inodes reports none.
                    inodes: if space.f_files == 0 { u64::MAX } else { space.f_favail },
                },
            })
        };
        inspect().context("inspect", directory)
    }

    fn check_writable(&self, name: &DataName) -> Result<(), PassError> {
        let directory = &self.directory;
        let access = rustix::fs::access(directory, rustix::fs::Access::WRITE_OK);
        if access.is_ok() && super::check_writable(directory).is_ok() {
            return Ok(());
        }
        let text = format!(
            "{} cannot be created, because {directory:?} is read-only: make it writable, or mount \
             another disk there",
            name.describe()
        );
        Err(PassError::Failed(Problem::new(text).about(name)))
    }

    fn check_room(&self, name: &DataName, needed: Room) -> Result<(), PassError> {
        let shortage = if needed.bytes > self.free.bytes {
            let [needed, free] = [needed.bytes, self.free.bytes].map(human_size_3);
            format!("needs {needed}, but has only {free} of space")
        } else if needed.inodes > self.free.inodes {
            format!("needs {} inodes, but has only {} free", needed.inodes, self.free.inodes)
        } else {
            return Ok(());
        };
        Err(PassError::Failed(
            Problem::new(format!(
                "the disk for {} {shortage}: free some, or mount a larger disk there",
                name.describe()
            ))
            .about(name),
        ))
    }

    /// Probes the file system with the samples that it has not stored yet.
    fn check_metadata(
        &self,
        name: &DataName,
        step: u64,
        mut samples: BTreeSet<Sample>,
    ) -> Result<(), PassError> {
        let known =
            PROBES.lock().remove(name).filter(|it| it.step == step && it.mount == self.mount);
        let mut probe = known.unwrap_or_else(|| Probe {
            step,
            mount: self.mount.clone(),
            stored: BTreeSet::new(),
            failure: None,
        });
        let all = samples.clone();
        samples.retain(|it| !probe.stored.contains(it));
        probe.failure.take_if(|(time, _)| samples.is_empty() || time.elapsed() > FAILURE_AGE_MAX);
        if probe.failure.is_none() && !samples.is_empty() {
            let scratch = self.directory.join(staging_name("probe", name));
            match fs_timeout::access(name, move |_| store_samples(&scratch, &samples))? {
                Ok(()) => probe.stored = all,
                Err(error) => probe.failure = Some((Instant::now(), error.to_string())),
            }
        }
        let failure = probe.failure.clone();
        let mut probes = PROBES.lock();
        if probes.len() >= PROBES_MAX {
            probes.clear();
        }
        probes.insert(name.clone(), probe);
        failure.map_or(Ok(()), |(_, cause)| {
            let text = format!(
                "the file system for {} ({}) does not keep the owners, modes and times of its files \
                 ({cause}): mount a disk with a Linux file system such as ext4 there",
                name.describe(),
                self.mount.file_system.display()
            );
            Err(PassError::Failed(Problem::new(text).about(name)))
        })
    }
}

/// Creates a file for each sample in a temporary directory. The inner error is that of a sample.
fn store_samples(scratch: &Path, samples: &BTreeSet<Sample>) -> Result<io::Result<()>, DataError> {
    remove_tree(scratch)?;
    create_staging(scratch)?;
    let mut numbered = samples.iter().enumerate();
    let stored = numbered.try_for_each(|(number, it)| it.store(&scratch.join(number.to_string())));
    remove_tree(scratch).map(|()| stored)
}

impl Sample {
    fn of(stat: &Metadata) -> Self {
        // NTFS stores multiples of 100 ns, exFAT of 10 ms, and FAT of 2 s.
        let precisions = [1_000_000_000, 10_000_000, 100, 1];
        let unit = precisions.into_iter().find(|it| stat.mtime_nsec() % i64::from(*it) == 0);
        let unit: u32 = unit.unwrap_or(1);
        Self {
            is_dir: stat.is_dir(),
            owner: (stat.uid(), stat.gid()),
            mode: stat.mode() & 0o7777,
            seconds: 1_700_000_000 + (stat.mtime() & 1),
            nanos: 123_456_789 / unit * unit,
        }
    }

    /// Accepts lost nanoseconds, as a copy does.
    fn store(&self, path: &Path) -> io::Result<()> {
        if self.is_dir { fs::create_dir(path) } else { fs::write(path, "") }?;
        let wanted = metadata::Metadata {
            owner: Some(self.owner)
                .filter(|owner| path.metadata().is_ok_and(|it| (it.uid(), it.gid()) != *owner)),
            mode: Some(self.mode),
            mtime: Some((self.seconds, self.nanos)),
            xattrs: Vec::new(),
        };
        wanted.apply(File::open(path)?.as_fd(), Fidelity::Exact)?;
        let stat = path.metadata()?;
        let changed = if (stat.uid(), stat.gid()) != self.owner {
            "owner"
        } else if stat.mode() & 0o7777 != self.mode {
            "mode"
        } else if stat.mtime() != self.seconds
            || ![i64::from(self.nanos), 0].contains(&stat.mtime_nsec())
        {
            "modification time"
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("a test file got another {changed}")))
    }
}
