//! Validates the user's mounts against this host and converts them to OCI bundle mounts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::stat::{Mode, fchmod};
use serde_json::{Value, json};
use skep_archive::mounts::resolve;
use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::{Labels, Mount, MountKind, Propagation};

use super::api_mounts::ApiMounts;
use super::error::{IoContext, RuntimeError};
use super::inputs::ContainerInputs;
use super::rootdir::RootDir;
use super::subpath::Subpath;
use crate::data::bind;
use crate::data::volume::Volumes;
use crate::fs::normalize_target;

/// One mount of the bundle besides Docker's defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BindMount {
    pub(super) target: String,
    /// `bind` or `tmpfs`.
    kind: &'static str,
    pub(super) source: PathBuf,
    options: Vec<String>,
    propagation: Propagation,
    /// Set if `source` is inside a volume. It may not exist yet.
    pub(super) subpath: Option<Subpath>,
}

/// A volume that may have to be filled from the image before the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VolumeCopyUp {
    pub(super) volume: DataName,
    pub(super) target: String,
}

impl BindMount {
    /// A bind mount of a host file or directory, with private propagation.
    pub(super) fn bind(source: &Path, target: &str, read_only: bool) -> Self {
        Self::with_access(source, target, if read_only { "ro" } else { "rw" })
    }

    /// `access` is the mount option `rw`, `ro` or `rro`.
    fn with_access(source: &Path, target: &str, access: &str) -> Self {
        Self {
            target: normalize_target(target),
            kind: "bind",
            source: source.to_owned(),
            options: vec!["rbind".to_owned(), "rprivate".to_owned(), access.to_owned()],
            propagation: Propagation::Rprivate,
            subpath: None,
        }
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.options.iter().any(|it| it == "ro" || it == "rro")
    }

    pub(super) fn to_oci(&self) -> Value {
        json!({
            "destination": self.target,
            "type": self.kind,
            "source": self.source,
            "options": self.options,
        })
    }
}

/// The rootfs propagation that the mounts' own propagation modes require.
pub(super) fn root_propagation(mounts: &[BindMount]) -> Option<&'static str> {
    let mut slave = None;
    for mount in mounts {
        match mount.propagation {
            Propagation::Shared | Propagation::Rshared => return Some("shared"),
            Propagation::Slave | Propagation::Rslave => slave = Some("rslave"),
            Propagation::Private | Propagation::Rprivate => {}
        }
    }
    slave
}

fn invalid(kind: &'static str, reason: impl Into<Problem>) -> RuntimeError {
    RuntimeError::Mount { kind, reason: reason.into() }
}

/// The user's mounts and the anonymous volumes of the image, each with its source in place.
pub(super) fn user_mounts(
    inputs: &ContainerInputs,
    task: TaskId,
    volumes: &Volumes,
    api: &ApiMounts<'_>,
) -> Result<(Vec<BindMount>, Vec<VolumeCopyUp>), RuntimeError> {
    let (mut mounts, mut copy_ups) = (Vec::new(), Vec::new());
    let mut targets = BTreeSet::new();
    for mount in &inputs.container.mounts {
        let target = normalize_target(&mount.target);
        if target == "/" || !mount.target.starts_with('/') || target.split('/').any(|p| p == "..") {
            let reason = format!("invalid specification: destination can't be '{}'", mount.target);
            return Err(invalid(kind_name(&mount.kind), reason));
        }
        if !targets.insert(target.clone()) {
            return Err(invalid(
                kind_name(&mount.kind),
                format!("duplicate mount point: {target}"),
            ));
        }
        if let MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } = &mount.kind
            && let Some(socket) = api.relay_socket(source)?
        {
            mounts.push(BindMount::bind(&socket, &target, mount.read_only));
            continue;
        }
        mounts.push(user_mount(mount, target, task, volumes, &mut copy_ups)?);
    }
    for target in &inputs.image.volumes {
        let target = normalize_target(target);
        if target == "/"
            || target.split('/').any(|part| part == "..")
            || !targets.insert(target.clone())
        {
            continue;
        }
        let name = Volumes::anonymous_name(task, &target);
        let source = volumes.ensure(&name, &Labels::new(), &Labels::new())?;
        mounts.push(BindMount::bind(&source, &target, false));
        copy_ups.push(VolumeCopyUp { volume: name, target });
    }
    Ok((mounts, copy_ups))
}

