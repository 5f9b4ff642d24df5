//! Finds paused containers, whose tasks count as running for the managers.

use std::collections::BTreeSet;

use skep_model::engine::container::ContainerSummary;
use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::label;
use skep_model::problem::{Problem, argument};

use crate::client::Client;
use crate::deploy::cluster;
use crate::deploy::deployed::name_of;
use crate::error::{CliError, plain};

/// Fails if the user has paused a container of the services with these full names.
pub(crate) fn check_none(client: &Client, stack: &str, names: &[String]) -> Result<(), CliError> {
    let mut services: Vec<Service> = cluster::list(client, "/services", stack)?;
    services.retain(|service| names.contains(&service.spec.name));
    let is_selected = |id: &str| services.iter().any(|service| service.id == id);
    let tasks = cluster::tasks(client, stack)?;
    let running = tasks.iter().filter(|task| task.verdict.is_up() && is_selected(&task.service_id));
    let mut paused = Vec::new();
    for node in BTreeSet::from_iter(running.map(|task| &task.node_id)) {
        let containers: Vec<ContainerSummary> =
            cluster::list(&client.on_node(node), "/containers/json?all=1", stack)?;
        let is_paused = |container: &&ContainerSummary| {
            container.state == RunState::Paused
                && label::SERVICE_ID.get(&container.labels).is_some_and(is_selected)
        };
        paused.extend(containers.iter().filter(is_paused).map(|it| argument(&name_of(it))));
    }
    if paused.is_empty() {
        return Ok(());
    }
    Err(plain(
        Problem::new(format!(
            "these containers are paused, so they are not ready: {}",
            paused.join(", ")
        ))
        .separated_by(". ")
        .run("To resume them, run", format!("skep unpause {}", paused.join(" "))),
    ))
}
