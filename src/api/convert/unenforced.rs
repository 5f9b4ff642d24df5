//! Refuses the settings of a service that would restrict access, but that skep does not enforce.
//!
//! Earlier releases stored them with a warning. A service that already has one may keep it, so that
//! it can still be scaled, updated and rolled back.

use std::net::Ipv6Addr;

use skep_logic::view::View;
use skep_model::engine::container_spec::{ContainerSpec, Mount};
use skep_model::engine::service::{PortConfig, ServiceSpec};
use skep_model::network_options::check_driver_option;
use skep_model::problem::Problem;

use super::{as_written, service};
use crate::errors::ApiError;

/// # Errors
/// For the first such setting that the stored service of the same name lacks.
pub(super) fn check(requested: &ServiceSpec, view: &View) -> Result<(), ApiError> {
    let problems = find(requested);
    if problems.is_empty() {
        return Ok(());
    }
    let current = view.services.iter().find(|it| it.spec.name.as_str() == requested.name);
    let stored = current.map_or_else(Vec::new, |current| {
        find(&as_written::restore(
            service::normalised_spec(&current.spec),
            &current.spec.as_written,
        ))
    });
    match problems.into_iter().find(|problem| !stored.contains(problem)) {
        Some(problem) => Err(ApiError::invalid(problem)),
        None => Ok(()),
    }
}

fn find(spec: &ServiceSpec) -> Vec<Problem> {
    let attachments = spec.task_template.networks.iter().chain(&spec.networks);
    let options = attachments.flat_map(|attachment| &attachment.driver_opts);
    let mut problems: Vec<_> =
        options.filter_map(|(key, value)| check_driver_option(key, value).err()).collect();
    if let Some(container) = &spec.task_template.container_spec {
        problems.extend(security_profile(container));
        problems.extend(container.mounts.iter().filter_map(misplaced_mount_option));
    }
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    problems.extend(ports.filter_map(ipv6_only_port));
    problems
}

/// In Docker, the address `[::]` closes a port to IPv4 clients.
fn ipv6_only_port(port: &PortConfig) -> Option<Problem> {
    (port.host_ip.parse() == Ok(Ipv6Addr::UNSPECIFIED)).then(|| {
        Problem::new(format!(
            "skep cannot close port {} on [::] to IPv4 clients",
            port.published_port
        ))
        .advise(
            "publish it once without an address to accept IPv4 and IPv6, or name one IPv6 address \
             of the node",
        )
    })
}

fn security_profile(container: &ContainerSpec) -> Option<Problem> {
    let privileges = container.privileges.as_ref()?;
    let mut profiles = privileges.seccomp.iter().chain(&privileges.app_armor);
    profiles.any(|it| !it.profile.is_empty()).then(|| {
        Problem::new("skep cannot enforce a custom security Profile")
            .advise("remove it, and the container gets the default profile")
    })
}

/// A restriction among the options for another type of mount.
fn misplaced_mount_option(mount: &Mount) -> Option<Problem> {
    let kind = if mount.r#type.is_empty() { "volume" } else { &mount.r#type };
    let bind = mount.bind_options.clone().unwrap_or_default();
    let has_subpath = mount.volume_options.as_ref().is_some_and(|it| !it.subpath.is_empty());
    let has_mode = mount.tmpfs_options.as_ref().is_some_and(|it| it.mode != 0);
    let options = [
        ("BindOptions.NonRecursive", "bind", bind.non_recursive),
        ("BindOptions.ReadOnlyForceRecursive", "bind", bind.read_only_force_recursive),
        ("VolumeOptions.Subpath", "volume", has_subpath),
        ("TmpfsOptions.Mode", "tmpfs", has_mode),
    ];
    let (name, needed, _) =
        options.into_iter().find(|(_, needed, is_set)| *is_set && *needed != kind)?;
    let cause = format!("{name} does not apply to the {kind} mount {:?}", mount.target);
    Some(Problem::new(cause).advise(format!("remove it, or use a mount of type {needed:?}")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use skep_model::fixture;
    use skep_model::service::Service;

    use super::*;
    use crate::convert::service_spec;

    fn spec(name: &str, mut container: Value) -> ServiceSpec {
        container["Image"] = json!("a");
        let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}});
        serde_json::from_value(spec).unwrap()
    }

    fn mount(kind: &str, options: &str, values: &Value) -> Value {
        let source = if kind == "bind" { "/a" } else { "a" };
        json!({"Mounts": [{"Type": kind, "Source": source, "Target": "/a", options: values}]})
    }

    #[test]
    fn a_restriction_without_effect_is_refused_by_name() {
        let profile = json!({"Privileges": {"Seccomp": {"Profile": "e30="}}});
        for (container, name) in [
            (profile, "Profile"),
            (mount("bind", "VolumeOptions", &json!({"Subpath": "b"})), "Subpath"),
            (mount("bind", "TmpfsOptions", &json!({"Mode": 0o700})), "Mode"),
            (mount("", "BindOptions", &json!({"NonRecursive": true})), "NonRecursive"),
        ] {
            let error = check(&spec("web", container), &View::default()).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains("remove it"), "{error}");
        }
        let harmless = mount("bind", "VolumeOptions", &json!({"NoCopy": true}));
        check(&spec("web", harmless), &View::default()).unwrap();
    }

    #[test]
    fn only_the_service_that_has_such_a_setting_may_keep_it() {
        let subpath = mount("bind", "VolumeOptions", &json!({"Subpath": "b"}));
        let written = spec("web", subpath.clone());
        let mut stored = service_spec::parse(written.clone(), &[]).unwrap().into_spec();
        let mut view = View::default();
        stored.as_written = as_written::record(&written, &service::normalised_spec(&stored));
        view.services.push(Arc::new(Service { spec: stored, ..fixture::service() }));

        check(&written, &view).unwrap();
        check(&spec("other", subpath), &view).unwrap_err();
        let another_setting = mount("bind", "TmpfsOptions", &json!({"Mode": 0o700}));
        check(&spec("web", another_setting), &view).unwrap_err();
    }
}
