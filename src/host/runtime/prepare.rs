//! Prepares a container (directories, volumes, root file system, bundle) and spawns the shim that
//! creates it.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use skep_base::exec_protocol::INIT_PATH;
use skep_base::id::TaskId;
use skep_base::shim_wire::{Phase, Request};
use skep_base::units::parse_decimal_size;
use skep_model::data_name::DataName;
use skep_model::service::{LogDriver, MountKind};
use skep_os::failpoint::{Point, hit};
use skep_os::mount_table;

use super::api_mounts::ApiMounts;
use super::bundle::{self, BundleInputs, HostFeatures};
use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::inputs::ContainerInputs;
use super::mounts::{self, BindMount};
use super::overlay::mount_root;
use super::rootdir::RootDir;
use super::shim_client::ShimClient;
use super::{
    CREATE_TIMEOUT, Runtime, SHIM_TIMEOUT, START_TIMEOUT, TaskPaths, caps, has_shim, signals,
    try_lock, user,
};
use crate::data::volume::{self, Volumes};
use crate::fs::create_dir;

/// The longest `passwd` or `group` of an image that is read.
const PASSWD_BYTES_MAX: u64 = 4 << 20;

/// Docker has no default limit. These defaults keep an SD card from filling up.
const LOG_BYTES_DEFAULT: u64 = 10_000_000;
const LOG_FILES_DEFAULT: u32 = 3;
const LOG_FILES_MAX: u32 = 1_000;

