//! The notes and warnings that a deploy prints about its plan.

use skep_compose::stack::{Defaults, Stack};
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::problem::Problem;
use skep_model::service::sharing::SERVICE_PREFIX;

use super::services::ServicePlan;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::options::DeployOptions;
use crate::deploy::spec::{image_of, network_mode};
use crate::error::CliError;

/// Prints `warnings`, and those about the deploy as a whole.
pub(super) fn warn(
    ctx: &mut Context,
    stack: &Stack,
    services: &[ServicePlan],
    mut warnings: Vec<String>,
    options: &DeployOptions,
) -> Result<(), CliError> {
    warnings.extend(defaults_warning(stack.defaults_warning.clone(), services));
    warnings.iter().try_for_each(|it| ctx.print_error(&format!("WARNING: {it}")))?;
    if options.with_registry_auth && stack.defaults == Defaults::Swarm {
        warn_without_login(ctx, services)?;
    }
    Ok(())
}

/// Warns if no service has a registry login, with one image as the example.
fn warn_without_login(ctx: &mut Context, services: &[ServicePlan]) -> Result<(), CliError> {
    if services.iter().all(|it| it.registry_auth.is_none()) {
        let images = services.iter().map(|it| image_of(&it.desired.spec));
        let image = images.max_by_key(|image| image.matches('/').count());
        registry_auth::requested_header(ctx, image.unwrap_or_default())?;
    }
    Ok(())
}

/// The warning for a `stack deploy` that changes services of a file or a project for Compose.
fn defaults_warning(of_file: Option<String>, services: &[ServicePlan]) -> Option<String> {
    let is_switched = |service: &ServicePlan| {
        service.current.iter().any(|it| it.spec.kind().is_compose())
            && !service.desired.spec.kind().is_compose()
    };
    let switch = "the stack was deployed with 'compose up', and now restarts with the defaults of \
                  'stack deploy': see 'skep help compose'";
    if services.iter().any(is_switched) {
        return Some(switch.to_owned());
    }
    if services.iter().any(ServicePlan::needs_write) { of_file } else { None }
}

pub(super) fn service_notes(service: &ServicePlan) -> impl Iterator<Item = Problem> {
    digest_note(service).into_iter().chain(kill_switch_note(service))
}

/// The note for a service whose tag now means another image.
fn digest_note(service: &ServicePlan) -> Option<Problem> {
    let (old, new) = (image_of(&service.current.as_ref()?.spec), image_of(&service.desired.spec));
    let digest = |image: &str| Reference::parse(image).ok()?.digest();
    let (tag, to) = (strip_digest(new), digest(new)?);
    let from = digest(old).map_or_else(|| "each node's copy".to_owned(), |it| it.short());
    (old != new && strip_digest(old) == tag).then(|| {
        let (name, to) = (service.name(), to.short());
        Problem::new(format!("Image {tag} of service {name} changes from {from} to {to}"))
            .about(name)
    })
}

pub(crate) fn kill_switch_note(service: &ServicePlan) -> Option<Problem> {
    let is_set =
        |spec: &ServiceSpec| spec.task_template.container_spec.iter().any(|it| it.kill_switch);
    let (spec, name) = (&service.desired.spec, service.name());
    let is_shared = !network_mode(spec).is_empty();
    let (start, route) = match (service.current.iter().any(|it| is_set(&it.spec)), is_set(spec)) {
        (false, true) => ("The", "only through its tunnel"),
        (true, false) if is_shared => ("WARNING: from now on, the", "without its tunnel too"),
        _ => return None,
    };
    Some(
        Problem::new(format!(
            "{start} services in the network of {name} reach the LAN and the internet {route}"
        ))
        .about(name)
        .mention("see kill_switch in", "skep help sidecars"),
    )
}

pub(super) fn keeping_note(orphan: &Service, defaults: Defaults) -> Problem {
    let is_member = network_mode(&orphan.spec).starts_with(SERVICE_PREFIX);
    let risk = if is_member { " and may lose its shared network" } else { "" };
    let flag = if defaults == Defaults::Compose { "--remove-orphans" } else { "--prune" };
    let name = &orphan.spec.name;
    Problem::new(format!(
        "Keeping service {name}, which is not in the file{risk}: {flag} removes it"
    ))
    .about(name)
}
