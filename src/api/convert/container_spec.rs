//! Parses and validates the `ContainerSpec` that a client sends with a service.

use std::net::IpAddr;

use skep_base::time::Span;
use skep_model::engine::container_spec as json;
use skep_model::service::{
    ContainerSpec, Device, Dns, HOST_GATEWAY, Health, Mount, MountKind, Propagation, Ulimit,
};

use super::validate::{invalid, parse_non_negative, parse_span};
use super::{container_options, payload};
use crate::errors::ApiError;

/// Minimum for any health check duration, in nanoseconds.
const HEALTH_NANOS_MIN: i64 = 1_000_000;

/// Converts a container spec from JSON to the model.
///
/// # Errors
/// With Docker's message for the first invalid field.
pub(crate) fn parse(spec: json::ContainerSpec) -> Result<ContainerSpec, ApiError> {
    reject_unsupported(&spec)?;
    reject_nul_bytes(&spec)?;
    let options = container_options::parse(&spec)?;
    let oom_score_adj = i32::try_from(spec.oom_score_adj)
        .ok()
        .filter(|score| (-1000..=1000).contains(score))
        .ok_or_else(|| {
            let text = "Invalid value for OomScoreAdj, range [-1000, 1000]";
            invalid(format!("{text}: {}", spec.oom_score_adj))
        })?;
    Ok(ContainerSpec {
        image: spec.image,
        labels: spec.labels,
        command: spec.command,
        args: spec.args,
        hostname: spec.hostname,
        env: spec.env,
        dir: spec.dir,
        user: spec.user,
        groups: spec.groups,
        tty: spec.tty,
        open_stdin: spec.open_stdin,
        read_only: spec.read_only,
        init: spec.init,
        stop_signal: spec.stop_signal,
        stop_grace: spec
            .stop_grace_period
            .map(|nanos| parse_span(nanos, "ContainerSpec: StopGracePeriod"))
            .transpose()?,
        mounts: spec.mounts.into_iter().map(mount).collect::<Result<_, _>>()?,
        hosts: spec.hosts.into_iter().map(host).collect::<Result<_, _>>()?,
        dns: spec.dns_config.filter(|it| *it != json::DnsConfig::default()).map(dns).transpose()?,
        sysctls: spec.sysctls,
        cap_add: spec.capability_add,
        cap_drop: spec.capability_drop,
        ulimits: spec
            .ulimits
            .into_iter()
            .map(|limit| Ulimit { name: limit.name, soft: limit.soft, hard: limit.hard })
            .collect(),
        devices: spec.devices.into_iter().map(device).collect::<Result<_, _>>()?,
        no_new_privileges: spec.privileges.is_some_and(|it| it.no_new_privileges),
        oom_score_adj,
        options,
        health: spec.healthcheck.map(health).transpose()?,
        secrets: spec.secrets.into_iter().map(payload::parse_secret).collect::<Result<_, _>>()?,
        configs: spec.configs.into_iter().map(payload::parse_config).collect::<Result<_, _>>()?,
    })
}

/// Rejects unsupported settings that would otherwise be silently ignored.
fn reject_unsupported(spec: &json::ContainerSpec) -> Result<(), ApiError> {
    if !matches!(spec.isolation.as_str(), "" | "default") {
        return Err(invalid(format!("invalid isolation mode: {}", spec.isolation)));
    }
    Ok(())
}

/// Rejects NUL bytes, at which the kernel would silently truncate the string.
fn reject_nul_bytes(spec: &json::ContainerSpec) -> Result<(), ApiError> {
    let single = [&spec.image, &spec.hostname, &spec.dir, &spec.user, &spec.stop_signal];
    let lists = [&spec.command, &spec.args, &spec.env, &spec.groups, &spec.hosts];
    let mounts = spec.mounts.iter().flat_map(|mount| [&mount.source, &mount.target]);
    let sysctls = spec.sysctls.iter().flat_map(|(name, value)| [name, value]);
    let devices = spec.devices.iter().flat_map(|it| [&it.path_on_host, &it.path_in_container]);
    let mut all = single
        .into_iter()
        .chain(lists.into_iter().flatten())
        .chain(mounts)
        .chain(sysctls)
        .chain(devices);
    match all.find(|text| text.contains('\0')) {
        Some(text) => Err(invalid(format!("ContainerSpec: a zero byte in {text:?}"))),
        None => Ok(()),
    }
}

