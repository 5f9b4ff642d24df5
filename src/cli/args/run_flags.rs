//! The options that services take from `docker run`: their flags, effect on a spec and display.

use std::fmt::{self, Write};

use argh::{ArgsInfo, FromArgs};
use skep_base::units::bytes_size;
use skep_model::engine::container_spec::{ContainerSpec, Privileges};

use crate::parse::value;

/// The flags that are the same for `service create` and `service update`.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct RunFlags {
    /// give the containers all capabilities and devices of their node
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub privileged: Option<bool>,
    /// PID namespace to use ("host", "private")
    #[argh(option, arg_name = "string")]
    pub pid: Option<String>,
    /// IPC namespace to use ("host", "private")
    #[argh(option, arg_name = "string")]
    pub ipc: Option<String>,
    /// size of /dev/shm [create: (default 64MiB)] [update: (0 for the default)]
    #[argh(option, arg_name = "bytes", from_str_fn(value::bytes))]
    pub shm_size: Option<i64>,
    /// CPU shares [create: (relative weight) (default 1024)]
    /// [update: (relative weight, 0 for the default)]
    #[argh(option, arg_name = "int", from_str_fn(value::int))]
    pub cpu_shares: Option<i64>,
    /// let the containers reach link-local addresses, such as a cloud's metadata service
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean))]
    pub allow_link_local: Option<bool>,
}

impl RunFlags {
    /// Changes the options that the flags name.
    pub(crate) fn apply(&self, spec: &mut ContainerSpec) {
        spec.privileged = self.privileged.unwrap_or(spec.privileged);
        spec.pid_mode = self.pid.as_ref().unwrap_or(&spec.pid_mode).clone();
        spec.ipc_mode = self.ipc.as_ref().unwrap_or(&spec.ipc_mode).clone();
        spec.shm_size = self.shm_size.unwrap_or(spec.shm_size);
        spec.cpu_shares = self.cpu_shares.unwrap_or(spec.cpu_shares);
        spec.allow_link_local = self.allow_link_local.or(spec.allow_link_local);
    }
}

/// Writes the options that are set, for `service inspect --pretty`.
pub(crate) fn pretty(out: &mut String, spec: &ContainerSpec) -> fmt::Result {
    let security = spec.privileges.as_ref().map(Privileges::options).unwrap_or_default();
    let when = |is_set: bool, text: String| if is_set { text } else { String::new() };
    for (name, value) in [
        ("Privileged", when(spec.privileged, "true".to_owned())),
        ("SecurityOpt", security.join(", ")),
        ("NetworkMode", spec.network_mode.clone()),
        ("KillSwitch", when(spec.kill_switch, "true".to_owned())),
        ("AllowLinkLocal", when(spec.allow_link_local == Some(true), "true".to_owned())),
        ("PidMode", spec.pid_mode.clone()),
        ("IpcMode", spec.ipc_mode.clone()),
        ("ShmSize", when(spec.shm_size > 0, bytes_size(spec.shm_size.unsigned_abs()))),
        ("CpuShares", when(spec.cpu_shares > 0, spec.cpu_shares.to_string())),
        ("DeviceCgroupRules", spec.device_cgroup_rules.join(", ")),
    ] {
        if !value.is_empty() {
            writeln!(out, " {name}:\t{value}")?;
        }
    }
    Ok(())
}
