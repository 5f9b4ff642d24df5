//! Turns a client's service spec into the stored one, with its written values and its warnings.

use std::net::Ipv4Addr;

use serde_json::Value;
use skep_logic::view::View;
use skep_model::engine::Driver;
use skep_model::engine::container_spec::{ContainerSpec, Mount};
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::NetworkAttachmentConfig;
use skep_model::problem::Problem;
use skep_model::protocol::route::ANY_IPV4;
use skep_model::service::{Port, cron_dialects};
use skep_model::spec_check::ValidSpec;

use super::node::LOG_DRIVERS;
use super::service_spec;
use super::validate::invalid;
use super::{as_written, egress, service, unenforced};
use crate::errors::ApiError;

/// The options of the supported log drivers that have an effect.
const LOG_OPTIONS: [&str; 2] = ["max-file", "max-size"];

/// Parses and validates a spec, and adds a warning for each of its settings that has no effect.
///
/// # Errors
/// With Docker's message for the first invalid field.
pub fn parse(
    mut written: ServiceSpec,
    view: &View,
    warnings: &mut Vec<Problem>,
) -> Result<ValidSpec, ApiError> {
    unenforced::check(&written, view)?;
    let mut spec = service_spec::parse(written.clone(), &view.networks)?.into_spec();
    let container = written.task_template.container_spec.as_ref();
    egress::apply(&mut spec, container.and_then(|it| it.allow_link_local), view, warnings)?;
    if egress::is_supported(view) {
        restrict_to_ipv4(&mut spec.endpoint.ports);
    }
    spec.data_guards = super::data_guards::choose(&written, &spec, view);
    let normalised = service::normalised_spec(&spec);
    let is_legacy = written.task_template.networks.is_empty() && !written.networks.is_empty();
    let networks =
        if is_legacy { &mut written.networks } else { &mut written.task_template.networks };
    // As in Docker, a network's name reads back as its ID.
    for (network, resolved) in networks.iter_mut().zip(&normalised.task_template.networks) {
        network.target.clone_from(&resolved.target);
    }
    let mut ineffective =
        Vec::from_iter(networks.iter().find_map(NetworkAttachmentConfig::warning));
    ineffective.extend(task_warnings(&written));
    warnings.extend(ineffective.into_iter().map(Problem::new));
    // A supported driver is always stored, even with options that have no effect.
    warnings.extend(cron_dialects::warning(&written.schedule).map(Problem::new));
    warnings.extend(
        written.task_template.log_driver.as_ref().and_then(log_options_warning).map(Problem::new),
    );

    let mut written = as_written::to_value(&written);
    if is_legacy {
        written["TaskTemplate"]["Networks"] = Value::Null;
    }
    spec.as_written = as_written::record(&written, &normalised);
    // The size limit covers the written values too.
    spec.validate().map_err(|bad| invalid(bad.to_string()))
}

/// Makes 0.0.0.0 exclude IPv6, as it does in Docker. Nodes enforce this from the same feature level as
/// the egress restriction.
fn restrict_to_ipv4(ports: &mut [Port]) {
    for port in ports.iter_mut().filter(|it| it.host_ip == Some(Ipv4Addr::UNSPECIFIED.into())) {
        port.host_ip = Some(ANY_IPV4);
    }
}

fn task_warnings(spec: &ServiceSpec) -> Vec<String> {
    let task = &spec.task_template;
    let mut warnings = Vec::from_iter(task.log_driver.as_ref().and_then(log_driver_warning));
    let reservations = task.resources.iter().flat_map(|it| &it.reservations);
    let mut generic = reservations.flat_map(|it| &it.generic_resources);
    if let Some(named) = generic.find_map(|it| it.named_resource_spec.as_ref()) {
        warnings.push(format!(
            "reserving the generic resource {:?} by name has no effect: reserve a number of units",
            named.kind
        ));
    }
    warnings.extend(task.container_spec.iter().flat_map(container_warnings));
    warnings
}

fn log_driver_warning(driver: &Driver) -> Option<String> {
    match driver.name.as_str() {
        "" if driver.options.is_empty() => None,
        "" => Some("log options have no effect without a log driver: use json-file".to_owned()),
        name if LOG_DRIVERS.contains(&name) => None,
        name => Some(format!(
            "the log driver {name:?} has no effect: logs stay on the task's node, as with json-file"
        )),
    }
}

fn log_options_warning(driver: &Driver) -> Option<String> {
    let names = driver.options.keys().map(String::as_str);
    let ignored: Vec<_> = names.filter(|name| !LOG_OPTIONS.contains(name)).collect();
    (LOG_DRIVERS.contains(&driver.name.as_str()) && !ignored.is_empty()).then(|| {
        format!("only the log options max-size and max-file have an effect, not {ignored:?}")
    })
}

fn container_warnings(container: &ContainerSpec) -> Vec<String> {
    let mut warnings: Vec<_> = container.mounts.iter().filter_map(mount_warning).collect();
    let mut profiles =
        container.privileges.iter().flat_map(|it| it.seccomp.iter().chain(&it.app_armor));
    if profiles.any(|it| !it.profile.is_empty()) {
        warnings.push("the custom security Profile has no effect: remove it".to_owned());
    }
    warnings
}

fn mount_warning(mount: &Mount) -> Option<String> {
    fn is_set<T: Default + PartialEq>(options: Option<&T>) -> bool {
        options.is_some_and(|options| *options != T::default())
    }
    let kind = if mount.r#type.is_empty() { "volume" } else { &mount.r#type };
    let fields = [
        ("Consistency", !matches!(mount.consistency.as_str(), "" | "default" | "consistent")),
        ("BindOptions", kind != "bind" && is_set(mount.bind_options.as_ref())),
        ("VolumeOptions", kind != "volume" && is_set(mount.volume_options.as_ref())),
        ("TmpfsOptions", kind != "tmpfs" && is_set(mount.tmpfs_options.as_ref())),
    ];
    let ignored: Vec<_> =
        fields.into_iter().filter_map(|(name, is_ignored)| is_ignored.then_some(name)).collect();
    (!ignored.is_empty()).then(|| {
        let (target, ignored) = (&mount.target, ignored.join(", "));
        format!("these settings of the {kind} mount {target:?} have no effect: {ignored}")
    })
}
