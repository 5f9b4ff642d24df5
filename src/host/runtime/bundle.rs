//! Builds a container's OCI `config.json` from Docker's defaults and the service spec.
//!
//! The caller resolves everything that depends on the host or the image. No I/O. The crate
//! `oci-spec` would replace little of this file, which is mostly defaults and checks, and needs `regex`.
//!
//! A privileged task has all capabilities, every device that exists when it is created, no system
//! call filter, and write access to `/sys`, `/proc/sys` and its cgroups. `--shm-size` has no effect
//! together with `--ipc host`.

use std::path::Path;

use serde_json::{Map, Value, json};
use skep_base::exec_protocol::INIT_PATH;
use skep_model::service::{Confinement, DeviceRule, Ulimit};

use super::error::RuntimeError;
use super::inputs::{ContainerInputs, Netns};
use super::mounts::BindMount;
use super::seccomp;
use super::user::User;

/// Kernel paths that are masked in containers.
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Kernel paths that are read-only in containers.
const READONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Length of one CPU period for limits.
const CPU_PERIOD_US: u64 = 100_000;

/// The kernel's limit of a host name.
const HOSTNAME_BYTES_MAX: usize = 64;

/// Namespaced sysctls that a container may set, in addition to `net.*` and `fs.mqueue.*`.
const SYSCTLS: [&str; 9] = [
    "kernel.domainname",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// The default soft limit on open files, which programs expect. It is set explicitly because runc
/// built with Go 1.19 to 1.20.3 raises its own limit and passes that on.
const FILES_SOFT: u64 = 1024;

/// Annotation with the service's supplementary groups, separated by colons. Exec processes get
/// these groups too.
pub(super) const GROUPS_ANNOTATION: &str = "skep.groups";

/// A device node resolved on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeviceNode {
    pub(super) path: String,
    /// `c` or `b`.
    pub(super) kind: char,
    pub(super) major: u64,
    pub(super) minor: u64,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// A subset of `rwm`.
    pub(super) access: String,
}

/// The host's features and limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostFeatures<'a> {
    pub(super) can_limit_memory: bool,
    pub(super) can_limit_swap: bool,
    pub(super) arch: &'a str,
    /// Additional CPU-dependent paths to mask.
    pub(super) masked: &'a [String],
    /// The daemon's own hard limit of open files.
    pub(super) files_hard: u64,
}

/// The resolved inputs for `config`.
#[derive(Debug)]
pub(super) struct BundleInputs<'a> {
    pub(super) inputs: &'a ContainerInputs,
    pub(super) host: HostFeatures<'a>,
    pub(super) hostname: &'a str,
    pub(super) rootfs: &'a Path,
    pub(super) cgroup: &'a str,
    pub(super) user: User,
    pub(super) workdir: &'a Path,
    pub(super) bounding: Vec<String>,
    pub(super) apparmor_profile: Option<&'a str>,
    pub(super) devices: Vec<DeviceNode>,
    pub(super) mounts: Vec<BindMount>,
    /// Whether to run the init binary as PID 1.
    pub(super) init: bool,
}