const fn kind_name(kind: &MountKind) -> &'static str {
    match kind {
        MountKind::Bind { .. } | MountKind::BindReadOnly { .. } => "bind",
        MountKind::Volume { .. } => "volume",
        MountKind::Tmpfs { .. } => "tmpfs",
    }
}

fn user_mount(
    mount: &Mount,
    target: String,
    task: TaskId,
    volumes: &Volumes,
    copy_ups: &mut Vec<VolumeCopyUp>,
) -> Result<BindMount, RuntimeError> {
    if let MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } = &mount.kind {
        prepare_source(source, mount.create_source)?;
    }
    match &mount.kind {
        MountKind::Bind { source, propagation, non_recursive } => {
            let access = access(mount.read_only, *non_recursive);
            Ok(bind_mount(source, target, access, *propagation, *non_recursive))
        }
        MountKind::BindReadOnly { source, propagation, recursive } => {
            let access = access(true, !recursive);
            Ok(bind_mount(source, target, access, *propagation, false))
        }
        MountKind::Volume { name, labels, no_copy, subpath } => {
            let anonymous = name.is_empty();
            let name = if anonymous {
                Volumes::anonymous_name(task, &target)
            } else {
                DataName::new(name)
            };
            let source = volumes.ensure(&name, labels, &mount.driver_options)?;
            // A volume with the option `rbind` has submounts.
            let access = access(mount.read_only, false);
            if subpath.is_empty() {
                if !no_copy {
                    copy_ups.push(VolumeCopyUp { volume: name, target: target.clone() });
                }
            } else {
                let subpath = Subpath::resolve(mount, name, source, subpath)?;
                let bind = BindMount::with_access(&subpath.host_path(), &target, access);
                return Ok(BindMount { subpath: Some(subpath), ..bind });
            }
            Ok(BindMount::with_access(&source, &target, access))
        }
        MountKind::Tmpfs { size_bytes, mode } => {
            let mut options: Vec<String> =
                ["noexec", "nosuid", "nodev", "rprivate"].map(str::to_owned).into();
            if *size_bytes > 0 {
                options.push(format!("size={size_bytes}"));
            }
            options.push(format!("mode={:o}", if *mode == 0 { 0o1777 } else { *mode & 0o7777 }));
            // A later option overrides an earlier one.
            options.extend(mount.tmpfs_options.iter().cloned());
            if mount.read_only {
                options.push("ro".to_owned());
            }
            let (source, propagation) = (PathBuf::from("tmpfs"), Propagation::Rprivate);
            Ok(BindMount { target, kind: "tmpfs", source, options, propagation, subpath: None })
        }
    }
}

/// Gives each existing mount point of a tmpfs the requested mode. Older versions of runc copy the
/// mount point's mode to the tmpfs and thereby override the mount option.
pub(super) fn set_tmpfs_modes(mounts: &[Mount], root: &RootDir) -> Result<(), RuntimeError> {
    for mount in mounts {
        let MountKind::Tmpfs { mode, .. } = mount.kind else { continue };
        let option = mount.tmpfs_options.iter().rev().find_map(|it| it.strip_prefix("mode="));
        let option = option.and_then(|text| u32::from_str_radix(text, 8).ok());
        let target = Path::new(&mount.target);
        if let Some(mode) = option.or((mode != 0).then_some(mode))
            && let Ok(dir) = root.open_at(target, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
        {
            fchmod(&dir, Mode::from_bits_truncate(mode)).context("set the mode of", target)?;
        }
    }
    Ok(())
}

/// The access option of a bind mount. Read-only includes the submounts, as in Docker 25 and later.
const fn access(read_only: bool, excludes_submounts: bool) -> &'static str {
    match (read_only, excludes_submounts) {
        (false, _) => "rw",
        (true, false) => "rro",
        (true, true) => "ro",
    }
}

