//! What the volume commands tell the user about bind sources, and other ties to a node.

use std::net::IpAddr;

use skep_base::escape;
use skep_model::data_name::DataName;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::volume::{ClusterVolumeList, DataStatus, ReplacedEdit};
use skep_model::problem::Problem;
use skep_model::service::HOST_GATEWAY;

use super::standby::{node_id, normalize};
use crate::client::{Client, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::message::own_names;
use crate::node_warnings::cannot_write;

/// How long a node may take to list the edits that it has set aside.
const STATUS_TIMEOUT_SECS: u64 = 10;

/// Refuses the name of a missing volume if `./NAME` is a claimed bind.
pub(super) fn check_not_meant(name: &DataName, listed: &ClusterVolumeList) -> Result<(), CliError> {
    let path = normalize(&format!("./{name}"));
    let exists = name.is_bind() || listed.volumes.iter().any(|it| it.name == *name);
    if !exists && listed.binds.iter().any(|it| it.name == path) {
        return Err(plain(format!(
            "there is no volume {name:?}: write ./{name} for the bind source in this directory"
        )));
    }
    Ok(())
}

/// Says which paths get another name when `data` goes to another node.
pub(super) fn explain_renames(
    data: &[DataName],
    from: &str,
    to: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(paths) = written(data, &ctx.client)? else { return Ok(()) };
    let files = if cannot_write(&ctx.client, from) {
        format!("any files that {to} has there")
    } else {
        format!("the old files on {from}, and any that {to} has there,")
    };
    ctx.print_error(&format!(
        "Services write to {paths}, so {files} are renamed to NAME.replaced-DATE-N."
    ))
}

/// Names the edits that a node has set aside when it received `data`. `node` selects that node, and
/// `to` is its name. The data has already moved, so a node that does not respond is only a warning.
pub(super) fn report_replaced_edits(
    data: &[DataName],
    node: &str,
    to: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for bind in data.iter().filter(|name| name.is_bind()) {
        let warnings = match fetch_replaced_edits(bind, node, &ctx.client) {
            Ok(edits) => {
                Vec::from_iter(edits.iter().map(|ReplacedEdit { path, new_path, .. }| {
                    Problem::new(format!(
                        "{to} had its own version of {path}, which is now {new_path}."
                    ))
                    .about_all([path, new_path])
                }))
            }
            Err(error) => {
                let request = format!(
                    "cannot ask {to} whether it has set edits in {bind} aside, so see the log of \
                     its daemon: "
                );
                vec![error.problem().prefixed(request).about(bind)]
            }
        };
        warnings.into_iter().try_for_each(|warning| ctx.warn(&warning.single_line()))?;
    }
    Ok(())
}

fn fetch_replaced_edits(
    bind: &DataName,
    node: &str,
    client: &Client,
) -> Result<Vec<ReplacedEdit>, CliError> {
    let target = client.on_node(&node_id(client, Some(node))?.unwrap_or_default());
    let route = format!("/skep/data?name={}", encode(bind.as_str()));
    Ok(target.get_within::<DataStatus>(&route, STATUS_TIMEOUT_SECS)?.replaced_edits)
}

/// Lists the paths within `data` that services write to, if there are any.
pub(super) fn written(data: &[DataName], client: &Client) -> Result<Option<String>, CliError> {
    let ClusterVolumeList { mut binds, .. } = client.get("/skep/volumes")?;
    binds.retain(|bind| bind.written && data.iter().any(|root| root.contains(&bind.name)));
    let paths = escape::single_line(&own_names(binds.iter().map(|bind| &bind.name))).into_owned();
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