/// The bundle's `config.json`.
pub(super) fn config(parts: &BundleInputs<'_>) -> Result<Value, RuntimeError> {
    let spec = &parts.inputs.container;
    if parts.hostname.len() > HOSTNAME_BYTES_MAX || parts.hostname.contains('\0') {
        return Err(RuntimeError::Spec(format!(
            "invalid hostname {:?}: at most {HOSTNAME_BYTES_MAX} bytes are allowed",
            parts.hostname
        )));
    }
    let mut linux = json!({
        "cgroupsPath": parts.cgroup,
        "namespaces": namespaces(parts),
        "resources": resources(parts)?,
        "devices": parts.devices.iter().map(device).collect::<Vec<_>>(),
        "sysctl": sysctls(parts)?,
    });
    if spec.options.is_confined(Confinement::SystemPaths) {
        linux["maskedPaths"] = json!(masked(parts));
        linux["readonlyPaths"] = json!(READONLY_PATHS);
    }
    if spec.options.is_confined(Confinement::Seccomp) {
        linux["seccomp"] = json!(seccomp::profile(&parts.bounding, parts.host.arch));
    }
    if let Some(propagation) = super::mounts::root_propagation(&parts.mounts) {
        linux["rootfsPropagation"] = json!(propagation);
    }
    let mut annotations = json!(parts.inputs.annotations);
    if !spec.groups.is_empty() {
        annotations[GROUPS_ANNOTATION] = json!(spec.groups.join(":"));
    }
    Ok(json!({
        "ociVersion": "1.0.2",
        "process": process(parts)?,
        "root": {"path": parts.rootfs, "readonly": spec.read_only},
        "hostname": parts.hostname,
        "mounts": mounts(parts),
        "annotations": annotations,
        "linux": linux,
    }))
}

fn process(parts: &BundleInputs<'_>) -> Result<Value, RuntimeError> {
    let spec = &parts.inputs.container;
    // The job has already run, and its stored command may be incomplete.
    if spec.options.await_attach {
        return Err(RuntimeError::Spec(
            "this job of an earlier 'compose run' cannot start again: create a new one".to_owned(),
        ));
    }
    let mut argv = parts.inputs.argv();
    if argv.is_empty() {
        return Err(RuntimeError::Spec(
            "no command specified: neither the service nor the image names one".to_owned(),
        ));
    }
    if parts.init {
        argv.splice(0..0, [INIT_PATH, "--"].map(str::to_owned));
    }
    let env = parts.inputs.env(parts.hostname);
    if let Some(invalid) = argv.iter().chain(&env).find(|value| value.contains('\0')) {
        // The value of a variable may be a password.
        let name = invalid.split(['=', '\0']).next().unwrap_or_default();
        return Err(RuntimeError::Spec(format!("a NUL byte in the argument or variable {name:?}")));
    }
    let user = &parts.user;
    // Include the primary group in the supplementary groups. Otherwise a program that changes its
    // primary group could bypass negative group permissions (CVE-2022-36109).
    let mut groups = vec![user.gid];
    groups.extend(user.groups.iter().filter(|gid| **gid != user.gid));
    let mut rlimits: Vec<Value> = spec.ulimits.iter().map(rlimit).collect::<Result<_, _>>()?;
    if !spec.ulimits.iter().any(|limit| limit.name == "nofile") {
        let hard = parts.host.files_hard;
        rlimits.push(json!({"type": "RLIMIT_NOFILE", "soft": FILES_SOFT.min(hard), "hard": hard}));
    }
    // `execve` clears the permitted and effective sets of a user other than root. Until then they
    // must be full, because with no_new_privs a file capability must already be permitted.
    let mut process = json!({
        "terminal": spec.tty,
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": groups},
        "args": argv,
        "env": env,
        "cwd": parts.workdir,
        "capabilities": {
            "bounding": parts.bounding,
            "effective": parts.bounding,
            "permitted": parts.bounding,
            "inheritable": [],
            "ambient": [],
        },
        "rlimits": rlimits,
        "noNewPrivileges": spec.no_new_privileges,
        "oomScoreAdj": spec.oom_score_adj.clamp(-1000, 1000),
    });
    if let Some([height, width]) = spec.options.console_size {
        process["consoleSize"] = json!({"height": height, "width": width});
    }
    if let Some(profile) = parts.apparmor_profile {
        process["apparmorProfile"] = json!(profile);
    }
    Ok(process)
}