/// Replaces the option `rro` for a kernel that lacks it. Each of the host's `mount_points` below such
/// a source gets a read-only mount of its own, unless another mount of the task covers it.
pub(super) fn replace_rro(mounts: &mut Vec<BindMount>, mount_points: &BTreeSet<PathBuf>) {
    let targets = Vec::from_iter(mounts.iter().map(|mount| PathBuf::from(&mount.target)));
    let mut submounts = Vec::new();
    for mount in mounts.iter_mut() {
        let Some(option) = mount.options.iter_mut().find(|it| *it == "rro") else { continue };
        "ro".clone_into(option);
        let (source, own_target) = (resolve(&mount.source), Path::new(&mount.target));
        for point in mount_points.iter().filter(|point| **point != source) {
            let Ok(inner) = point.strip_prefix(&source) else { continue };
            let target = own_target.join(inner);
            let covers =
                |other: &PathBuf| !own_target.starts_with(other) && target.starts_with(other);
            // A later mount above it may have hidden the mount point.
            if !targets.iter().any(covers) && point.exists() {
                submounts.push(BindMount::bind(point, &target.to_string_lossy(), true));
            }
        }
    }
    mounts.append(&mut submounts);
}

/// Whether the kernel has `mount_setattr(2)` (Linux 5.12), which recursive read-only mounts need.
pub(super) fn supports_rro() -> bool {
    let null = std::ptr::null::<u8>();
    // SAFETY: a size of zero is refused before anything is read or done.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, null, 0, null, 0usize) };
    result == 0 || Errno::last() != Errno::ENOSYS
}

/// Checks that the source of a bind mount exists and responds. With `create`, creates a missing one.
fn prepare_source(source: &str, create: bool) -> Result<(), RuntimeError> {
    let source = DataName::new(source);
    if !source.is_bind() {
        let reason = format!("invalid mount path: '{source}' mount path must be absolute");
        return Err(invalid("bind", reason));
    }
    Ok(bind::prepare_source(&source, create)?)
}

fn bind_mount(
    source: &str,
    target: String,
    access: &str,
    propagation: Propagation,
    non_recursive: bool,
) -> BindMount {
    let bind = if non_recursive { "bind" } else { "rbind" };
    let options = vec![bind.to_owned(), propagation.to_string(), access.to_owned()];
    BindMount {
        target,
        kind: "bind",
        source: PathBuf::from(source),
        options,
        propagation,
        subpath: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_cleaned() {
        assert_eq!(normalize_target("//a/./b//"), "/a/b");
        assert_eq!(normalize_target("/"), "/");
    }

    #[test]
    fn without_rro_each_submount_gets_a_read_only_mount() {
        let mut mounts = vec![
            BindMount::with_access(Path::new("/"), "/host", "rro"),
            BindMount::with_access(Path::new("/tmp"), "/host/etc", "rw"),
            BindMount::with_access(Path::new("/"), "/writable-submounts", "ro"),
        ];
        let points = ["/", "/proc", "/proc/sys", "/etc", "/no such directory"].map(PathBuf::from);
        replace_rro(&mut mounts, &BTreeSet::from(points));
        let describe =
            |it: &BindMount| format!("{} {} {}", it.source.display(), it.target, it.options[2]);
        let expected = [
            "/ /host ro",
            "/tmp /host/etc rw",
            "/ /writable-submounts ro",
            "/proc /host/proc ro",
            "/proc/sys /host/proc/sys ro",
        ];
        assert_eq!(Vec::from_iter(mounts.iter().map(describe)), expected);
    }

    #[test]
    fn a_missing_source_is_dockers_error() {
        let err = prepare_source("/nope/x", false);
        assert_eq!(
            err.unwrap_err().to_string(),
            "invalid mount config for type \"bind\": bind source path does not exist: /nope/x"
        );
    }
}