fn mount(mount: json::Mount) -> Result<Mount, ApiError> {
    let bind = mount.bind_options.unwrap_or_default();
    let volume = mount.volume_options.unwrap_or_default();
    let driver = volume.driver_config.unwrap_or_default();
    let tmpfs = mount.tmpfs_options.unwrap_or_default();
    let create_source = bind.create_mountpoint;
    let tmpfs_options = container_options::parse_tmpfs(&tmpfs.options);
    if !tmpfs_options.is_empty() && mount.r#type != "tmpfs" {
        return Err(invalid("TmpfsOptions.Options needs a mount of type \"tmpfs\""));
    }
    let kind = match mount.r#type.as_str() {
        "bind" => bind_kind(mount.source, mount.read_only, &bind)?,
        "" | "volume" => {
            if !matches!(driver.name.as_str(), "" | "local") {
                return Err(ApiError::unimplemented("volume drivers other than local"));
            }
            MountKind::Volume {
                name: mount.source,
                labels: volume.labels,
                no_copy: volume.no_copy,
                subpath: volume.subpath,
            }
        }
        "tmpfs" => {
            if !mount.source.is_empty() {
                return Err(invalid(
                    "invalid mount config for type \"tmpfs\": field Source must not be specified",
                ));
            }
            MountKind::Tmpfs {
                size_bytes: parse_non_negative(tmpfs.size_bytes, "tmpfs size")?,
                mode: tmpfs.mode,
            }
        }
        "image" | "cluster" | "npipe" => {
            return Err(ApiError::unimplemented(&format!("mounts of type {}", mount.r#type)));
        }
        other => return Err(invalid(format!("invalid MountType: \"{other}\""))),
    };
    if create_source && matches!(kind, MountKind::Volume { .. } | MountKind::Tmpfs { .. }) {
        return Err(invalid("BindOptions.CreateMountpoint needs a mount of type \"bind\""));
    }
    let driver_options = driver.options;
    if !driver_options.is_empty() && !matches!(kind, MountKind::Volume { .. }) {
        return Err(invalid("VolumeOptions.DriverConfig needs a mount of type \"volume\""));
    }
    let (target, read_only) = (mount.target, mount.read_only);
    Ok(Mount { target, read_only, kind, create_source, driver_options, tmpfs_options })
}

/// Parses the `bind-recursive` options, with Docker's rules for valid combinations.
fn bind_kind(
    source: String,
    read_only: bool,
    bind: &json::BindOptions,
) -> Result<MountKind, ApiError> {
    let propagation = Propagation::from_field(&bind.propagation)
        .ok_or_else(|| invalid(format!("invalid MountPropagation: \"{}\"", bind.propagation)))?;
    let (writable, forced) = (bind.read_only_non_recursive, bind.read_only_force_recursive);
    if !writable && !forced {
        return Ok(MountKind::Bind { source, propagation, non_recursive: bind.non_recursive });
    }
    let reject = |reason: &str| {
        Err(invalid(format!(
            "invalid mount config for type \"bind\": mount options conflict: {reason}"
        )))
    };
    if !read_only {
        return reject("ReadOnlyNonRecursive and ReadOnlyForceRecursive need ReadOnly");
    }
    if writable && forced {
        return reject("ReadOnlyNonRecursive and ReadOnlyForceRecursive");
    }
    if bind.non_recursive {
        return reject("NonRecursive excludes submounts, so they cannot be read-only or writable");
    }
    if forced && propagation != Propagation::Rprivate {
        return reject("ReadOnlyForceRecursive needs the propagation rprivate");
    }
    Ok(MountKind::BindReadOnly { source, propagation, recursive: forced })
}

/// Validates an `/etc/hosts` entry. Docker silently drops invalid ones.
fn host(line: String) -> Result<String, ApiError> {
    let mut fields = line.split_whitespace();
    let address = fields.next().unwrap_or("");
    if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
        return Err(invalid(format!("invalid IP address in add-host: \"{address}\"")));
    }
    match fields.next() {
        Some(_) => Ok(line),
        None => Err(invalid(format!("bad format for add-host: \"{line}\""))),
    }
}

fn dns(dns: json::DnsConfig) -> Result<Dns, ApiError> {
    let servers = dns.nameservers.iter().map(|text| {
        text.parse::<IpAddr>()
            .map_err(|_no_ip| invalid(format!("invalid IP address for a name server: {text}")))
    });
    Ok(Dns {
        servers: servers.collect::<Result<_, _>>()?,
        search: dns.search,
        options: dns.options,
    })
}

