//! Scheduling settings: the `deploy` section, and the service-level keys that duplicate it.
//! Where both are given, `deploy` wins.
//!
//! `platform` becomes a constraint. A 64-bit node satisfies a 32-bit platform of its family.

use skep_base::units::NANO_CPUS;
use skep_model::engine::Empty;
use skep_model::engine::service::{ReplicatedJob, ReplicatedService, ServiceMode, UpdateConfig};
use skep_model::engine::task::{
    DiscreteGenericResource, GenericResource, Limit, Placement, PlacementPreference,
    ResourceRequirements, Resources, RestartPolicy, SpreadOver,
};

use super::field::Field;
use crate::stack::{ARCHITECTURE_CONSTRAINT, Defaults};

/// The kernel's default for `cpu_period`, in microseconds.
const CPU_PERIOD: i64 = 100_000;

/// `is_awaited`: another service waits for this one to complete, which makes it a job.
pub(super) fn mode(service: &Field<'_>, is_awaited: bool) -> ServiceMode {
    let deploy = service.get("deploy");
    let modes = ["replicated", "global", "replicated-job", "global-job"];
    let mode = deploy.as_ref().and_then(|it| it.choice("mode", &modes)).unwrap_or("replicated");
    let count = deploy.and_then(|it| it.get("replicas")).or(service.get("scale"));
    let is_job = is_awaited || mode.ends_with("-job");
    let mut result = ServiceMode::default();
    if mode.starts_with("global") {
        if let Some(count) = count {
            count.ignore("a global service has one task on each node");
        }
        *(if is_job { &mut result.global_job } else { &mut result.global }) = Some(Empty {});
        return result;
    }
    let replicas = Some(count.and_then(|count| count.as_number()).unwrap_or(1));
    if is_job {
        let job = ReplicatedJob { max_concurrent: replicas, total_completions: replicas };
        result.replicated_job = Some(job);
    } else {
        result.replicated = Some(ReplicatedService { replicas });
    }
    result
}

/// The cron expression and the time zone from `x-skep`. `is_awaited` is as for [`mode`].
pub(super) fn schedule(service: &Field<'_>, is_awaited: bool) -> (String, String) {
    let Some(extensions) = service.get("x-skep") else { return Default::default() };
    let expression = extensions.text("schedule").unwrap_or_default();
    match extensions.get("schedule") {
        Some(field) if expression.is_empty() => {
            field.error("write a cron expression, such as \"30 3 * * *\"")
        }
        Some(field) if is_awaited => field.error(
            "another service waits for this job to complete, but a deploy does not run a scheduled \
             job: remove that condition from depends_on",
        ),
        Some(_) | None => {}
    }
    (expression, extensions.text("time_zone").unwrap_or_default())
}

/// Without any setting, a job runs once, and a Compose service runs again only after an interruption.
/// Under Swarm's defaults, a service with a `deploy` section always restarts. Any other may be a
/// command that should run once, so it restarts only after a failure.
pub(super) fn restart_policy(
    service: &Field<'_>,
    is_job: bool,
    defaults: Defaults,
) -> RestartPolicy {
    let deploy = service.get("deploy");
    let default = match (is_job, defaults, &deploy) {
        (true, ..) | (false, Defaults::Compose, _) => "none",
        (false, Defaults::Swarm, Some(_)) => "any",
        (false, Defaults::Swarm, None) => "on-failure",
    };
    let short = service.get("restart").and_then(|restart| restart.parse(parse_restart));
    let (condition, max_attempts) = short.unwrap_or((default, None));
    let Some(policy) = deploy.and_then(|deploy| deploy.get("restart_policy")) else {
        return RestartPolicy {
            condition: condition.to_owned(),
            max_attempts,
            on_interruption: short.is_none() && !is_job && defaults == Defaults::Compose,
            ..Default::default()
        };
    };
    let explicit = policy.choice("condition", &["any", "on-failure", "none"]);
    RestartPolicy {
        condition: explicit.or(short.map(|_| condition)).unwrap_or("any").to_owned(),
        delay: policy.duration("delay"),
        max_attempts: policy.number("max_attempts").or(max_attempts),
        window: policy.duration("window"),
        on_interruption: false,
    }
}

fn parse_restart(text: &str) -> Result<(&'static str, Option<u64>), String> {
    let attempts = text.strip_prefix("on-failure:").and_then(|count| count.parse().ok());
    match text {
        "no" | "false" => Ok(("none", None)),
        "always" | "unless-stopped" => Ok(("any", None)),
        "on-failure" => Ok(("on-failure", None)),
        _ if attempts.is_some() => Ok(("on-failure", attempts)),
        _ => {
            Err(format!("{text:?} is not valid: use no, always, unless-stopped or on-failure[:N]"))
        }
    }
}