pub(super) fn rlimit(limit: &Ulimit) -> Result<Value, RuntimeError> {
    if !skep_model::service::is_ulimit_name(&limit.name) {
        return Err(RuntimeError::Spec(format!("invalid ulimit type: {}", limit.name)));
    }
    // −1 means unlimited, which the kernel represents as all ones.
    let value = |n: i64| u64::try_from(n).unwrap_or(u64::MAX);
    if value(limit.soft) > value(limit.hard) {
        return Err(RuntimeError::Spec(format!(
            "ulimit soft limit must be less than or equal to hard limit: {} > {}",
            limit.soft, limit.hard
        )));
    }
    Ok(json!({
        "type": format!("RLIMIT_{}", limit.name.to_uppercase()),
        "soft": value(limit.soft),
        "hard": value(limit.hard),
    }))
}

fn namespaces(parts: &BundleInputs<'_>) -> Value {
    let network = match &parts.inputs.netns {
        Netns::Private => Some(json!({"type": "network"})),
        Netns::Pinned(path) => Some(json!({"type": "network", "path": path})),
        Netns::Host => None,
    };
    let mut all = Vec::from_iter(network);
    let (inputs, options) = (parts.inputs, &parts.inputs.container.options);
    for (kind, is_separate, path) in [
        ("pid", !options.host_pid, inputs.pid_namespace.as_ref()),
        ("ipc", !options.host_ipc, inputs.ipc.as_ref().map(|it| &it.0)),
        ("uts", true, None),
        ("mount", true, None),
        ("cgroup", true, None),
    ] {
        all.extend(is_separate.then(|| match path {
            Some(path) => json!({"type": kind, "path": path}),
            None => json!({"type": kind}),
        }));
    }
    Value::Array(all)
}

/// The rules of the device cgroup. runc compiles them to eBPF for version 2.
fn device_rules(parts: &BundleInputs<'_>) -> Result<Vec<Value>, RuntimeError> {
    let options = &parts.inputs.container.options;
    if options.privileged {
        return Ok(vec![json!({"allow": true, "access": "rwm"})]);
    }
    let mut devices = vec![json!({"allow": false, "access": "rwm"})];
    let mut allow = |kind: char, major: Option<u64>, minor: Option<u64>, access: &str| {
        let mut rule = json!({"allow": true, "type": kind, "access": access});
        if let Some(major) = major {
            rule["major"] = json!(major);
        }
        if let Some(minor) = minor {
            rule["minor"] = json!(minor);
        }
        devices.push(rule);
    };
    // null, zero, full, random, urandom, tty, console; runc adds terminals of its own.
    for (major, minor) in [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1)] {
        allow('c', Some(major), Some(minor), "rwm");
    }
    for node in &parts.devices {
        allow(node.kind, Some(node.major), Some(node.minor), &node.access);
    }
    for rule in &options.device_rules {
        let rule = DeviceRule::parse(rule).map_err(RuntimeError::Spec)?;
        // runc would take type `a` as access to everything, whatever the rest of the rule says.
        rule.kinds.iter().for_each(|kind| allow(*kind, rule.major, rule.minor, rule.access));
    }
    Ok(devices)
}

fn resources(parts: &BundleInputs<'_>) -> Result<Value, RuntimeError> {
    let limits = &parts.inputs.resources;
    let mut out = json!({"devices": device_rules(parts)?});
    if limits.limit_memory_bytes > 0 && parts.host.can_limit_memory {
        let limit = limits.limit_memory_bytes;
        out["memory"] = json!({"limit": limit});
        if parts.host.can_limit_swap {
            out["memory"]["swap"] = json!(limit.saturating_mul(2).min(i64::MAX.unsigned_abs()));
        }
    }
    if limits.limit_nano_cpus > 0 {
        let quota = u128::from(limits.limit_nano_cpus) * u128::from(CPU_PERIOD_US) / 1_000_000_000;
        let quota = u64::try_from(quota).unwrap_or(u64::MAX).max(1_000);
        out["cpu"] = json!({"period": CPU_PERIOD_US, "quota": quota});
    }
    if let shares @ 1.. = parts.inputs.container.options.cpu_shares {
        out["cpu"]["shares"] = json!(shares);
    }
    if limits.limit_pids > 0 {
        out["pids"] = json!({"limit": limits.limit_pids});
    }
    Ok(out)
}

