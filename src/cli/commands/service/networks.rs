//! Networks of a service: `service update --network-add` and `--network-rm`, and names for `--pretty`.

use std::collections::BTreeSet;

use skep_model::engine::network::NetworkResource;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::NetworkAttachmentConfig;

use crate::client::{Client, encode};
use crate::error::{CliError, plain};

fn look_up(client: &Client, network_name: &str) -> Result<NetworkResource, CliError> {
    client.get(&format!("/networks/{}", encode(network_name)))
}

/// Removes and adds network attachments. A spec refers to networks by ID, so each name is resolved
/// through the daemon.
pub(crate) fn apply_changes(
    client: &Client,
    spec: &mut ServiceSpec,
    remove: &[String],
    add: &[NetworkAttachmentConfig],
) -> Result<(), CliError> {
    if remove.is_empty() && add.is_empty() {
        return Ok(());
    }
    let networks = &mut spec.task_template.networks;
    for network_name in remove {
        let removed_id = look_up(client, network_name)?.id;
        networks.retain(|network| network.target != removed_id);
    }
    let mut present: BTreeSet<String> = networks.iter().map(|it| it.target.clone()).collect();
    for attachment in add {
        let id = look_up(client, &attachment.target)?.id;
        if !present.insert(id.clone()) {
            let network_name = &attachment.target;
            return Err(plain(format!("service is already attached to network {network_name}")));
        }
        networks.push(NetworkAttachmentConfig { target: id, ..attachment.clone() });
    }
    networks.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(())
}

/// Replaces network IDs with names for display. A deleted network keeps its ID.
pub(crate) fn resolve_names(client: &Client, spec: &mut ServiceSpec) {
    for network in &mut spec.task_template.networks {
        if let Ok(found) = look_up(client, &network.target) {
            network.target = found.name;
        }
    }
}