/// The search path of the shim and of runc.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Runtime {
    /// Sets up everything needed to create the container, reusing whatever already exists.
    ///
    /// # Errors
    /// If the spec is invalid or a host operation fails.
    pub fn prepare(&self, task: TaskId, inputs: &ContainerInputs) -> Result<(), RuntimeError> {
        let paths = self.paths(task);
        if has_shim(&paths)? {
            // An earlier attempt already got past this step.
            return Ok(());
        }
        signals::parse(inputs.stop_signal())?;
        let container = inputs.lasting_id.unwrap_or(task);
        let volumes = volume_names(inputs, container);
        self.volumes.check_claims(&volumes)?;
        self.volumes.check_binds(task, &inputs.container.mounts, &inputs.claimed_binds)?;
        create_dir(&paths.exec, 0o700)?;
        inputs.lasting_id.map_or(Ok(()), |id| self.join_container(task, id))?;
        create_dir(&paths.data.join("log"), 0o700)?;
        for stale in
            [paths.exit_record(), paths.lost_marker(), paths.shutdown_marker(), paths.stop_marker()]
        {
            ignore_not_found(std::fs::remove_file(&stale)).context("remove", &stale)?;
        }
        hit(Point::ContainerFolders);
        super::stale_devices::record(&paths, &inputs.container.devices)?;
        volume::write_list(&paths.volumes(), &volumes)?;
        self.volumes.transfers().admit_task(task, &volumes)?;
        let api = self.api_mounts(&paths);
        let (mut mounts, copy_ups) = mounts::user_mounts(inputs, container, &self.volumes, &api)?;
        self.volumes.stamp_binds(&inputs.claimed_binds);
        self.volumes.record_standby_baselines(&inputs.claimed_binds);
        self.volumes.renew_origins(&volumes, &inputs.container.mounts, &inputs.claimed_binds);
        super::stale_binds::record(&paths, &inputs.container.mounts)?;
        mounts.extend(super::files::write(&paths.files(), &inputs.files)?);
        hit(Point::ContainerVolumes);
        let root = paths.root();
        let lock = inputs.lasting_id.map(|_| self.lock_layer(task)).transpose()?;
        mount_root(
            &inputs.image.lowerdirs,
            &paths.upper(),
            &paths.data.join("work"),
            &paths.exec.join("links"),
            &root,
        )?;
        drop(lock);
        hit(Point::ContainerMounted);
        let dir = RootDir::open(&root)?;
        for copy_up in &copy_ups {
            self.volumes.fill(&copy_up.volume, &dir, &copy_up.target)?;
        }
        super::subpath::prepare(&mounts, &dir)?;
        mounts::set_tmpfs_modes(&inputs.container.mounts, &dir)?;
        super::standard_files::create(&dir, &mounts)?;
        hit(Point::ContainerFilled);
        self.write_bundle(task, inputs, &paths, &dir, &mut mounts)?;
        hit(Point::ContainerBundled);
        Ok(())
    }

    pub(super) fn api_mounts<'a>(&'a self, paths: &'a TaskPaths) -> ApiMounts<'a> {
        let (api_socket, exec_root) = (&self.config.api_socket, &self.config.exec_root);
        ApiMounts { api_socket, exec_root, task_dir: &paths.exec }
    }

    fn write_bundle(
        &self,
        task: TaskId,
        inputs: &ContainerInputs,
        paths: &TaskPaths,
        dir: &RootDir,
        mounts: &mut Vec<BindMount>,
    ) -> Result<(), RuntimeError> {
        let spec = &inputs.container;
        let id = task.to_string();
        let hostname = &inputs.hostname(task);
        write_etc_files(inputs, paths, hostname, mounts)?;
        let init = spec.init == Some(true);
        if init {
            mounts.push(BindMount::bind(&self.config.exe, INIT_PATH, true));
        }
        let workdir = workdir(inputs.workdir(), dir)?;
        let host = HostFeatures {
            can_limit_memory: self.cgroups.has("memory"),
            can_limit_swap: self.cgroups.has_swap(),
            arch: std::env::consts::ARCH,
            masked: &self.masked,
            files_hard: self.files_hard,
        };
        if inputs.resources.limit_memory_bytes > 0 && !host.can_limit_memory {
            log::warn!(
                "task {id}: the kernel has no memory cgroup, so the memory limit has no effect \
                 (on a Raspberry Pi: add cgroup_enable=memory to cmdline.txt)"
            );
        }
        let user = resolve_user(inputs.user(), &spec.groups, dir)?;
        super::files::give_to_user(&paths.files(), &inputs.files, user.uid)?;
        let api_args = self.api_mounts(paths).shim_args(
            mounts,
            &spec.labels,
            user.uid,
            user.first_added_group,
        );
        if !self.has_recursive_read_only {
            let mounted =
                mount_table::mounted().context("read the mount table for", &paths.exec)?;
            mounts::replace_rro(mounts, &mounted.into_iter().collect());
        }
        let config = bundle::config(&BundleInputs {
            inputs,
            host,
            hostname,
            rootfs: &paths.root(),
            cgroup: &self.cgroups.path(&id),
            user,
            workdir: &workdir,
            bounding: caps::container_bounding_set(spec, self.capabilities)?,
            apparmor_profile: self.select_apparmor_profile(&spec.options)?,
            devices: super::devices::find(spec)?,
            mounts: std::mem::take(mounts),
            init,
        })?;
        let bundle = paths.exec.join("bundle");
        create_dir(&bundle, 0o700)?;
        let path = bundle.join("config.json");
        std::fs::write(&path, config.to_string()).context("write", &path)?;
        let path = paths.stop_signal();
        std::fs::write(&path, inputs.stop_signal()).context("write", &path)?;
        self.record_grace(task, spec.stop_grace)?;
        let path = paths.shim_args();
        let args = [self.shim_args(&id, inputs, paths)?, api_args].concat();
        let encoded = args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>().join(&0);
        std::fs::write(&path, encoded).context("write", &path)
    }

    /// The arguments of `skep shim`.
    fn shim_args(
        &self,
        id: &str,
        inputs: &ContainerInputs,
        paths: &TaskPaths,
    ) -> Result<Vec<OsString>, RuntimeError> {
        let mut args: Vec<OsString> = Vec::new();
        let mut pair = |key: &str, value: OsString| args.extend([OsString::from(key), value]);
        pair("task", id.into());
        pair("dir", paths.exec.clone().into());
        pair("runc", self.runc.path.clone().into());
        pair("runc-root", self.runc.root.clone().into());
        pair("record", paths.exit_record().into());
        let log = log_options(inputs.log.as_ref())?;
        if log.enabled {
            pair("log", paths.log().into());
        }
        pair("log-max-bytes", log.bytes_max.to_string().into());
        pair("log-max-files", log.files_max.to_string().into());
        if let Some(path) = self.cgroups.oom_file(id) {
            pair("oom", path.into());
        }
        pair("create-seconds", CREATE_TIMEOUT.as_secs().to_string().into());
        pair("start-seconds", START_TIMEOUT.as_secs().to_string().into());
        if let Some(lease) = inputs.lease {
            pair("lease", self.lease.path().into());
            pair("stop-signal", signals::parse(inputs.stop_signal())?.to_string().into());
            pair("lease-grace-us", lease.grace.0.to_string().into());
            pair("lease-extension-us", lease.extension.0.to_string().into());
        }
        if let Some(cgroup) = self.cgroups.process_cgroup_dir(id)
            && (inputs.container.options.host_pid || inputs.pid_namespace.is_some())
        {
            pair("kill-cgroup", cgroup.into());
        }
        if inputs.awaits_client {
            pair("await-client", "1".into());
        }
        pair("stdin", if inputs.container.open_stdin { "1" } else { "0" }.into());
        pair("tty", if inputs.container.tty { "1" } else { "0" }.into());
        Ok(args)
    }

    /// Creates the container of a prepared task without starting it.
    ///
    /// # Errors
    /// If runc fails or the shim cannot start.
    pub fn create(&self, task: TaskId) -> Result<(), RuntimeError> {
        let paths = self.paths(task);
        if let Some(lock) = try_lock(&paths.lock())? {
            // Delete leftovers of a dead shim or an earlier attempt.
            self.runc.delete(&task.to_string())?;
            hit(Point::ContainerBeforeShim);
            self.spawn_shim(&paths, lock)?;
            hit(Point::ContainerShimStarted);
        }
        let client = self.connect(&paths)?.ok_or_else(|| {
            RuntimeError::Shim("exited before it created the container".to_owned())
        })?;
        client.hello()?;
        let created = client
            .wait_state(CREATE_TIMEOUT + SHIM_TIMEOUT, |state| state.phase != Phase::Creating);
        let state = self.kill_on_error(task, &paths, created)?;
        hit(Point::ContainerCreated);
        match state {
            Some(state) if state.phase == Phase::Failed => {
                client.send(Request::Bye)?;
                Err(RuntimeError::Runc(state.text.as_str().to_owned()))
            }
            Some(_) => {
                self.watcher.watch(task, client);
                Ok(())
            }
            None => Err(RuntimeError::Shim("exited before it created the container".to_owned())),
        }
    }

    fn spawn_shim(
        &self,
        paths: &TaskPaths,
        lock: std::os::fd::OwnedFd,
    ) -> Result<(), RuntimeError> {
        let path = paths.shim_args();
        let args = std::fs::read(&path).context("read", &path)?;
        let args = args.split(|byte| *byte == 0).map(|arg| OsString::from_vec(arg.to_vec()));
        let mut child = Command::new(&self.config.exe)
            .arg("shim")
            .args(args)
            // The container must not inherit NOTIFY_SOCKET or other daemon variables.
            .env_clear()
            .env("PATH", PATH)
            .current_dir("/")
            .stdin(lock)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("run the shim", &self.config.exe)?;
        let mut output = String::new();
        if let Some(mut out) = child.stdout.take() {
            out.read_to_string(&mut output).context("read from the shim", &self.config.exe)?;
        }
        child.wait().context("wait for the shim", &self.config.exe)?;
        match output.as_str() {
            "ready" => Ok(()),
            "" => Err(RuntimeError::Shim("exited during startup".to_owned())),
            text => Err(RuntimeError::Shim(format!("did not start: {text}"))),
        }
    }

    /// The connection to a task's shim, which may be just starting. None when there is no shim.
    pub(super) fn connect(&self, paths: &TaskPaths) -> Result<Option<ShimClient>, RuntimeError> {
        let deadline = Instant::now() + SHIM_TIMEOUT;
        loop {
            if let Some(client) = ShimClient::connect(&paths.exec)? {
                return Ok(Some(client));
            }
            if !has_shim(paths)? {
                // A shim may have run in between, but it has exited.
                return Ok(None);
            }
            if Instant::now() >= deadline {
                return Err(RuntimeError::Shim("does not accept connections".to_owned()));
            }
            nix::poll::poll(&mut [], 5u16).context("wait for the shim in", &paths.exec)?;
        }
    }
}

