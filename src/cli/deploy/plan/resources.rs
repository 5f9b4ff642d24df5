//! Checks a stack's port addresses, volumes and standbys against the cluster.

use std::net::{IpAddr, UdpSocket};

use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::{Stack, Standby};
use skep_model::engine::swarm::Swarm;
use skep_model::engine::volume::{Volume, VolumeCreate};
use skep_model::kind::ServiceKind;
use skep_model::problem::Problem;

use super::services::ServicePlan;
use crate::client::{Client, encode};
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::mounts;
use crate::error::CliError;
use crate::images::NODE_TIMEOUT_SECS;

/// Over ssh, a relative bind names a file of the client. The node would mount an empty directory.
pub(crate) fn reject_relative_binds(stack: &Stack, diagnostics: &mut Diagnostics) {
    for service in stack.services.iter().filter(|it| !it.is_skipped) {
        for path in &service.local_paths {
            let message = format!(
                "{} is on this machine, and the swarm is reached over ssh: use a config, a volume \
                 or an absolute path on the node, or deploy on the node",
                path.display()
            );
            service.origin.error(diagnostics, Problem::new(message).about(path.display()));
        }
    }
}

/// Refuses driver options that differ from those of an existing volume. Its node decides, because the
/// API hides passwords: a request to create the volume changes nothing, and fails if they differ.
pub(crate) fn check_volume_options(
    client: &Client,
    services: &[ServicePlan],
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    for service in services.iter().filter(|it| !it.desired.is_skipped) {
        let old = service.current.as_ref().map_or(&[][..], |it| mounts(&it.spec));
        for mount in mounts(&service.desired.spec).iter().filter(|it| !old.contains(it)) {
            let driver = mount.volume_options.as_ref().and_then(|it| it.driver_config.as_ref());
            let Some(driver) = driver.filter(|it| !it.options.is_empty()) else { continue };
            let (name, driver_opts) = (&mount.source, driver.options.clone());
            let request = VolumeCreate { name: name.clone(), driver_opts, ..<_>::default() };
            for copy in
                cluster.copies(name).filter(|it| service.eligible_nodes.contains(&it.node_id))
            {
                let node = client.on_node(&copy.node_id);
                let path = format!("/volumes/{}", encode(name));
                let Ok(found) = node.get_within::<Volume>(&path, NODE_TIMEOUT_SECS) else {
                    continue;
                };
                if let Err(CliError::Daemon { status: 400, .. }) =
                    node.post("/volumes/create", &request)
                {
                    let message = explain_options(name, &copy.node_name, &found, service);
                    service.desired.origin.error(diagnostics, message);
                }
            }
        }
    }
}

fn explain_options(name: &str, node: &str, found: &Volume, service: &ServicePlan) -> Problem {
    let exists = Problem::new(format!("volume {name} exists on {node}")).about(name);
    if found.options.is_empty() {
        return exists.suffixed(
            " without driver options, and may have data: give the new volume another name",
        );
    }
    let problem = exists.suffixed(" with other driver options");
    let remove = format!("skep volume rm --node {node} {name}");
    let problem = match service.desired.spec.kind() {
        ServiceKind::Compose => problem.mention("run", "skep compose down").mention(" and", remove),
        _ => problem.mention("remove its services, and run", remove),
    };
    problem.advise(", which keeps the files on its device")
}

/// Warns of a port on an address that no node is known to have, such as that of a former host. Only
/// a node with the address listens, so no task would report it.
pub(crate) fn check_port_addresses(
    client: &Client,
    stack: &Stack,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Result<(), CliError> {
    for service in stack.services.iter().filter(|it| !it.is_skipped) {
        for port in service.spec.endpoint_spec.iter().flat_map(|it| &it.ports) {
            let Ok(ip) = port.host_ip.parse::<IpAddr>() else { continue };
            let is_known = ip.is_loopback()
                || ip.is_unspecified()
                || cluster.nodes.iter().any(|it| it.status.addr == port.host_ip)
                || (!client.is_remote() && UdpSocket::bind((ip, 0)).is_ok())
                || client.get::<Swarm>("/swarm")?.spec.floating_ip.as_ref() == Some(&port.host_ip);
            if !is_known {
                let message = format!(
                    "port {} is open only on a node with the address {ip}, which no node advertises: \
                     check the address, or omit it",
                    port.published_port
                );
                service.origin.warning(diagnostics, message);
            }
        }
    }
    Ok(())
}

/// A node would create a missing volume, and the service would start without its data.
pub(crate) fn check_external_volumes(
    client: &Client,
    stack: &Stack,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Result<(), CliError> {
    for (name, origin) in &stack.external_volumes {
        if name.as_str().contains("{{") || cluster.volumes.iter().any(|volume| volume.name == *name)
        {
            continue;
        }
        // The cluster's list may lack a volume that was just created.
        match client.get_text(&format!("/volumes/{}", encode(name.as_str()))) {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let message = Problem::new(format!("no node has the external volume {name:?}"))
                    .about(name)
                    .run("create it with", format!("skep volume create {name}"));
                origin.error(diagnostics, message);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Also clears the node of a standby if a fresh machine may have replaced that node.
pub(crate) fn check_standbys(
    client: &Client,
    services: &mut [ServicePlan],
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    for Standby { origin, request } in services.iter_mut().flat_map(|it| &mut it.desired.standbys) {
        let node = &request.node;
        if cluster.nodes.len() < 2 {
            // The survivor of two machines must be able to deploy the unchanged file.
            origin
                .warning(diagnostics, "a standby needs a second node: join one, and deploy again");
        } else if !node.is_empty()
            && !cluster.nodes.iter().any(|it| [&it.id, &it.description.hostname].contains(&node))
        {
            let cause = format!("node {node:?} not found");
            if client.get::<Swarm>("/swarm").is_ok_and(|it| it.spec.managers.is_some()) {
                origin.warning(diagnostics, format!("{cause}, so another node has the standby"));
                request.node.clear();
            } else {
                origin.error(diagnostics, Problem::new(cause).run("see", "skep node ls"));
            }
        }
    }
}
