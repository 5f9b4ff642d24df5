//! Adds the standbys that a file or `compose standby add` asks for. A deploy never removes one, because that deletes data.
//!
//! If the data itself is on the node that the file names, the standby goes to another node.

use std::time::{Duration, Instant};

use skep_compose::stack::Standby;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::project::{ProjectChange, ProjectState};
use skep_model::engine::standby as json;
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::{ClusterVolume, ClusterVolumeList};
use skep_model::local_data::path_volume_name;
use skep_model::problem::Problem;
use skep_model::standby::Settings;

use crate::client::Client;
use crate::client::project::ProjectClient;
use crate::client::standbys::{PATH, fetch};
use crate::context::Context;
use crate::deploy::plan::Plan;
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::spec::mounts;
use crate::error::{CliError, plain};
use crate::json_progress::{Action, Event, Resource};
use crate::output::architecture;
use crate::output::standby::{
    explain_exclusions, explain_lease, explain_left_out, warn_if_no_failover, warn_if_stalled,
    warn_if_worker,
};
use crate::poll::Poller;

/// How long a deploy waits for the scheduler to claim the data.
const CLAIM_WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Records the standbys of the file that do not exist, so that the cluster check reports a deploy that
/// ends before it has added them.
pub(super) fn record_pending(plan: &Plan, ctx: &Context) -> Result<(), CliError> {
    let Some(names) = plan.standby_names.clone() else { return Ok(()) };
    let change = ProjectChange { pending_standbys: Some(names), ..<_>::default() };
    ProjectClient::new(&ctx.client, &plan.stack, &[]).change(&change)
}

/// Whether [`apply`] may add or change a standby once the plan's services run.
pub(super) fn may_change(plan: &Plan, client: &Client) -> Result<bool, CliError> {
    if client.get::<Vec<Node>>("/nodes")?.len() < 2 {
        return Ok(false);
    }
    let all = fetch(client)?;
    let mut requested = plan.services.iter().flat_map(|it| &it.desired.standbys);
    let lacks_standby = requested.any(|Standby { request, .. }| {
        let existing = Vec::from_iter(all.iter().filter(|it| protects(it, &request.name)).cloned());
        let on_node = existing.iter().find(|it| is_on_requested_node(it, request));
        !is_satisfied(on_node, wanted_settings(request, &existing))
    });
    let changes_data = plan.services.iter().any(|service| {
        let (new, old) = (&service.desired.spec, service.current.as_ref().map(|it| &it.spec));
        old.map_or(!mounts(new).is_empty() || !service.image_volumes.is_empty(), |old| {
            mounts(old) != mounts(new)
                || old.deployment.standby_excluded != new.deployment.standby_excluded
        })
    });
    Ok(lacks_standby || (changes_data && !all.is_empty()))
}

pub(super) fn apply(plan: &Plan, no_start: bool, ctx: &mut Context) -> Result<(), CliError> {
    apply_file(&plan.services, ctx)?;
    if plan.standby_names.as_ref().is_some_and(|it| !it.is_empty()) {
        record_pending(plan, ctx)?;
    }
    plan.standby_names.iter().try_for_each(|_| close_gaps(plan, no_start, ctx))
}

/// A failure is only a warning, because the user has not asked this deploy for a standby.
fn close_gaps(plan: &Plan, no_start: bool, ctx: &mut Context) -> Result<(), CliError> {
    let (project, start) = (ProjectClient::new(&ctx.client, &plan.stack, &[]), Instant::now());
    let mut state = project.state()?;
    if state.standby.is_wanted {
        let singles = plan
            .services
            .iter()
            .filter(|it| it.desired.spec.mode.replicated.iter().any(|it| it.replicas == Some(1)));
        let of_images = singles.flat_map(|it| {
            it.image_volumes.iter().map(|path| DataName::new(path_volume_name(it.name(), path, 1)))
        });
        let of_images = Vec::from_iter(of_images);
        let is_placed = |state: &ProjectState| {
            !state.has_pending_claims
                && of_images.iter().all(|name| state.groups.iter().any(|it| it.data.contains(name)))
        };
        while !no_start && !is_placed(&state) && start.elapsed() < CLAIM_WAIT_MAX {
            std::thread::sleep(POLL_INTERVAL);
            state = project.state()?;
        }
        if let Err(error) = project.add_standby(None) {
            ctx.warn(&error.problem())?;
        }
        let old = std::mem::replace(&mut state, project.state()?).standby;
        for name in state.standby.covered.iter().filter(|it| !old.covered.contains(it)) {
            ctx.print_note(
                &Problem::new(format!("Adding {name} to the project's standby")).about(name),
            )?;
            ctx.emit(creation(name))?;
        }
        let is_new = |name: &DataName| plan.services.iter().any(|it| it.adds_mount(name));
        explain_left_out(
            &mut state.standby.left_out.iter().filter(|it| is_new(&it.name)),
            "standby",
            ctx,
        )?;
    }
    // The plan has already warned of a file's standby that cannot exist yet.
    if state.standby.problem.is_empty()
        || (state.standby.ids.is_empty() && !state.standby.is_wanted)
    {
        return Ok(());
    }
    ctx.warn(&state.standby.problem)
}

