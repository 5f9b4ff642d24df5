//! Converts [`ContainerOptions`] and tmpfs options from and to the API's JSON.

use skep_model::engine::container::HostConfig;
use skep_model::engine::container_spec as json;
use skep_model::engine::task::NetworkAttachmentConfig;
use skep_model::service::sharing::{Share, Sharing};
use skep_model::service::{
    Confinement, ContainerOptions, ContainerSpec, DEFAULT_APPARMOR_PROFILE, LocalNetwork,
    check_apparmor_profile,
};

use super::validate::{invalid, parse_non_negative};
use crate::errors::ApiError;

/// Parses all options except the network.
pub(super) fn parse(spec: &json::ContainerSpec) -> Result<ContainerOptions, ApiError> {
    let privileges = spec.privileges.clone().unwrap_or_default();
    if privileges.credential_spec.is_some() {
        return Err(ApiError::unimplemented("credential specs"));
    }
    let se_linux = privileges.se_linux_context.unwrap_or_default();
    if !se_linux.disable && se_linux != json::SeLinuxContext::default() {
        return Err(ApiError::unimplemented("SELinux labels"));
    }
    let is_apparmor_disabled = is_disabled(privileges.app_armor, "AppArmor", "disabled")?;
    // The mode wins, because a Docker client cannot see or remove the profile.
    let (is_apparmor_disabled, apparmor_profile) = match privileges.app_armor_profile.as_str() {
        name if is_apparmor_disabled || name == "unconfined" => (true, ""),
        "" | "docker-default" | DEFAULT_APPARMOR_PROFILE => (false, ""),
        name => (false, check_apparmor_profile(name).map(|()| name).map_err(invalid)?),
    };
    let unconfined = [
        (Confinement::Seccomp, is_disabled(privileges.seccomp, "seccomp", "unconfined")?),
        (Confinement::AppArmor, is_apparmor_disabled),
        (Confinement::SeLinux, se_linux.disable),
        (Confinement::SystemPaths, privileges.system_paths_unconfined),
    ];
    Ok(ContainerOptions {
        privileged: spec.privileged,
        unconfined: unconfined.into_iter().filter_map(|(it, off)| off.then_some(it)).collect(),
        device_rules: spec.device_cgroup_rules.clone(),
        shm_bytes: parse_non_negative(spec.shm_size, "shm size")?,
        host_pid: spec.pid_mode == "host",
        host_ipc: spec.ipc_mode == "host",
        cpu_shares: parse_non_negative(spec.cpu_shares, "CPU shares")?,
        network: None,
        apparmor_profile: apparmor_profile.to_owned(),
        keep_unhealthy: spec.keep_unhealthy,
        await_attach: spec.await_attach,
        kind: spec.kind,
        name: spec.name.clone(),
        expose: spec.expose.clone(),
        recreations: spec.recreations,
        console_size: spec.console_size[..].try_into().ok(),
        // `egress` decides this, because the default depends on the cluster.
        restrict_egress: false,
        sharing: Sharing {
            network: Share::parse(&spec.network_mode).ok_or_else(|| {
                invalid(format!(
                    "invalid network mode {:?}: use shareable or service:NAME",
                    spec.network_mode
                ))
            })?,
            pid: share(&spec.pid_mode, "PID")?,
            ipc: share(&spec.ipc_mode, "IPC")?,
            kill_switch: spec.kill_switch,
        },
    })
}

fn is_disabled(
    profile: Option<json::SecurityProfile>,
    name: &str,
    off: &str,
) -> Result<bool, ApiError> {
    match profile.unwrap_or_default().mode.as_str() {
        "" | "default" => Ok(false),
        mode if mode == off => Ok(true),
        mode => Err(ApiError::unimplemented(&format!(
            "{name} mode {mode:?} (use \"default\" or \"{off}\")"
        ))),
    }
}

fn share(mode: &str, namespace: &str) -> Result<Share, ApiError> {
    Share::parse(if matches!(mode, "host" | "private") { "" } else { mode }).ok_or_else(|| {
        invalid(format!(
            "invalid {namespace} mode {mode:?}: use host or private, shareable or service:NAME"
        ))
    })
}

fn namespace(is_host: bool, share: &Share) -> String {
    if is_host { "host".to_owned() } else { share.to_string() }
}

/// Removes `bridge` or `none` from a task's networks and returns it.
pub(super) fn take_local_network(
    networks: &mut Vec<NetworkAttachmentConfig>,
) -> Result<Option<LocalNetwork>, ApiError> {
    let Some(local) = networks.iter().find_map(|it| LocalNetwork::from_name(&it.target)) else {
        return Ok(None);
    };
    let name = local.name();
    match std::mem::take(networks).as_slice() {
        [only] if only.aliases.is_empty() => Ok(Some(local)),
        [_] => Err(invalid(format!(
            "network {name} has no aliases: remove them or use an overlay network"
        ))),
        _ => Err(invalid(format!(
            "network {name} cannot be combined with other networks: remove it or the others"
        ))),
    }
}

