//! What the volume commands tell the user about bind sources.

use super::standby::normalize;
use crate::base::escape;
use crate::cli::client::Client;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::volume::ClusterVolumeList;
use crate::model::local_data::contains;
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
