//! The flags that `service create` and `service update` take from `docker run`.

use std::fmt::{self, Write};

use super::lists;
use crate::base::units::bytes_size;
use crate::cli::args::create::Create;
use crate::cli::args::update::Update;
use crate::cli::error::{CliError, plain};
use crate::model::engine::container_spec::{ContainerSpec, Privileges};

/// A spec in which only these options are set.
pub(crate) fn create(args: &Create) -> Result<ContainerSpec, CliError> {
    Ok(ContainerSpec {
        privileges: edit_privileges(None, &[], &args.security_opt)?,
        privileged: args.privileged.unwrap_or_default(),
        device_cgroup_rules: args.device_cgroup_rule.clone(),
        shm_size: args.shm_size.unwrap_or_default(),
        pid_mode: args.pid.clone().unwrap_or_default(),
        ipc_mode: args.ipc.clone().unwrap_or_default(),
        cpu_shares: args.cpu_shares.unwrap_or_default(),
        ..ContainerSpec::default()
    })
}

/// Changes the options that the flags name.
pub(crate) fn update(spec: &mut ContainerSpec, args: &Update) -> Result<(), CliError> {
    spec.privileges =
        edit_privileges(spec.privileges.take(), &args.security_opt_rm, &args.security_opt_add)?;
    spec.privileged = args.privileged.unwrap_or(spec.privileged);
    let (remove, add) = (&args.device_cgroup_rule_rm, &args.device_cgroup_rule_add);
    lists::values(&mut spec.device_cgroup_rules, remove, add);
    spec.shm_size = args.shm_size.unwrap_or(spec.shm_size);
    for (mode, flag) in [(&mut spec.pid_mode, &args.pid), (&mut spec.ipc_mode, &args.ipc)] {
        match flag.as_deref() {
            Some("private") => mode.clear(),
            Some(value) => value.clone_into(mode),
            None => {}
        }
    }
    spec.cpu_shares = args.cpu_shares.unwrap_or(spec.cpu_shares);
    spec.mounts.retain(|it| it.r#type != "tmpfs" || !args.tmpfs_rm.contains(&it.target));
    lists::mounts(&mut spec.mounts, &[], &args.tmpfs_add);
    Ok(())
}

fn edit_privileges(
    current: Option<Privileges>,
    remove: &[String],
    add: &[String],
) -> Result<Option<Privileges>, CliError> {
    let mut privileges = current.unwrap_or_default();
    remove.iter().try_for_each(|option| privileges.remove_option(option)).map_err(plain)?;
    add.iter().try_for_each(|option| privileges.apply_option(option)).map_err(plain)?;
    Ok(Some(privileges).filter(|it| *it != Privileges::default()))
}

/// Writes the options that are set, for `service inspect --pretty`.
pub(crate) fn pretty(out: &mut String, spec: &ContainerSpec) -> fmt::Result {
    let security = spec.privileges.as_ref().map(Privileges::options).unwrap_or_default();
    let when = |is_set: bool, text: String| if is_set { text } else { String::new() };
    for (name, value) in [
        ("Privileged", when(spec.privileged, "true".to_owned())),
        ("SecurityOpt", security.join(", ")),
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
