//! Networks of a service: `service update --network-add` and `--network-rm`, and names for `--pretty`.

use std::collections::BTreeSet;

use crate::cli::CliError;
use crate::cli::client::{Client, encode};
use crate::cli::error::plain;
use crate::model::engine::network::NetworkResource;
use crate::model::engine::service::ServiceSpec;
use crate::model::engine::task::NetworkAttachmentConfig;

fn look_up(client: &Client, name: &str) -> Result<NetworkResource, CliError> {
    client.get(&format!("/networks/{}", encode(name)))
}

/// Removes and adds network attachments. A spec refers to networks by ID, so each name is resolved
/// through the daemon.
pub fn change(
    client: &Client,
    spec: &mut ServiceSpec,
    remove: &[String],
    add: &[NetworkAttachmentConfig],
) -> Result<(), CliError> {
    if remove.is_empty() && add.is_empty() {
        return Ok(());
    }
    let networks = &mut spec.task_template.networks;
    for name in remove {
        let gone = look_up(client, name)?.id;
        networks.retain(|network| network.target != gone);
    }
    let mut present: BTreeSet<String> = networks.iter().map(|it| it.target.clone()).collect();
    for wanted in add {
        let id = look_up(client, &wanted.target)?.id;
        if !present.insert(id.clone()) {
            let name = &wanted.target;
            return Err(plain(format!("service is already attached to network {name}")));
        }
        networks.push(NetworkAttachmentConfig { target: id, ..wanted.clone() });
    }
    networks.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(())
}

/// Replaces network IDs with names for display. A deleted network keeps its ID.
pub fn name(client: &Client, spec: &mut ServiceSpec) {
    for network in &mut spec.task_template.networks {
        if let Ok(found) = look_up(client, &network.target) {
            network.target = found.name;
        }
    }
}
