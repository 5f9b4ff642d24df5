//! The manager's rules for a service spec that do not depend on the planned store. The API also
//! applies them to validate a spec without writing it.

use skep_base::encoding::schema;
use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::service::ServiceSpec;

use crate::allocator::fixed;
use crate::command::CommandError;
use crate::scheduler::constraint::Constraint;
use crate::template;
use crate::view::View;

/// Validates `spec` as the first or next spec of its service, and returns the nodes that satisfy its
/// constraints. Whether its ports are free and its references exist is left to the caller.
pub fn preview(view: &View, spec: &ServiceSpec) -> Result<Vec<NodeId>, CommandError> {
    if let Some(current) = view.services.iter().find(|it| it.spec.name == spec.name) {
        check_change(&current.spec, spec).map_err(|error| {
            let problem = error
                .problem()
                .next_remedy(": ")
                .mention("run", format!("skep service rm {}", spec.name))
                .advise(" first, which keeps its volumes");
            CommandError::Unimplemented(problem)
        })?;
    }
    let constraints = check_expressions(spec)?;
    fixed::check(
        spec,
        &mut view.networks.iter(),
        &mut view.services.iter(),
        &mut view.tasks.iter(),
    )
    .map_err(CommandError::Invalid)?;
    let needed = schema::required_level(spec);
    if let Some(cluster) = view.cluster.as_ref().filter(|it| it.writable_level() < needed) {
        return Err(CommandError::Precondition(
            Problem::new(format!(
                "the service needs feature level {needed}, but the swarm is at level {}",
                cluster.writable_level()
            ))
            .run("upgrade all managers, then run", "skep upgrade --finalize"),
        ));
    }
    let nodes = view.nodes.iter().map(|(node, _)| node);
    Ok(nodes.filter(|node| constraints.iter().all(|it| it.matches(node))).map(|it| it.id).collect())
}

/// Checks the spec's constraints and templates. Returns the constraints.
pub(super) fn check_expressions(spec: &ServiceSpec) -> Result<Vec<Constraint<'_>>, CommandError> {
    let mut constraints = Vec::new();
    for text in &spec.task.placement.constraints {
        let checked =
            Constraint::parse(text).and_then(|constraint| constraint.check().map(|()| constraint));
        constraints.push(checked.map_err(|error| CommandError::Invalid(error.to_string().into()))?);
    }
    template::expand_container(&spec.task.container, None)
        .map_err(|text| CommandError::Invalid(text.to_string().into()))?;
    Ok(constraints)
}

/// An update cannot change a service's name or mode.
pub(super) fn check_change(old: &ServiceSpec, new: &ServiceSpec) -> Result<(), CommandError> {
    let refuse = |text: &str| Err(CommandError::Unimplemented(text.to_string().into()));
    if old.name != new.name {
        return refuse("renaming services is not supported");
    }
    if !new.stopped && new.deployment.detached {
        return Err(CommandError::Precondition(
            Problem::new(format!(
                "service {} lacks a network, because a change of addresses was interrupted",
                new.name
            ))
            .about(&new.name)
            .mention("run", "skep compose up -d")
            .advise(" with the file and profile that define it"),
        ));
    }
    let same_mode = std::mem::discriminant(&old.mode) == std::mem::discriminant(&new.mode);
    if same_mode { Ok(()) } else { refuse("service mode change is not allowed") }
}
