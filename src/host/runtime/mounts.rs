//! Validates the user's mounts against this host and converts them to OCI bundle mounts.

use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::stat::{Mode, fchmod};
use serde_json::{Value, json};
use skep_base::collections::BTreeSet;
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
    supports_rro: bool,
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
        mounts.push(user_mount(mount, target, task, volumes, &mut copy_ups, supports_rro)?);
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
    supports_rro: bool,
) -> Result<BindMount, RuntimeError> {
    if let MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } = &mount.kind {
        prepare_source(source, mount.create_source)?;
    }
    match &mount.kind {
        MountKind::Bind { source, propagation, non_recursive } => {
            let access = access(mount.read_only, *non_recursive, supports_rro);
            Ok(bind_mount(source, target, access, *propagation, *non_recursive))
        }
        MountKind::BindReadOnly { source, propagation, recursive } => {
            let access = recursive_access(*recursive, supports_rro)?;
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
            let access = access(mount.read_only, false, supports_rro);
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

/// The access option of a bind mount. Read-only is recursive if the kernel supports it, as in
/// Docker 25 and later. Otherwise submounts stay writable, as in Docker on such a kernel.
const fn access(read_only: bool, non_recursive: bool, supports_rro: bool) -> &'static str {
    match (read_only, non_recursive) {
        (false, _) => "rw",
        (true, false) if supports_rro => "rro",
        (true, _) => "ro",
    }
}

/// The same for `bind-recursive=readonly` and `bind-recursive=writable`.
fn recursive_access(recursive: bool, supports_rro: bool) -> Result<&'static str, RuntimeError> {
    match (recursive, supports_rro) {
        (true, true) => Ok("rro"),
        (true, false) => Err(invalid(
            "bind",
            "bind-recursive=readonly needs Linux 5.12 on this node: use bind-recursive=writable or \
             bind-recursive=disabled, or a newer kernel",
        )),
        (false, _) => Ok("ro"),
    }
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
    fn read_only_is_recursive_where_the_kernel_can() {
        assert_eq!(access(true, false, true), "rro");
        assert_eq!(access(true, false, false), "ro");
        assert_eq!(access(true, true, true), "ro");
        assert_eq!(access(false, false, true), "rw");
    }

    #[test]
    fn explicit_recursive_read_only_needs_kernel_support() {
        assert_eq!(recursive_access(true, true).unwrap(), "rro");
        assert_eq!(recursive_access(false, true).unwrap(), "ro");
        assert_eq!(recursive_access(false, false).unwrap(), "ro");
        let error = recursive_access(true, false).unwrap_err().to_string();
        assert!(error.contains("needs Linux 5.12"), "{error}");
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