/// The names of the volumes that [`mounts::user_mounts`] creates. May also include an image volume
/// that a user mount overrides.
pub(super) fn volume_names(inputs: &ContainerInputs, task: TaskId) -> Vec<DataName> {
    let named = inputs.container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, .. } if !name.is_empty() => Some(DataName::new(name)),
        MountKind::Volume { .. } => Some(Volumes::anonymous_name(task, &mount.target)),
        MountKind::Bind { .. } | MountKind::BindReadOnly { .. } | MountKind::Tmpfs { .. } => None,
    });
    let image_volumes = inputs.image.volumes.iter();
    named.chain(image_volumes.map(|target| Volumes::anonymous_name(task, target))).collect()
}

/// Writes the generated `/etc` files and mounts each unless the user mounts over it.
fn write_etc_files(
    inputs: &ContainerInputs,
    paths: &TaskPaths,
    hostname: &str,
    mounts: &mut Vec<BindMount>,
) -> Result<(), RuntimeError> {
    let spec = &inputs.container;
    let files = [
        ("hosts", inputs.etc_hosts.clone()),
        ("hostname", format!("{hostname}\n")),
        ("resolv.conf", inputs.etc_resolv_conf.clone()),
    ];
    for (name, text) in files {
        if text.is_empty() {
            continue;
        }
        let (path, target) = (paths.exec.join(name), format!("/etc/{name}"));
        std::fs::write(&path, &text).context("write", &path)?;
        let path = inputs.shared_etc.as_ref().map_or(path, |dir| dir.join(name));
        if !path.exists() {
            std::fs::write(&path, text).context("write", &path)?;
        }
        if !mounts.iter().any(|mount| mount.target == target) {
            mounts.push(BindMount::bind(&path, &target, spec.read_only));
        }
    }
    Ok(())
}

