//! `compose standby …`. The manager finds the project's data, and the leader does the work.

use skep_model::data_name::DataName;
use skep_model::engine::project::{ProjectChange, ProjectState};
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::problem::Problem;

use crate::args::compose_data::{Rm, StandbyCommand};
use crate::args::standby::{AddFlags, Ls};
use crate::client::project::ProjectClient;
use crate::client::standbys::fetch;
use crate::commands::standby;
use crate::context::Context;
use crate::deploy::deployed::Deployed;
use crate::error::{CliError, plain};
use crate::output::standby::explain_left_out;

pub(super) fn run(
    command: StandbyCommand,
    project: &Deployed,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let client = project.client(&ctx.client);
    match command {
        StandbyCommand::Add(args) => add(&args.flags, &project.name, &client, ctx),
        StandbyCommand::Ls(args) => list(&args, &client, ctx),
        StandbyCommand::Rm(args) => remove(&args, &project.name, &client, ctx),
    }
}

/// The volume or path that the user means. A volume may have its name from the file.
pub(super) fn resolve(name: &str, project: &str, state: &ProjectState) -> DataName {
    let full = DataName::new(format!("{project}_{name}"));
    let is_known = state.groups.iter().any(|it| it.data.contains(&full));
    if is_known { full } else { standby::normalize(name) }
}

fn standbys(state: &ProjectState, ctx: &Context) -> Result<Vec<Standby>, CliError> {
    let mut all = fetch(&ctx.client)?;
    let is_own = |it: &Standby| {
        let mut own = state.groups.iter().flat_map(|group| &group.data);
        own.any(|name| it.data.iter().any(|copied| copied.contains(name)))
    };
    all.retain(|it| {
        it.state != StandbyState::Removing && (state.standby.ids.contains(&it.id) || is_own(it))
    });
    Ok(all)
}

fn add(
    flags: &AddFlags,
    name: &str,
    project: &ProjectClient,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let before = project.state()?;
    let old = standbys(&before, ctx)?;
    project.add_standby(Some(&standby::request(
        flags,
        &|it| resolve(it, name, &before),
        &ctx.client,
    )?))?;
    let state = project.state()?;
    let mut added = standbys(&state, ctx)?;
    let known = Vec::from_iter(added.iter().map(|it| (it.node_id.clone(), it.data.clone())));
    for standby in &mut added {
        // The list of data changes only with the next round.
        let groups = state.groups.iter().filter(|it| it.node_id == standby.holder_id);
        let is_copied =
            |name: &DataName| known.iter().any(|it| it.0 == standby.node_id && it.1.contains(name));
        let joining = groups
            .flat_map(|it| &it.roots)
            .filter(|it| state.standby.covered.contains(it) && !is_copied(it));
        let joining = Vec::from_iter(joining.cloned());
        standby.data.retain(|it| !standby.excluded.contains(it));
        let delay =
            old.iter().find(|it| it.id == standby.id).and_then(|it| it.settings.failover_after);
        let shown = Standby { data: [&standby.data[..], &joining].concat(), ..standby.clone() };
        standby::explain_added(&shown, delay != standby.settings.failover_after, ctx)?;
    }
    if let Some(standby) = added.first() {
        standby::explain_start_alone(standby, flags.start_alone_after.is_some(), ctx)?;
    }
    explain_uncovered(&state, ctx)?;
    if added.is_empty() && !state.groups.is_empty() {
        return Err(plain(format!("project {name} has no data that another node can use")));
    } else if added.is_empty() {
        ctx.print_error(
            "The project has no data yet. A deploy adds the standby when it has some.",
        )?;
    }
    report_copies(&added, &state, flags.detach, ctx)?;
    standby::print_for_scripts(name, ctx)
}

/// Says whether each copy is complete. Unless the command is detached, it first waits for that.
fn report_copies(
    added: &[Standby],
    state: &ProjectState,
    is_detached: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for standby in added {
        let others =
            || added.iter().filter(|it| it.id != standby.id && it.node_id == standby.node_id);
        let groups = state.groups.iter().filter(|it| it.node_id == standby.holder_id);
        let mut data = Vec::from_iter(groups.flat_map(|it| it.roots.clone()));
        data.retain(|name| {
            state.standby.covered.contains(name) && !standby.excluded.contains(name)
        });
        // With several standbys on one node, only the manager knows which gets the new data.
        data.retain(|name| standby.covers(name) || others().next().is_none());
        if is_detached || standby::has_copy(standby, &data) {
            standby::report_copy(standby, &data, ctx)?;
        } else {
            standby::wait_for_copy(standby, &data, ctx)?;
        }
    }
    Ok(())
}

fn list(args: &Ls, project: &ProjectClient, ctx: &mut Context) -> Result<(), CliError> {
    let state = project.state()?;
    let own = standbys(&state, ctx)?;
    standby::list(args, &own, ctx)?;
    if args.quiet {
        return Ok(());
    }
    if !own.is_empty() {
        explain_uncovered(&state, ctx)?;
    }
    let problem = state.standby.problem.clone();
    if problem.is_empty() { Ok(()) } else { ctx.warn(&problem) }
}

/// Names the project's data that no standby copies.
fn explain_uncovered(state: &ProjectState, ctx: &mut Context) -> Result<(), CliError> {
    explain_left_out(&mut state.standby.left_out.iter(), "standby", ctx)?;
    explain_left_out(&mut state.unclaimed.iter(), "standby", ctx)
}

fn remove(
    args: &Rm,
    name: &str,
    project: &ProjectClient,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let state = project.state()?;
    let own = standbys(&state, ctx)?;
    if own.is_empty() && !state.standby.is_wanted && state.standby.problem.is_empty() {
        return Err(plain(
            Problem::new(format!("project {name} has no standby"))
                .run("see", "skep volume standby ls"),
        ));
    }
    standby::delete(&own, args.force || own.is_empty(), ctx)?;
    project.change(&ProjectChange {
        forget_standby: true,
        pending_standbys: Some(Vec::new()),
        ..<_>::default()
    })?;
    ctx.print_line(name)
}
