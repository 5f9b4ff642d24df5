//! Keeps the names of containers unique in the cluster. Commands and scripts find them by name.

use skep_compose::diagnostic::Diagnostics;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::kind::ServiceKind;
use skep_model::problem::Problem;

use super::services::ServicePlan;
use crate::deploy::removal::Removal;
use crate::deploy::spec::{declared_name, key_of, stack_of};

/// The name that the service gives its first container, unless skep generates it.
fn of(spec: &ServiceSpec) -> Option<String> {
    if let Some(name) = declared_name(spec) {
        Some(name.to_owned())
    } else if spec.kind() == ServiceKind::Compose {
        Some(format!("{}-{}-1", stack_of(&spec.labels)?, key_of(spec)))
    } else {
        None
    }
}

/// Whether one of the service's containers has this name.
pub(crate) fn includes(spec: &ServiceSpec, name: &str) -> bool {
    let replicas = spec.mode.replicated.as_ref().and_then(|it| it.replicas).unwrap_or(1);
    let is_later = |(start, slot): (&str, &str)| {
        slot.parse().is_ok_and(|it: u64| it <= replicas) && of(spec) == Some(format!("{start}-1"))
    };
    of(spec).as_deref() == Some(name)
        || (replicas > 1 && name.rsplit_once('-').is_some_and(is_later))
}

fn describe(holder: &ServiceSpec) -> String {
    match stack_of(&holder.labels) {
        _ if holder.kind().is_standalone() => "a container of 'run'".to_owned(),
        Some(project) => format!("service {} of project {project}", key_of(holder)),
        None => format!("service {}", holder.name),
    }
}

/// The error for a name that `holder` has.
pub(crate) fn conflict(name: &str, holder: &ServiceSpec) -> Problem {
    let command = match holder.kind().is_compose() && holder.mode.count() == Some(1) {
        true => format!("rm -f {name}"),
        false => format!("service rm {}", holder.name),
    };
    Problem::new(format!("the container name {name:?} is already in use by {}", describe(holder)))
        .about(&holder.name)
        .mention("choose another, or run", format!("skep {command}"))
}

/// Refuses a new duplicate, and warns of one that exists.
pub(super) fn check(
    services: &[ServicePlan],
    deployed: &[Service],
    pruned: &[Removal],
    diagnostics: &mut Diagnostics,
) {
    let written = || services.iter().filter(|it| !it.desired.is_skipped);
    let remains = |other: &&Service| {
        pruned.iter().all(|it| it.id != other.id)
            && written().all(|it| it.name() != other.spec.name)
    };
    let others = deployed.iter().filter(remains).map(|it| (&it.spec, false));
    let all = others.chain(written().map(|it| (&it.desired.spec, true)));
    let all = Vec::from_iter(all);
    for service in written().filter(|it| it.desired.spec.kind().is_compose()) {
        let (origin, spec) = (&service.desired.origin, &service.desired.spec);
        let Some(name) = of(spec) else { continue };
        let mut earlier = all.iter().take_while(|it| it.0.name != spec.name);
        let Some((holder, is_written)) = earlier.find(|it| includes(it.0, &name)) else {
            continue;
        };
        let has_it = |service: &str| {
            deployed.iter().any(|it| it.spec.name == service && includes(&it.spec, &name))
        };
        let other = key_of(holder);
        if has_it(&spec.name) && has_it(&holder.name) {
            let message = format!(
                "{} has the container name {name:?} too, so commands cannot use it: change one",
                describe(holder)
            );
            origin.warning(diagnostics, message);
        } else if *is_written {
            origin.error(
                diagnostics,
                format!("service {other} has the same container_name: change one"),
            );
        } else if stack_of(&holder.labels) == stack_of(&spec.labels) && !holder.kind().is_one_off()
        {
            let message = Problem::new(format!(
                "the container name {name:?} is already in use by service {other}"
            ))
            .run("if this one replaces it, run", "skep compose up -d --remove-orphans");
            origin.error(diagnostics, message);
        } else {
            origin.error(diagnostics, conflict(&name, holder));
        }
    }
}
