//! Checks a stack's port addresses, external volumes, bind sources and standbys against the cluster.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use super::services::ServicePlan;
use crate::base::api_access::ApiAccess;
use crate::cli::client::{Client, encode};
use crate::cli::deploy::cluster::Cluster;
use crate::cli::deploy::spec::mounts;
use crate::cli::error::CliError;
use crate::compose::diagnostic::Diagnostics;
use crate::compose::stack::{Stack, Standby};
use crate::model::engine::container_spec::Mount;
use crate::model::engine::swarm::Swarm;
use crate::model::standby::LEVEL;

/// Over ssh, a relative bind names a file of the client. The node would mount an empty directory.
pub(crate) fn reject_relative_binds(stack: &Stack, diagnostics: &mut Diagnostics) {
    for service in stack.services.iter().filter(|it| !it.is_skipped) {
        for path in &service.local_paths {
            let message = format!(
                "{} is on this machine, and the swarm is reached over ssh: use a config, a volume \
                 or an absolute path on the node, or deploy on the node",
                path.display()
            );
            service.origin.error(diagnostics, message);
        }
    }
}

/// Warns of bind sources that this node lacks, if no node will create them.
pub(crate) fn check_bind_sources(stack: &Stack, diagnostics: &mut Diagnostics) {
    let exists = |mount: &Mount| Path::new(&mount.source).try_exists().ok();
    for service in stack.services.iter().filter(|it| !it.is_skipped) {
        let binds = mounts(&service.spec).iter().filter(|it| it.r#type == "bind");
        let binds = binds.filter(|it| ApiAccess::from_source(&it.source).is_none());
        for mount in binds.filter(|it| !it.source.contains("{{") && exists(it) == Some(false)) {
            let source = &mount.source;
            if !mount.bind_options.as_ref().is_some_and(|it| it.create_mountpoint) {
                let remedy = "create it on the nodes that run the service";
                let message = format!("{source} does not exist on this node: {remedy}");
                service.origin.warning(diagnostics, message);
            }
        }
    }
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
        if name.contains("{{") || cluster.volumes.iter().any(|volume| volume.name == *name) {
            continue;
        }
        // The cluster's list may lack a volume that was just created.
        match client.get_text(&format!("/volumes/{}", encode(name))) {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let message = format!(
                    "no node has the external volume {name:?}: create it with \
                     'skep volume create {name}'"
                );
                origin.error(diagnostics, message);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(crate) fn check_standbys(
    services: &[ServicePlan],
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) {
    for Standby { origin, request } in services.iter().flat_map(|it| &it.desired.standbys) {
        let node = &request.node;
        if cluster.feature_level < LEVEL {
            origin.error(
                diagnostics,
                format!("a standby needs feature level {LEVEL}: see 'skep help upgrading'"),
            );
        } else if cluster.nodes.len() < 2 {
            // The survivor of two machines must be able to deploy the unchanged file.
            origin
                .warning(diagnostics, "a standby needs a second node: join one, and deploy again");
        } else if !node.is_empty()
            && !cluster.nodes.iter().any(|it| [&it.id, &it.description.hostname].contains(&node))
        {
            origin.error(diagnostics, format!("node {node:?} not found: see 'skep node ls'"));
        }
    }
}