fn device(node: &DeviceNode) -> Value {
    json!({
        "path": node.path,
        "type": node.kind.to_string(),
        "major": node.major,
        "minor": node.minor,
        "fileMode": node.mode,
        "uid": node.uid,
        "gid": node.gid,
    })
}

fn sysctls(parts: &BundleInputs<'_>) -> Result<Value, RuntimeError> {
    let mut all = Map::new();
    let is_shared = parts.inputs.shared_etc.is_some();
    if parts.inputs.netns != Netns::Host && !is_shared {
        // As Docker: low ports and ping without a capability.
        all.insert("net.ipv4.ip_unprivileged_port_start".to_owned(), json!("0"));
        all.insert("net.ipv4.ping_group_range".to_owned(), json!("0 2147483647"));
    }
    for (name, value) in &parts.inputs.container.sysctls {
        let is_namespaced = SYSCTLS.contains(&name.as_str())
            || name.starts_with("net.")
            || name.starts_with("fs.mqueue.");
        if !is_namespaced || name.contains("..") || name.contains('/') {
            return Err(RuntimeError::Spec(format!("sysctl '{name}' is not allowed")));
        }
        // A shared network gets its interface, and then its settings, at the task's start.
        if !(is_shared && name.starts_with("net.")) {
            all.insert(name.clone(), json!(value));
        }
    }
    Ok(Value::Object(all))
}

fn masked(parts: &BundleInputs<'_>) -> Vec<String> {
    let fixed = MASKED_PATHS.iter().map(|path| (*path).to_owned());
    fixed.chain(parts.host.masked.iter().cloned()).collect()
}