fn apply_file(services: &[ServicePlan], ctx: &mut Context) -> Result<(), CliError> {
    apply_exclusions(services, ctx)?;
    let requested = || services.iter().flat_map(|it| &it.desired.standbys);
    if requested().next().is_none() || ctx.client.get::<Vec<Node>>("/nodes")?.len() < 2 {
        return Ok(());
    }
    add_requested(services, ctx)?;
    let mut ours = fetch(&ctx.client)?;
    ours.retain(|standby| requested().any(|it| standby.covers(&it.request.name)));
    ours.iter().try_for_each(|it| warn_if_no_failover(it, ctx))
}

fn add_requested(services: &[ServicePlan], ctx: &mut Context) -> Result<(), CliError> {
    let (start, mut applied) = (Instant::now(), Vec::new());
    for Standby { request, .. } in services.iter().flat_map(|it| &it.desired.standbys) {
        let (name, mut request) = (&request.name, request.clone());
        let mut existing = fetch(&ctx.client)?;
        if let Some(other) = existing.iter().find(|it| it.excluded.contains(name)) {
            let note = Problem::new(format!("Adding {name} to the standby of {}", other.name));
            ctx.print_note(&note.about(name).about(&other.name))?;
            (request.name, request.include) =
                (other.data.first().cloned().unwrap_or_default(), vec![name.clone()]);
            (request.node, request.settings) = (other.node_id.clone(), other.settings.clone());
            ctx.client.post(PATH, &request).map_err(after_deploy)?;
            ctx.emit(creation(name))?;
            continue;
        }
        existing.retain(|it| protects(it, name));
        if let Some((first, settings)) = applied
            .iter()
            .find(|(first, _): &&(&DataName, _)| existing.iter().any(|it| it.covers(first)))
        {
            if *settings != request.settings {
                let cause =
                    format!("{name} is copied together with {first}, whose standby settings apply");
                ctx.warn(&Problem::new(cause).about(name).about(first))?;
            }
            continue;
        }
        existing.iter().try_for_each(|it| warn_if_stalled(it, ctx))?;
        applied.push((name, request.settings.clone()));
        let wanted = wanted_settings(&request, &existing);
        existing.retain(|it| is_on_requested_node(it, &request));
        if is_satisfied(existing.first(), wanted) {
            continue;
        }
        let Some(holder) = await_claim(name, start, ctx)? else {
            ctx.warn(&unclaimed(name))?;
            continue;
        };
        // The scheduler may have put the data itself on the node that the file names.
        if [&holder.node_id, &holder.node_name].contains(&&request.node) {
            request.node.clear();
        }
        let verb = if existing.is_empty() { "Creating" } else { "Updating" };
        ctx.print_note(&Problem::new(format!("{verb} standby of {name}")).about(name))?;
        ctx.client.post(PATH, &request).map_err(after_deploy)?;
        ctx.emit(creation(name))?;
        let (delay, mut added) = (request.settings.failover_after, fetch(&ctx.client)?);
        added.retain(|it| it.covers(name) && it.settings.failover_after == delay);
        if let Some(standby) = added.first() {
            explain_exclusions(standby, ctx)?;
            architecture::warn(&standby.holder_id, &standby.node_id, ctx)?;
            warn_if_worker(standby, ctx)?;
        }
        if existing.first().and_then(|it| it.settings.failover_after) != delay {
            added.retain(|it| it.failover_obstacle.is_empty());
            added.first().map_or(Ok(()), |it| explain_lease(it, ctx))?;
        }
    }
    Ok(())
}