/// Resolves a user with the container's `passwd` and `group` files.
pub(super) fn resolve_user(
    requested: &str,
    groups: &[String],
    dir: &RootDir,
) -> Result<user::User, RuntimeError> {
    let passwd = dir.read("/etc/passwd", PASSWD_BYTES_MAX)?.unwrap_or_default();
    let group = dir.read("/etc/group", PASSWD_BYTES_MAX)?.unwrap_or_default();
    user::resolve(requested, groups, &passwd, &group)
}

/// Resolves the working directory. Rejects paths under `/proc`, which can refer to a directory
/// outside the container (CVE-2024-21626).
pub(super) fn workdir(requested: &str, dir: &RootDir) -> Result<PathBuf, RuntimeError> {
    if !requested.starts_with('/') {
        return Err(RuntimeError::Spec(format!(
            "the working directory '{requested}' is invalid, it needs to be an absolute path"
        )));
    }
    let resolved = dir.resolve(Path::new(requested))?;
    if resolved.starts_with("/proc") {
        return Err(RuntimeError::Spec(format!(
            "the working directory '{requested}' is refused: it leads to {}",
            resolved.display()
        )));
    }
    Ok(resolved)
}

/// Log retention settings.
struct LogOptions {
    enabled: bool,
    bytes_max: u64,
    files_max: u32,
}

/// Checks the settings that otherwise fail only when a node prepares a task.
pub fn check_task_spec(task: &skep_model::service::TaskSpec) -> Result<(), RuntimeError> {
    let container = &task.container;
    caps::bounding(&container.cap_add, &container.cap_drop, u64::MAX)?;
    for limit in &container.ulimits {
        bundle::rlimit(limit)?;
    }
    if !container.stop_signal.is_empty() {
        signals::parse(&container.stop_signal)?;
    }
    log_options(task.log.as_ref()).map(drop)
}

fn log_options(driver: Option<&LogDriver>) -> Result<LogOptions, RuntimeError> {
    let mut options =
        LogOptions { enabled: true, bytes_max: LOG_BYTES_DEFAULT, files_max: LOG_FILES_DEFAULT };
    let Some(driver) = driver else { return Ok(options) };
    match driver.name.as_str() {
        "" | "json-file" | "local" => {}
        "none" => options.enabled = false,
        other => {
            return Err(RuntimeError::Spec(format!(
                "logger: no log driver named '{other}' is registered (use json-file, local or none)"
            )));
        }
    }
    for (key, value) in &driver.options {
        let invalid =
            |hint: &str| RuntimeError::Spec(format!("invalid value for {key}: {value} ({hint})"));
        match key.as_str() {
            "max-size" => {
                options.bytes_max =
                    log_size(value).ok_or_else(|| invalid("use a size such as 10m"))?;
            }
            "max-file" => {
                let files = value.parse().ok().filter(|n| (1..=LOG_FILES_MAX).contains(n));
                options.files_max =
                    files.ok_or_else(|| invalid(&format!("use 1 to {LOG_FILES_MAX}")))?;
            }
            // Docker options that are accepted and ignored.
            "compress" | "labels" | "labels-regex" | "env" | "env-regex" | "tag" | "mode"
            | "max-buffer-size" => {}
            _ => {
                let text = format!("unknown log opt '{key}' for {} log driver", driver.name);
                return Err(RuntimeError::Spec(text));
            }
        }
    }
    Ok(options)
}