/// Docker's default mounts, except those that a user mount covers, followed by the user's mounts
/// with parents first.
fn mounts(parts: &BundleInputs<'_>) -> Vec<Value> {
    let options = &parts.inputs.container.options;
    let access = if options.privileged { "rw" } else { "ro" };
    let shm_size = format!("size={}", options.shm_size());
    let fixed: [(&str, &str, &[&str]); 7] = [
        ("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        ("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        (
            "/dev/pts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        ("/sys", "sysfs", &["nosuid", "noexec", "nodev", access]),
        ("/sys/fs/cgroup", "cgroup", &[access, "nosuid", "noexec", "nodev"]),
        ("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        ("/dev/shm", "tmpfs", &["nosuid", "noexec", "nodev", "mode=1777", &shm_size]),
    ];
    let hidden = |target: &str| {
        parts.mounts.iter().any(|mount| {
            mount.target == target || target.starts_with(&format!("{}/", mount.target))
        })
    };
    let mut all: Vec<Value> = Vec::new();
    for (target, kind, flags) in fixed.into_iter().filter(|(target, ..)| !hidden(target)) {
        let shm = parts.inputs.ipc.as_ref().map(|it| it.1.as_path());
        let shm = shm.or(options.host_ipc.then_some(Path::new(target)));
        all.push(if let Some(shm) = shm.filter(|_| target == "/dev/shm") {
            BindMount::bind(shm, target, false).to_oci()
        } else {
            json!({"destination": target, "type": kind, "source": kind, "options": flags})
        });
    }
    let mut user_mounts: Vec<&BindMount> = parts.mounts.iter().collect();
    user_mounts
        .sort_by_key(|mount| mount.target.split('/').filter(|part| !part.is_empty()).count());
    all.extend(user_mounts.into_iter().map(BindMount::to_oci));
    all
}

#[cfg(test)]
mod tests {
    use skep_model::service::{ContainerSpec, Resources};

    use super::*;

    fn parts(inputs: &ContainerInputs) -> BundleInputs<'_> {
        BundleInputs {
            inputs,
            host: HostFeatures {
                can_limit_memory: true,
                can_limit_swap: true,
                arch: "x86_64",
                masked: &[],
                files_hard: 4096,
            },
            hostname: "host",
            rootfs: Path::new("/root"),
            cgroup: "/skep/x",
            user: User { uid: 33, gid: 34, groups: vec![34, 44], first_added_group: None },
            workdir: Path::new("/"),
            bounding: vec!["CAP_CHOWN".to_owned()],
            apparmor_profile: None,
            devices: Vec::new(),
            mounts: Vec::new(),
            init: false,
        }
    }

    fn inputs(container: ContainerSpec) -> ContainerInputs {
        ContainerInputs { container, ..ContainerInputs::default() }
    }

    #[test]
    fn resource_limits_match_docker() {
        let mut inputs =
            inputs(ContainerSpec { command: vec!["x".into()], ..ContainerSpec::default() });
        inputs.resources = Resources {
            limit_nano_cpus: 500_000_000,
            limit_memory_bytes: 8 << 20,
            limit_pids: 7,
            ..Resources::default()
        };
        let config = config(&parts(&inputs)).unwrap();
        let resources = &config["linux"]["resources"];
        assert_eq!(resources["memory"], json!({"limit": 8 << 20, "swap": 16 << 20}));
        assert_eq!(resources["cpu"], json!({"period": 100_000, "quota": 50_000}));
        assert_eq!(resources["pids"], json!({"limit": 7}));
        assert_eq!(config["process"]["user"]["additionalGids"], json!([34, 44]));
        assert_eq!(config["process"]["capabilities"]["permitted"], json!(["CAP_CHOWN"]));
        assert_eq!(config["process"]["oomScoreAdj"], json!(0));
    }

    #[test]
    fn nofile_has_a_default_that_ulimits_override() {
        let limits = |ulimits: Vec<Ulimit>, files_hard: u64| {
            let command = vec!["x".into()];
            let inputs = inputs(ContainerSpec { command, ulimits, ..ContainerSpec::default() });
            let mut parts = parts(&inputs);
            parts.host.files_hard = files_hard;
            config(&parts).unwrap()["process"]["rlimits"].clone()
        };
        let files =
            |soft: u64, hard: u64| json!({"type": "RLIMIT_NOFILE", "soft": soft, "hard": hard});
        assert_eq!(limits(Vec::new(), 5_000), json!([files(1024, 5_000)]));
        assert_eq!(limits(Vec::new(), 500), json!([files(500, 500)]));
        let explicit = Ulimit { name: "nofile".into(), soft: 7, hard: 8 };
        assert_eq!(limits(vec![explicit], 5_000), json!([files(7, 8)]));
    }

    #[test]
    fn invalid_specs_are_rejected() {
        let check = |spec: ContainerSpec| {
            let inputs = inputs(spec);
            config(&parts(&inputs)).map(drop).map_err(|err| err.to_string())
        };
        let base = ContainerSpec { command: vec!["x".into()], ..ContainerSpec::default() };
        assert!(check(ContainerSpec::default()).unwrap_err().contains("no command specified"));
        for name in ["kernel.hostname", "vm.swappiness", "net./../kernel", "net..x"] {
            let mut spec = base.clone();
            spec.sysctls.insert(name.into(), "1".into());
            assert_eq!(check(spec), Err(format!("sysctl '{name}' is not allowed")));
        }
        let mut spec = base.clone();
        spec.ulimits = vec![Ulimit { name: "nofile".into(), soft: -1, hard: 5 }];
        assert!(check(spec.clone()).unwrap_err().contains("soft limit"));
        spec.ulimits = vec![Ulimit { name: "nofiles".into(), soft: 1, hard: 5 }];
        assert_eq!(check(spec), Err("invalid ulimit type: nofiles".to_owned()));
        assert_eq!(check(base), Ok(()));
    }
}
