//! Copies edited configuration from the project folder to the nodes of its services.
//!
//! A service that bind-mounts a file from the project folder may run on another node, which then
//! has its own copy at the same path. The user edits the local copy, on the node where the CLI runs.
//! The local node also keeps a baseline: a fingerprint of the content that it last delivered. A
//! comparison with the baseline shows which node has changed a file.
//!
//! The manager plans which binds need a copy. A deploy passes its plan to [`copy`]. Commands that
//! only start or restart services call [`refresh`], which first requests a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use skep_model::data_name::DataName;
use skep_model::edits::Edits;
use skep_model::engine::deploy::{DeployContext, DeployPlan, ServiceDataPlan};
use skep_model::engine::service::Service;
use skep_model::problem::Problem;

use super::bind_copy::BindCopy;
use super::failed_to;
use crate::client::Client;
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::plan::data;
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, plain};

/// The copy of a bind source on another node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemoteBind<'a> {
    path: &'a DataName,
    node_id: &'a str,
}

/// Delivers the binds of the plan. Those in `plan.delivered` normally need only a new baseline.
pub(crate) fn copy(plan: &DeployPlan, ctx: &mut Context) -> Result<(), CliError> {
    // Services on one node may share a bind. It is copied once, and the output names the last one.
    let mut service_by_bind = BTreeMap::new();
    for claim in plan.copies.iter().chain(&plan.delivered) {
        let bind = RemoteBind { path: &claim.path, node_id: &claim.node_id };
        service_by_bind.insert(bind, &claim.service);
    }
    for (bind, service) in service_by_bind {
        deliver(&bind, service, ctx).map_err(failed_to(
            "copy",
            "bind source",
            bind.path.as_str(),
        ))?;
    }
    Ok(())
}

/// Sends the local edits of a file or directory to the other node, and records the new baseline.
/// Compares the copies again, because a pull or a build may have taken minutes since the plan.
fn deliver(bind: &RemoteBind<'_>, service: &str, ctx: &mut Context) -> Result<(), CliError> {
    let local = BindCopy::fetch(&ctx.client, bind.path)?;
    let remote = BindCopy::fetch(&ctx.client.on_node(bind.node_id), bind.path)?;
    // An empty remote copy, or one that cannot be compared, is always sent.
    let edits = if remote.status.has_content { local.compare(&remote) } else { None };
    if edits.as_ref().is_some_and(|edits| !edits.conflicts.is_empty()) {
        return Err(plain("both nodes have changed it"));
    }
    let is_up_to_date = edits.as_ref().is_some_and(Edits::are_ours_delivered);
    if !is_up_to_date {
        let path = bind.path;
        let note = Problem::new(format!("Copying {path} to the node of {service}"));
        ctx.print_note(&note.about(path).about(service).single_line())?;
        if let Some(replaced) = local.send(&remote, local.status.baseline.as_ref())? {
            let note = Problem::new(format!("The replaced version is now {replaced} on that node"));
            ctx.print_note(&note.about(replaced))?;
        }
    }
    local.record_baseline()
}

/// Copies edits in the project folder to the nodes of the services whose full names are `selected`.
/// The default for `directory` is the folder from which the project was last deployed.
///
/// Does nothing if the CLI talks to a remote daemon, or if the default folder is on another node.
pub(crate) fn refresh(
    project: &str,
    directory: Option<&Path>,
    selected: &BTreeSet<String>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if ctx.client.is_remote() || selected.is_empty() {
        return Ok(());
    }
    let directory = match directory {
        Some(path) => Some(path.to_owned()),
        None => last_deployed_folder(&ctx.client, project)?,
    };
    let Some(directory) = directory else { return Ok(()) };

    // The request includes the services that are not selected, because they may share a bind.
    let deployed: Vec<Service> = cluster::list(&ctx.client, "/services", project)?;
    let services: Vec<ServicePlan> = deployed
        .into_iter()
        .map(|service| unchanged_service(service, &directory, selected))
        .filter(|service| !service.desired.local_paths.is_empty())
        .collect();
    if services.iter().all(|service| service.desired.is_skipped) {
        return Ok(());
    }

    let mut plan = data::fetch(&ctx.client, &services, &DeployContext::default())?;
    for (service, findings) in services.iter().zip(&plan.services) {
        if !service.desired.is_skipped {
            report_findings(service.name(), findings, ctx)?;
        }
    }
    plan.copies.retain(|bind| selected.contains(&bind.service));
    plan.delivered.retain(|bind| selected.contains(&bind.service));
    copy(&plan, ctx)
}

/// The folder from which the project was last deployed, if that folder is on the local node.
fn last_deployed_folder(client: &Client, project: &str) -> Result<Option<PathBuf>, CliError> {
    let last = ProjectClient::new(client, project, &[]).state()?.folders.pop();
    Ok(last.filter(|folder| !folder.is_on_other_node).map(|folder| PathBuf::from(folder.path)))
}

/// Describes a deployed service to the planner as if it were deployed again from `directory`.
fn unchanged_service(
    service: Service,
    directory: &Path,
    selected: &BTreeSet<String>,
) -> ServicePlan {
    let binds = service.spec.deployment.data.binds.clone();
    let paths = binds.iter().filter_map(DataName::bind_path);
    let mut plan = ServicePlan::default();
    plan.desired.local_paths =
        paths.filter(|path| path.starts_with(directory)).map(Path::to_owned).collect();
    plan.desired.is_skipped = !selected.contains(&service.spec.name);
    plan.desired.spec = service.spec;
    plan
}

/// Fails if the planner has found an error in the service's files, and otherwise prints its
/// warnings. Other errors matter only to a deploy, which writes the service.
fn report_findings(
    service: &str,
    findings: &ServiceDataPlan,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let problem =
        |found: &Problem| found.clone().prefixed(format!("service {service}: ")).about(service);
    if findings.has_unused_files
        && let Some(error) = findings.errors.first()
    {
        return Err(plain(problem(error)));
    }
    for warning in &findings.warnings {
        ctx.warn(&problem(warning))?;
    }
    Ok(())
}