/// A JSON spec in which only the options and the privileges are set.
pub(super) fn to_json(spec: &ContainerSpec) -> json::ContainerSpec {
    let options = &spec.options;
    let off = |confinement| options.unconfined.contains(&confinement);
    let mode = |mode: &str| json::SecurityProfile { mode: mode.to_owned(), profile: String::new() };
    let privileges = json::Privileges {
        credential_spec: None,
        se_linux_context: off(Confinement::SeLinux)
            .then(|| json::SeLinuxContext { disable: true, ..json::SeLinuxContext::default() }),
        seccomp: off(Confinement::Seccomp).then(|| mode("unconfined")),
        app_armor: off(Confinement::AppArmor).then(|| mode("disabled")),
        no_new_privileges: spec.no_new_privileges,
        system_paths_unconfined: off(Confinement::SystemPaths),
        app_armor_profile: options.apparmor_profile.clone(),
    };
    json::ContainerSpec {
        privileges: Some(privileges).filter(|it| *it != json::Privileges::default()),
        privileged: options.privileged,
        device_cgroup_rules: options.device_rules.clone(),
        shm_size: super::int(options.shm_bytes),
        pid_mode: namespace(options.host_pid, &options.sharing.pid),
        ipc_mode: namespace(options.host_ipc, &options.sharing.ipc),
        network_mode: options.sharing.network.to_string(),
        kill_switch: options.sharing.kill_switch,
        cpu_shares: super::int(options.cpu_shares),
        keep_unhealthy: options.keep_unhealthy,
        await_attach: options.await_attach,
        kind: options.kind,
        name: options.name.clone(),
        expose: options.expose.clone(),
        recreations: options.recreations,
        console_size: options.console_size.into_iter().flatten().collect(),
        ..json::ContainerSpec::default()
    }
}

/// A container's `HostConfig` in which only the options are set.
pub(super) fn to_host_config(options: &ContainerOptions) -> HostConfig {
    let ipc_mode = namespace(options.host_ipc, &options.sharing.ipc);
    HostConfig {
        ipc_mode: if ipc_mode.is_empty() { "private".to_owned() } else { ipc_mode },
        pid_mode: namespace(options.host_pid, &options.sharing.pid),
        privileged: options.privileged,
        shm_size: options.shm_size(),
        cpu_shares: options.cpu_shares,
        device_cgroup_rules: options.device_rules.clone(),
        ..HostConfig::default()
    }
}

/// Turns `["uid", "1000"]` into `uid=1000`.
pub(super) fn parse_tmpfs(options: &[Vec<String>]) -> Vec<String> {
    options.iter().map(|option| option.join("=")).collect()
}

