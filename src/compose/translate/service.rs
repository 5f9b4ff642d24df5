//! Assembles the spec of each service, and its dependencies.

use std::collections::BTreeSet;

use skep_model::dependency::Condition;
use skep_model::dependency::Dependency;
use skep_model::engine::Driver;
use skep_model::engine::service::{EndpointSpec, ServiceSpec};
use skep_model::engine::task::TaskSpec;
use skep_model::image::platform::Platform;
use skep_model::label;
use skep_model::name::Name;
use skep_model::problem::Problem;

use super::field::Field;
use super::{
    Scope, addresses, build, container, defaults, deploy, mounts, networks, payloads, sharing,
};
use crate::stack::{Defaults, ResolveImage, Service};

const LOG_DRIVERS: [&str; 3] = ["json-file", "local", "none"];
const LOG_OPTIONS: [&str; 2] = ["max-size", "max-file"];

pub(super) fn translate_all(scope: &Scope<'_>) -> Vec<Service> {
    let fields = scope.services();
    let dependencies: Vec<_> = fields.iter().map(|(_, it)| dependencies(scope, it)).collect();
    let awaited = dependencies.iter().flatten().filter(|it| it.condition == Condition::Completed);
    let jobs: BTreeSet<String> = awaited.map(|it| it.service.clone()).collect();
    let links = networks::Links::collect(scope);
    let mut services = Vec::new();
    for ((key, field), depends_on) in fields.iter().zip(dependencies) {
        let name = scope.service_name(key);
        if let Err(error) = Name::new(&name) {
            field.error(
                Problem::new(format!("invalid service name {name:?}: {error}")).about(&name),
            );
        }
        let is_job = jobs.contains(&name);
        let mut service = translate(scope, field, key, is_job);
        let attachments = networks::attachments(scope, field, key, &links);
        let ports = networks::ports(field, &attachments);
        service.spec.endpoint_spec.get_or_insert_default().ports = ports;
        service.spec.task_template.networks = attachments;
        service.depends_on = depends_on;
        if scope.defaults == Defaults::Compose {
            super::hooks::record(field, &mut service.spec.deployment);
            // `up` reads this key from the project.
            field.get("attach");
            defaults::apply_compose(scope, key, &mut service);
        } else {
            defaults::apply_swarm(field, &mut service);
        }
        services.push(service);
    }
    mounts::inherit(scope, &mut services);
    sharing::link(scope, &mut services);
    addresses::reserve(scope, &mut services);
    services
}

