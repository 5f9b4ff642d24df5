//! Copies edited configuration from the project folder to the nodes of its services.

use std::path::{Path, PathBuf};

use skep_base::collections::{BTreeMap, BTreeSet};
use skep_base::escape;
use skep_model::edits::Edits;
use skep_model::engine::deploy::DeployPlan;
use skep_model::engine::service::Service;
use skep_model::local_data::DataLabels;

use super::bind_copy::BindCopy;
use super::failed_to;
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::plan::data;
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, plain};

pub(crate) fn copy(plan: &DeployPlan, ctx: &mut Context) -> Result<(), CliError> {
    let binds = plan.copies.iter().chain(&plan.delivered);
    let binds = binds.map(|it| ((&it.path, &it.node_id), &it.service));
    for ((path, node), service) in BTreeMap::from_iter(binds) {
        deliver(ctx, path, node, service).map_err(failed_to("copy", "bind source", path))?;
    }
    Ok(())
}

/// Copies the edits of a file or directory from the CLI's own node to the same path on another node.
/// Compares again, because a pull or a build may have taken minutes since the plan.
fn deliver(ctx: &mut Context, path: &str, node_id: &str, service: &str) -> Result<(), CliError> {
    let here = BindCopy::fetch(&ctx.client, path)?;
    let there = BindCopy::fetch(&ctx.client.on_node(node_id), path)?;
    let edits = here.compare(&there).filter(|_| there.status.has_content);
    if edits.as_ref().is_some_and(|edits| !edits.conflicts.is_empty()) {
        return Err(plain("both nodes have changed it"));
    }
    if !edits.as_ref().is_some_and(Edits::are_ours_delivered) {
        ctx.print_line(&format!("Copying {} to the node of {service}", escape::single_line(path)))?;
        if let Some(aside) = here.send(&there, here.status.baseline.as_ref())? {
            ctx.print_line(&format!("The replaced version is now {aside} on that node"))?;
        }
    }
    here.record_baseline()
}

/// Brings edits in a project's folder to those of the named services that run on other nodes. Without a
/// `directory`, the folder is the last one from which the project was deployed, if this node has that.
pub(crate) fn refresh(
    project: &str,
    directory: Option<&Path>,
    names: &BTreeSet<String>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if ctx.client.is_remote() || names.is_empty() {
        return Ok(());
    }
    let directory = match directory {
        Some(path) => Some(path.to_owned()),
        None => {
            let last = ProjectClient::new(&ctx.client, project, &[]).state()?.folders.pop();
            last.filter(|it| !it.is_on_other_node).map(|it| PathBuf::from(it.path))
        }
    };
    let Some(directory) = directory else { return Ok(()) };
    let plan_service = |current: Service| {
        let mut plan = ServicePlan::default();
        plan.desired.is_skipped = !names.contains(&current.spec.name);
        let binds = DataLabels::read(&current.spec.labels).binds.into_iter().map(PathBuf::from);
        plan.desired.local_paths = binds.filter(|path| path.starts_with(&directory)).collect();
        plan.desired.spec = current.spec;
        plan
    };
    let mut services = Vec::from_iter(
        cluster::list(&ctx.client, "/services", project)?.into_iter().map(plan_service),
    );
    services.retain(|service| !service.desired.local_paths.is_empty());
    if services.iter().all(|service| service.desired.is_skipped) {
        return Ok(());
    }
    let mut plan = data::fetch(&ctx.client, &services, &<_>::default())?;
    for (service, data) in services.iter().zip(&plan.services).filter(|it| !it.0.desired.is_skipped)
    {
        if let Some(error) = data.errors.first().filter(|_| data.has_unused_files) {
            return Err(plain(format!("service {}: {error}", service.name())));
        }
        let warn =
            |warning| ctx.print_error(&format!("WARNING: service {}: {warning}", service.name()));
        data.warnings.iter().try_for_each(warn)?;
    }
    plan.copies.retain(|copy| names.contains(&copy.service));
    plan.delivered.retain(|bind| names.contains(&bind.service));
    copy(&plan, ctx)
}