fn device(device: json::DeviceMapping) -> Result<Device, ApiError> {
    let absolute = |path: &str| path.starts_with('/') && !path.split('/').any(|part| part == "..");
    if !absolute(&device.path_on_host) {
        return Err(invalid(format!("'{}' is not an absolute path", device.path_on_host)));
    }
    let path_in_container = if device.path_in_container.is_empty() {
        device.path_on_host.clone()
    } else {
        device.path_in_container
    };
    if !absolute(&path_in_container) {
        return Err(invalid(format!("'{path_in_container}' is not an absolute path")));
    }
    let permissions = if device.cgroup_permissions.is_empty() {
        "rwm".to_owned()
    } else {
        device.cgroup_permissions
    };
    let mut seen = String::new();
    for letter in permissions.chars() {
        if !"rwm".contains(letter) || seen.contains(letter) {
            return Err(invalid(format!("invalid device mode: {permissions}")));
        }
        seen.push(letter);
    }
    Ok(Device { path_on_host: device.path_on_host, path_in_container, permissions })
}

fn health(config: json::HealthConfig) -> Result<Health, ApiError> {
    let time = |nanos: i64, field: &str| -> Result<Option<Span>, ApiError> {
        if nanos == 0 {
            return Ok(None);
        }
        if nanos < HEALTH_NANOS_MIN {
            return Err(invalid(format!(
                "ContainerSpec: {field} in HealthConfig cannot be less than 1ms"
            )));
        }
        parse_span(nanos, field).map(Some)
    };
    let retries = u32::try_from(config.retries)
        .map_err(|_range| invalid("ContainerSpec: Retries in HealthConfig cannot be negative"))?;
    Ok(Health {
        test: config.test,
        interval: time(config.interval, "Interval")?,
        timeout: time(config.timeout, "Timeout")?,
        retries: Some(retries).filter(|retries| *retries != 0),
        start_period: time(config.start_period, "StartPeriod")?,
        start_interval: time(config.start_interval, "StartInterval")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_mount_options_are_rejected_by_name() {
        let plain = json::Mount { r#type: "bind".to_owned(), ..json::Mount::default() };
        assert!(mount(plain.clone()).is_ok());
        let create = json::BindOptions { create_mountpoint: true, ..json::BindOptions::default() };
        let create = json::Mount { bind_options: Some(create), ..plain.clone() };
        assert_eq!(crate::convert::container::mount(&mount(create.clone()).unwrap()), create);
        let options = json::TmpfsOptions {
            options: vec![vec!["exec".to_owned()]],
            ..json::TmpfsOptions::default()
        };
        for (request, name) in [
            (json::Mount { r#type: "volume".to_owned(), ..create }, "CreateMountpoint"),
            (json::Mount { tmpfs_options: Some(options), ..plain }, "TmpfsOptions.Options"),
        ] {
            let error = mount(request).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn driver_options_are_read_back_and_need_a_volume() {
        let text = r#"{"Type": "volume", "Source": "v", "VolumeOptions": {"DriverConfig":
            {"Name": "local", "Options": {"type": "tmpfs", "device": "tmpfs"}}}}"#;
        let request: json::Mount = serde_json::from_str(text).unwrap();
        assert_eq!(crate::convert::container::mount(&mount(request.clone()).unwrap()), request);
        let error = mount(json::Mount { r#type: "bind".to_owned(), ..request }).unwrap_err();
        assert!(error.to_string().contains("DriverConfig needs"), "{error}");
    }

    #[test]
    fn recursive_read_only_options_round_trip_or_are_rejected() {
        let request = |read_only, writable, forced, change: fn(&mut json::BindOptions)| {
            let mut bind = json::BindOptions {
                read_only_non_recursive: writable,
                read_only_force_recursive: forced,
                ..json::BindOptions::default()
            };
            change(&mut bind);
            let (r#type, source) = ("bind".to_owned(), "/a".to_owned());
            let bind_options = Some(bind).filter(|bind| *bind != json::BindOptions::default());
            json::Mount { r#type, source, read_only, bind_options, ..json::Mount::default() }
        };
        for (writable, forced) in [(false, false), (true, false), (false, true)] {
            let request = request(true, writable, forced, |_| {});
            let parsed = mount(request.clone()).unwrap();
            let is_plain = matches!(parsed.kind, MountKind::Bind { .. });
            assert_eq!(is_plain, !writable && !forced);
            assert_eq!(crate::convert::container::mount(&parsed), request, "round trip");
        }
        for (request, reason) in [
            (request(false, true, false, |_| {}), "need ReadOnly"),
            (request(true, true, true, |_| {}), "ReadOnlyNonRecursive and ReadOnlyForceRecursive"),
            (request(true, false, true, |it| it.non_recursive = true), "NonRecursive excludes"),
            (request(true, false, true, |it| it.propagation = "rslave".into()), "rprivate"),
        ] {
            let error = mount(request).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