/// Writes the JSON events of a dry run for the standbys that the file would add or change.
pub(crate) fn preview(plan: &Plan, ctx: &Context) -> Result<(), CliError> {
    let requested = Vec::from_iter(plan.services.iter().flat_map(|it| &it.desired.standbys));
    if !ctx.has_events() || requested.is_empty() || ctx.client.get::<Vec<Node>>("/nodes")?.len() < 2
    {
        return Ok(());
    }
    let all = fetch(&ctx.client)?;
    for (index, Standby { request, .. }) in requested.iter().enumerate() {
        let mut existing = all.clone();
        existing.retain(|it| protects(it, &request.name));
        // Data that is copied together gets the settings of its first request.
        let mut earlier = requested[..index].iter().map(|it| &it.request.name);
        let is_decided = earlier.any(|name| existing.iter().any(|it| it.covers(name)));
        let on_node = existing.iter().find(|it| is_on_requested_node(it, request));
        if !is_decided && !is_satisfied(on_node, wanted_settings(request, &existing)) {
            ctx.emit(creation(&request.name))?;
        }
    }
    Ok(())
}

fn creation(name: &DataName) -> [Event; 2] {
    Resource::new("standby", name.as_str()).change(Action::Create)
}

fn protects(standby: &json::Standby, name: &DataName) -> bool {
    standby.covers(name) && standby.state != StandbyState::Removing && !standby.node_removed
}

fn is_on_requested_node(standby: &json::Standby, request: &json::StandbyRequest) -> bool {
    let json::Standby { node_id, node_name, holder_id, holder_name, .. } = standby;
    request.node.is_empty() || [node_id, node_name, holder_id, holder_name].contains(&&request.node)
}

/// The request's settings with their defaults. An existing standby keeps its `start_alone_after`.
fn wanted_settings(request: &json::StandbyRequest, existing: &[json::Standby]) -> Settings {
    let start_alone_after = existing.first().and_then(|it| it.settings.start_alone_after);
    let kept = json::StandbySettings { start_alone_after, ..<_>::default() };
    let wanted = Settings::from(&request.settings.or(&kept));
    Settings { max_age: Some(wanted.max_age()), ..wanted }
}

fn is_satisfied(standby: Option<&json::Standby>, wanted: Settings) -> bool {
    standby.is_some_and(|it| it.can_copy && Settings::from(&it.settings) == wanted)
}

/// Adds the stack's standbys again, so that they exclude the mounts with `standby: false`.
fn apply_exclusions(services: &[ServicePlan], ctx: &mut Context) -> Result<(), CliError> {
    let deployments = services.iter().map(|service| &service.desired.spec.deployment);
    let names = Vec::from_iter(deployments.flat_map(|it| it.standby_excluded.clone()));
    if names.is_empty() {
        return Ok(());
    }
    for json::Standby { data, node_id: node, settings, state, excluded, node_removed, .. } in
        fetch(&ctx.client)?
    {
        let is_ours = |name: &&DataName| {
            services.iter().flat_map(|it| mounts(&it.desired.spec)).any(|it| **name == *it.source)
        };
        let mut kept = data.iter().filter(|name| !names.contains(name));
        let is_due = state != StandbyState::Removing
            && !node_removed
            && names.iter().any(|it| !excluded.contains(it));
        if let Some(name) = kept.find(is_ours).filter(|_| is_due).cloned() {
            let request = json::StandbyRequest { name, node, settings, ..<_>::default() };
            ctx.client.post(PATH, &request).map_err(after_deploy)?;
        }
    }
    Ok(())
}

fn await_claim(
    name: &DataName,
    start: Instant,
    ctx: &Context,
) -> Result<Option<ClusterVolume>, CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_deadline(Some(start + CLAIM_WAIT_MAX));
    poller.until_some(|| {
        let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
        let claimed = volumes.into_iter().chain(binds).find(|it| it.name == *name && it.claimed);
        Ok((claimed.is_some() || poller.is_expired()).then_some(claimed))
    })
}

fn after_deploy(error: CliError) -> CliError {
    plain(error.problem().suffixed("\nThe services are deployed. Fix the cause, and deploy again."))
}

fn unclaimed(name: &DataName) -> Problem {
    Problem::new(format!("{name} has no standby, because no service stores data in it yet"))
        .about(name)
        .mention("deploy again once a service writes to it (", "skep service run")
        .advise(" starts a scheduled job)")
}