pub(super) fn update_config(config: &Field<'_>, is_job: bool) -> Option<UpdateConfig> {
    if is_job {
        config.ignore("the service is a job, which runs again instead of being updated");
        return None;
    }
    let action = config.choice("failure_action", &["pause", "continue", "rollback"]);
    let order = config.choice("order", &["stop-first", "start-first"]);
    Some(UpdateConfig {
        parallelism: config.number("parallelism").unwrap_or(1),
        delay: config.duration("delay").unwrap_or_default(),
        failure_action: action.unwrap_or_default().to_owned(),
        monitor: config.duration("monitor"),
        max_failure_ratio: config.number("max_failure_ratio").unwrap_or_default(),
        order: order.unwrap_or_default().to_owned(),
    })
}

/// The update settings of a single task that may exit for good, or that has Compose's defaults. Its
/// exit would otherwise pause the update, although there is no other replica to protect.
pub(super) fn single_task_update(
    mode: &ServiceMode,
    restart: &RestartPolicy,
    defaults: Defaults,
) -> Option<UpdateConfig> {
    let is_single = mode.replicated.as_ref().is_some_and(|mode| mode.replicas == Some(1));
    (is_single && (restart.condition != "any" || defaults == Defaults::Compose)).then(|| {
        UpdateConfig {
            parallelism: 1,
            failure_action: "continue".to_owned(),
            ..UpdateConfig::default()
        }
    })
}

pub(super) fn resources(service: &Field<'_>) -> ResourceRequirements {
    let section = |key| service.get("deploy")?.get("resources")?.get(key);
    let (limits, reserved) = (section("limits"), section("reservations"));
    let (limits, reserved) = (limits.as_ref(), reserved.as_ref());
    let period = service.number("cpu_period").filter(|period| *period > 0).unwrap_or(CPU_PERIOD);
    let quota = service.number::<i64>("cpu_quota").filter(|quota| *quota > 0);
    let cpus = service.cpus("cpus").or(quota.map(|it| it.saturating_mul(NANO_CPUS) / period));
    let memory = limits.and_then(|it| it.bytes("memory")).or(service.bytes("mem_limit"));
    let pids = limits.and_then(|it| it.number("pids")).or(service.number("pids_limit"));
    let reserved_memory = reserved.and_then(|it| it.bytes("memory"));
    let generic = reserved.map(|it| it.list("generic_resources")).unwrap_or_default();
    ResourceRequirements {
        limits: Some(Limit {
            nano_cpus: limits.and_then(|it| it.cpus("cpus")).or(cpus).unwrap_or_default(),
            memory_bytes: memory.unwrap_or_default(),
            // -1 means no limit.
            pids: pids.unwrap_or(0_i64).max(0),
        }),
        reservations: Some(Resources {
            nano_cpus: reserved.and_then(|it| it.cpus("cpus")).unwrap_or_default(),
            memory_bytes: reserved_memory.or(service.bytes("mem_reservation")).unwrap_or_default(),
            generic_resources: generic.iter().filter_map(generic_resource).collect(),
        }),
    }
}

fn generic_resource(item: &Field<'_>) -> Option<GenericResource> {
    let spec = item.get("discrete_resource_spec")?;
    let discrete = DiscreteGenericResource {
        kind: spec.text("kind").unwrap_or_default(),
        value: spec.number("value").unwrap_or_default(),
    };
    Some(GenericResource { discrete_resource_spec: Some(discrete), named_resource_spec: None })
}

pub(super) fn placement(service: &Field<'_>) -> Placement {
    let mut placement = Placement::default();
    if let Some(explicit) = service.get("deploy").and_then(|deploy| deploy.get("placement")) {
        placement.constraints = explicit.texts("constraints");
        placement.max_replicas = explicit.number("max_replicas_per_node").unwrap_or_default();
        for spread_descriptor in
            explicit.list("preferences").iter().filter_map(|it| it.text("spread"))
        {
            let spread = Some(SpreadOver { spread_descriptor });
            placement.preferences.push(PlacementPreference { spread });
        }
    }
    let platform = service.text("platform").unwrap_or_default();
    let architecture = platform.split('/').find(|part| !matches!(*part, "" | "linux"));
    // skep emulates no other architecture, but a 64-bit node runs the 32-bit programs of its family.
    let conditions = match architecture {
        Some("arm") => vec!["!=amd64".to_owned()],
        Some("386") => vec!["!=arm".to_owned(), "!=arm64".to_owned()],
        other => Vec::from_iter(other.map(|it| format!("=={it}"))),
    };
    placement
        .constraints
        .extend(conditions.iter().map(|it| format!("{ARCHITECTURE_CONSTRAINT}{it}")));
    placement
}
