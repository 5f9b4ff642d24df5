//! What the volume commands tell the user about bind sources, and other ties to a node.

use std::net::IpAddr;

use super::standby::normalize;
use crate::base::escape;
use crate::cli::client::Client;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::service::ServiceSpec;
use crate::model::engine::volume::ClusterVolumeList;
use crate::model::local_data::contains;
use crate::model::service::HOST_GATEWAY;
use crate::model::volume::is_bind;

/// Refuses the name of a missing volume if `./NAME` is a claimed bind.
pub(super) fn check_not_meant(name: &str, listed: &ClusterVolumeList) -> Result<(), CliError> {
    let path = normalize(&format!("./{name}"));
    let exists = is_bind(name) || listed.volumes.iter().any(|it| it.name == name);
    if !exists && listed.binds.iter().any(|it| it.name == path) {
        return Err(plain(format!(
            "there is no volume {name:?}: write ./{name} for the bind source in this directory"
        )));
    }
    Ok(())
}

/// Says which paths get another name when `data` goes to another node.
pub(super) fn explain_renames(
    data: &[String],
    from: &str,
    to: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(paths) = written(data, &ctx.client)? else { return Ok(()) };
    ctx.print_error(&format!(
        "Services write to {paths}, so the old files on {from}, and any that {to} has there, are \
         renamed to NAME.replaced-DATE-N."
    ))
}

/// Lists the paths within `data` that services write to, if there are any.
pub(super) fn written(data: &[String], client: &Client) -> Result<Option<String>, CliError> {
    let ClusterVolumeList { mut binds, .. } = client.get("/skep/volumes")?;
    binds.retain(|bind| bind.written && data.iter().any(|root| contains(root, &bind.name)));
    let paths = Vec::from_iter(binds.iter().map(|it| escape::single_line(&it.name))).join(", ");
    Ok(Some(paths).filter(|it| !it.is_empty()))
}

/// The warning for a service that reaches its own node, if it moves to the node `to`.
pub(super) fn host_warning(spec: &ServiceSpec, name: &str, to: &str) -> Option<String> {
    let task = &spec.task_template;
    let mut hosts = task.container_spec.iter().flat_map(|it| &it.hosts);
    let ports = spec.endpoint_spec.iter().flat_map(|it| &it.ports);
    let address = ports
        .filter_map(|it| it.host_ip.parse::<IpAddr>().ok())
        .find(|it| !it.is_loopback() && !it.is_unspecified());
    let tie = if hosts.any(|it| it.contains(HOST_GATEWAY)) {
        format!("{HOST_GATEWAY} then means {to}")
    } else if task.networks.iter().any(|it| it.target == "host") {
        format!("it then uses the network and the address of {to}")
    } else {
        format!("it publishes a port only on the address {}", address?)
    };
    Some(format!("WARNING: service {name} may stop working, because {tie}."))
}