/// The inverse of [`parse_tmpfs`].
pub(super) fn tmpfs_to_json(options: &[String]) -> Vec<Vec<String>> {
    options.iter().map(|option| option.split('=').map(str::to_owned).collect()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_model::service::ServiceSpec;

    use crate::convert::{container, extensions, service_spec};
    use crate::version::ApiVersion;

    /// A service with these container fields, networks and published ports.
    fn request(mut container: Value, networks: &[&str], ports: &[u16]) -> Value {
        container["Image"] = json!("a");
        let networks: Vec<_> = networks.iter().map(|name| json!({"Target": name})).collect();
        let ports: Vec<_> = ports.iter().map(|port| json!({"TargetPort": port})).collect();
        let task = json!({"ContainerSpec": container, "Networks": networks});
        json!({"Name": "a", "TaskTemplate": task, "EndpointSpec": {"Ports": ports}})
    }

    fn parse(request: Value) -> Result<ServiceSpec, String> {
        let parsed = service_spec::parse(serde_json::from_value(request).unwrap(), &[]);
        parsed.map(Into::into).map_err(|error| error.to_string())
    }

    fn tmpfs(options: &Value) -> Value {
        json!([{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": options}}])
    }

    fn all_options() -> Value {
        json!({
            "Image": "a", "Isolation": "default", "OpenStdin": true, "Privileged": true,
            "DeviceCgroupRules": ["c 188:* rmw"], "ShmSize": 4096, "PidMode": "host",
            "IpcMode": "host", "CpuShares": 512,
            "Mounts": tmpfs(&json!([["exec"], ["uid", "1000"]])),
            "Privileges": {
                "SELinuxContext": {"Disable": true}, "Seccomp": {"Mode": "unconfined"},
                "AppArmor": {"Mode": "disabled"}, "NoNewPrivileges": true,
                "SystemPathsUnconfined": true,
            },
        })
    }

    #[test]
    fn options_are_read_back_as_written() {
        for network in ["none", "bridge"] {
            let spec = parse(request(all_options(), &[network], &[])).unwrap();
            let output = json!(container::task_spec(&spec.task));
            let mut expected = all_options();
            if network == "bridge" {
                expected["AllowLinkLocal"] = json!(true);
            }
            assert_eq!(output["ContainerSpec"], expected);
            assert_eq!(output["Networks"], json!([{"Target": network}]));
        }
    }

    #[test]
    fn invalid_options_are_refused_with_a_remedy() {
        let container = |fields| request(fields, &[], &[]);
        let volume = json!([{"Target": "/t", "TmpfsOptions": {"Options": [["exec"]]}}]);
        for (request, remedy) in [
            (container(json!({"PidMode": "container:a"})), "use host or private"),
            (container(json!({"IpcMode": "service:../a"})), "use host or private"),
            (container(json!({"IpcMode": "service:a"})), "name another service"),
            (container(json!({"NetworkMode": "host"})), "use shareable"),
            (container(json!({"KillSwitch": true})), "the service with the tunnel"),
            (request(json!({"NetworkMode": "service:b"}), &[], &[80]), "move its ports"),
            (request(json!({"NetworkMode": "shareable"}), &["host"], &[]), "use host for all"),
            (container(json!({"ShmSize": -1})), "must not be negative"),
            (container(json!({"CpuShares": 1})), "from 2 to 262144"),
            (container(json!({"CpuShares": 262_145})), "from 2 to 262144"),
            (container(json!({"DeviceCgroupRules": ["c 1"]})), "c 188:* rwm"),
            (container(json!({"Mounts": tmpfs(&json!([["uid", "1", "2"]]))})), "numeric ID"),
            (container(json!({"Mounts": volume})), "needs a mount of type \"tmpfs\""),
            (container(json!({"IpcMode": "host", "Sysctls": {"kernel.sem": "1"}})), "on the node"),
            (request(json!({}), &["none", "host"], &[]), "remove it or the others"),
            (request(json!({}), &["host", "bridge"], &[]), "remove it or the others"),
            (request(json!({}), &["none"], &[80]), "remove the ports"),
        ] {
            let error = parse(request).unwrap_err();
            assert!(error.contains(remedy), "{remedy}: {error}");
        }
        parse(request(json!({}), &["bridge"], &[80])).unwrap();
    }

    #[test]
    fn an_apparmor_profile_stays_until_an_update_removes_or_disables_it() {
        let body = |privileges| request(json!({"Privileges": privileges}), &[], &[]);
        assert!(parse(body(json!({"AppArmorProfile": "a\nb"}))).is_err());
        let current = parse(body(json!({"AppArmorProfile": "web"}))).unwrap();
        for (privileges, profile, unconfined) in [
            (json!({"AppArmor": {"Mode": "default"}}), "web", 0),
            (json!({"AppArmor": {"Mode": "disabled"}}), "", 1),
            (json!({"AppArmorProfile": ""}), "", 0),
        ] {
            let mut spec = serde_json::from_value(body(privileges.clone())).unwrap();
            let sent = serde_json::from_value(body(privileges)).unwrap();
            extensions::preserve(&mut spec, &sent, &current, ApiVersion(46));
            let options = parse(json!(spec)).unwrap().task.container.options;
            assert_eq!(
                (&*options.apparmor_profile, options.unconfined.len()),
                (profile, unconfined)
            );
        }
    }

    #[test]
    fn an_update_without_a_deployment_keeps_the_claims_of_binds_that_stay() {
        let bind = |source| json!({"Mounts": [{"Type": "bind", "Source": source, "Target": "/d"}]});
        let mut current = parse(request(bind("/srv/data"), &[], &[])).unwrap();
        current.deployment.data.binds = vec!["/srv/data".into()];
        for (source, expected) in [("/srv/data/", Some("/srv/data")), ("/srv/other", None)] {
            let body = request(bind(source), &[], &[]);
            let mut spec = serde_json::from_value(body.clone()).unwrap();
            let sent = serde_json::from_value(body).unwrap();
            extensions::preserve(&mut spec, &sent, &current, ApiVersion(46));
            assert_eq!(spec.deployment.data.binds.first().map(|it| it.as_str()), expected);
        }
    }

    #[test]
    fn an_update_keeps_the_options_that_its_client_does_not_know() {
        let current = parse(request(all_options(), &[], &[])).unwrap();
        let update = |version, container| {
            let body = request(container, &[], &[]);
            let mut spec = serde_json::from_value(body.clone()).unwrap();
            let sent = serde_json::from_value(body).unwrap();
            extensions::preserve(&mut spec, &sent, &current, ApiVersion(version));
            parse(json!(spec)).unwrap().task.container
        };
        let mut known_fields =
            json!({"OpenStdin": true, "Mounts": [{"Type": "tmpfs", "Target": "/t"}]});
        known_fields["Privileges"] = json!({"SELinuxContext": {"Disable": true}});
        assert_eq!(update(41, known_fields.clone()), current.task.container);

        let newer = update(46, known_fields.clone());
        assert!(newer.options.privileged && newer.options.unconfined.len() == 2);
        assert!(!newer.no_new_privileges && newer.mounts[0].tmpfs_options.is_empty());

        let removal = json!({
            "Privileged": false, "DeviceCgroupRules": [], "ShmSize": 0, "PidMode": "",
            "IpcMode": "", "CpuShares": 0, "Privileges": {"SystemPathsUnconfined": false},
        });
        assert_eq!(update(46, removal).options, Default::default());
    }
}