/// A size as Docker's log options write it: decimal units, `10m` is 10,000,000; −1 is no limit.
fn log_size(text: &str) -> Option<u64> {
    if text == "-1" {
        return Some(u64::MAX);
    }
    u64::try_from(parse_decimal_size(text.trim()).ok()?).ok().filter(|bytes| *bytes > 0)
}

/// The CPU thermal throttling paths. Docker masks them because they reveal other workloads'
/// activity.
pub(super) fn masked_cpu_paths() -> Vec<String> {
    let paths = (0..).map(|n| format!("/sys/devices/system/cpu/cpu{n}/thermal_throttle"));
    paths.take_while(|path| Path::new(path).exists()).collect()
}

#[cfg(test)]
mod tests {
    use skep_model::service::{Labels, Mount};

    use super::*;

    #[test]
    fn logs_are_limited_by_default() {
        let options = log_options(None).unwrap();
        assert_eq!((options.enabled, options.bytes_max, options.files_max), (true, 10_000_000, 3));
    }

    #[test]
    fn volumes_in_use_are_those_that_are_mounted() {
        let root = std::env::temp_dir().join(format!("skep-volume-names-{}", std::process::id()));
        let volumes = Volumes::for_test(root.clone());
        let mount = |name: &str, target: &str| Mount {
            create_source: false,
            tmpfs_options: Vec::new(),
            driver_options: Default::default(),
            target: target.to_owned(),
            read_only: false,
            kind: MountKind::Volume {
                name: name.to_owned(),
                labels: Labels::new(),
                no_copy: false,
                subpath: String::new(),
            },
        };
        let mut inputs = ContainerInputs::default();
        inputs.container.mounts = vec![mount("named", "/named"), mount("", "/data/")];
        inputs.image.volumes = vec!["/of/image//".to_owned()];
        let task = TaskId::new(7);
        let api = ApiMounts { api_socket: &root, exec_root: &root, task_dir: &root };
        mounts::user_mounts(&inputs, task, &volumes, &api).unwrap();
        let mut names = volume_names(&inputs, task);
        names.sort();
        let created: Vec<_> =
            volumes.list().unwrap().into_iter().map(|v| DataName::new(v.name)).collect();
        assert_eq!(names, created);
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn sizes_of_logs() {
        assert_eq!(log_size("10m"), Some(10_000_000));
        assert_eq!(log_size("1kb"), Some(1_000));
        assert_eq!(log_size("1.5m"), Some(1_500_000));
        assert_eq!(log_size("10MiB"), Some(10_000_000));
        assert_eq!(log_size("5"), Some(5));
        assert_eq!(log_size("-1"), Some(u64::MAX));
        for invalid in ["", "m", "0", "-2", "x", "0.1", "99999999999999999999"] {
            assert_eq!(log_size(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn log_drivers() {
        let driver = |name: &str, key: &str, value: &str| LogDriver {
            name: name.into(),
            options: [(key.to_owned(), value.to_owned())].into(),
        };
        let good = log_options(Some(&driver("json-file", "max-size", "1m"))).unwrap();
        assert_eq!((good.enabled, good.bytes_max, good.files_max), (true, 1_000_000, 3));
        assert!(!log_options(Some(&driver("none", "max-file", "1"))).unwrap().enabled);
        assert!(log_options(Some(&driver("syslog", "max-file", "1"))).is_err());
        assert!(log_options(Some(&driver("json-file", "max-file", "0"))).is_err());
        assert!(log_options(Some(&driver("json-file", "nope", "0"))).is_err());
    }
}