fn translate(scope: &Scope<'_>, field: &Field<'_>, key: &str, is_job: bool) -> Service {
    let (deploy, extensions) = (field.get("deploy"), field.get("x-skep"));
    let (mounts, mut local_paths, standbys) = mounts::translate(scope, field, key);
    let shared_binds = extensions.as_ref().is_some_and(|it| it.flag("shared_binds"));
    if shared_binds {
        local_paths.clear();
    }
    let mut container = container::translate(scope, field);
    let is_built = container.image.is_empty();
    if is_built {
        container.image = build::default_image(scope.stack, key);
    }
    let on_unhealthy =
        extensions.as_ref().and_then(|it| it.choice("on_unhealthy", &["keep", "replace"]));
    container.keep_unhealthy =
        on_unhealthy.map_or(scope.defaults == Defaults::Compose, |it| it == "keep");
    container.allow_link_local = extensions.as_ref().and_then(|it| it.boolean("allow_link_local"));
    container.mounts = mounts;
    container.secrets = payloads::secrets(scope, field);
    container.configs = payloads::configs(scope, field);
    let mut labels = scope.labels(deploy.as_ref());
    label::FILE_IMAGE.set(&mut labels, &container.image);
    let (schedule, time_zone) = deploy::schedule(field, is_job);
    let mode = deploy::mode(field, is_job || !schedule.is_empty());
    let is_job = mode.replicated_job.is_some() || mode.global_job.is_some();
    let rollout = |key| deploy::update_config(&deploy.as_ref()?.get(key)?, is_job);
    let on_disconnect = extensions.and_then(|it| it.choice("on_disconnect", &["keep", "stop"]));
    let endpoint_mode =
        deploy.as_ref().and_then(|it| it.choice("endpoint_mode", &["vip", "dnsrr"]));
    let restart_policy = deploy::restart_policy(field, is_job, scope.defaults);
    let update_config = rollout("update_config");
    let update_config = update_config
        .or_else(|| deploy::single_task_update(&mode, &restart_policy, scope.defaults));
    let spec = ServiceSpec {
        name: scope.service_name(key),
        labels,
        task_template: TaskSpec {
            container_spec: Some(container),
            resources: Some(deploy::resources(field)),
            restart_policy: Some(restart_policy),
            placement: Some(deploy::placement(field)),
            log_driver: field.get("logging").map(|logging| log_driver(&logging)),
            on_disconnect: on_disconnect.unwrap_or_default().to_owned(),
            ..TaskSpec::default()
        },
        mode,
        update_config,
        deployment: standbys.deployment(),
        schedule,
        time_zone,
        rollback_config: rollout("rollback_config"),
        endpoint_spec: Some(EndpointSpec {
            mode: endpoint_mode.unwrap_or_default().to_owned(),
            ports: Vec::new(),
        }),
        ..ServiceSpec::default()
    };
    let (origin, build) = (field.origin(), build::translate(scope, field));
    Service {
        origin,
        spec,
        resolve_image: field.get("pull_policy").and_then(|policy| resolve_image(&policy)),
        platform: field.text("platform").and_then(|text| Platform::parse(&text)),
        local_paths,
        standbys: standbys.requested,
        shared_binds,
        build,
        is_built,
        is_skipped: !field.is_needed,
        ..Service::default()
    }
}

fn dependencies(scope: &Scope<'_>, service: &Field<'_>) -> Vec<Dependency> {
    let mut found = Vec::new();
    for (key, field) in service.get("depends_on").map(|it| it.entries()).unwrap_or_default() {
        let dependency = Dependency {
            service: scope.service_name(key),
            condition: Condition::from_name(
                field.choice("condition", &Condition::NAMES).unwrap_or_default(),
            ),
            required: field.boolean("required").unwrap_or(true),
            restart: field.flag("restart"),
        };
        // An optional dependency may belong to an inactive profile.
        if scope.root.node.get("services").is_some_and(|all| all.get(key).is_some()) {
            found.push(dependency);
        }
    }
    // The loader, like Compose, implies no dependency for `container:NAME`.
    for service in
        sharing::targets(scope, service.node).into_iter().map(|it| scope.service_name(it))
    {
        if found.iter().all(|it| it.service != service) {
            found.push(Dependency {
                service,
                condition: Condition::Started,
                required: true,
                restart: true,
            });
        }
    }
    found
}

fn resolve_image(policy: &Field<'_>) -> Option<ResolveImage> {
    let parsed = ResolveImage::from_policy(&policy.as_text()?);
    if parsed.is_none() {
        policy.ignore("use always, missing, never or build");
    }
    parsed
}

fn log_driver(logging: &Field<'_>) -> Driver {
    let name = logging.text("driver").unwrap_or_else(|| LOG_DRIVERS[0].to_owned());
    if !LOG_DRIVERS.contains(&name.as_str()) {
        // The daemon stores the driver, and warns that it has no effect.
        return Driver { name, options: logging.text_map("options") };
    }
    let mut driver = Driver { name, ..Driver::default() };
    for (key, option) in logging.get("options").map(|it| it.entries()).unwrap_or_default() {
        if LOG_OPTIONS.contains(&key) {
            driver.options.extend(option.as_text().map(|value| (key.to_owned(), value)));
        } else {
            option.ignore("only max-size and max-file have an effect");
        }
    }
    driver
}
