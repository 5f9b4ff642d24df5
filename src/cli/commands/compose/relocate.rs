//! `compose move`: brings each group of a project to one node, and then its services without data.
//!
//! The command is not atomic. It checks all groups first, and skips those that have arrived, so it is
//! safe to repeat.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_base::api_access::ApiAccess;
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::project::{ProjectChange, ProjectGroup, ProjectState};
use skep_model::engine::service::Service;
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::DataStatus;
use skep_model::problem::Problem;

use super::move_edits;
use crate::args::compose_data::Move;
use crate::client::query::resolve_node;
use crate::client::{Client, data, encode, services};
use crate::commands::binds::host_warning;
use crate::commands::standby::{ask, switchover};
use crate::commands::volume_move::Evacuation;
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::{key_of, mounts};
use crate::deploy::wait::new_tasks::{NewTasks, Restart};
use crate::error::{CliError, plain};
use crate::message::{Names, own_name, with_own_names};
use crate::node_warnings::cannot_write;
use crate::output::architecture;
use crate::poll::Poller;
use crate::tasks::ObservedTask;

/// How long the command waits for the services without data to run on the target.
const START_WAIT_MAX: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Target {
    id: String,
    name: String,
    client: Client,
}

pub(super) fn run(args: &Move, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    use_service_keys(project);
    let client = project.client(&ctx.client);
    let node = resolve_node(&ctx.client, args.node.as_deref().unwrap_or("self"))?;
    let Node { id, description, .. } = ctx.client.get(&format!("/nodes/{}", encode(&node)))?;
    let to = &Target { client: ctx.client.on_node(&id), id, name: description.hostname };
    let (state, name) = (client.state_for_move(&to.id)?, &project.name);
    if project.services.is_empty() && state.groups.is_empty() {
        return Err(plain(
            Problem::new(format!("project {name} has no service and no data"))
                .run("see", "skep compose ls"),
        ));
    }
    let refusal = |cause: Problem| {
        plain(cause.prefixed(format!(
            "cannot move project {name} to {}, so nothing was changed: ",
            to.name
        )))
    };
    if !state.move_problems.is_empty() {
        return Err(refusal(Problem::join(state.move_problems.clone(), "\n")));
    }
    let (groups, tasks) = (movable(&state, to), cluster::tasks(&ctx.client, name)?);
    let followers = Vec::from_iter(
        project.services.iter().filter(|it| state.followers.contains(&it.spec.name)),
    );
    let restarted =
        Vec::from_iter(followers.iter().copied().filter(|it| runs_elsewhere(it, &tasks, to)));
    let mut standbys = switchover::between(&ctx.client, None, Some(&to.id))?;
    standbys.retain(|standby| {
        groups.iter().any(|it| switches(it, standby))
            || state.groups.iter().any(|it| is_arriving(it, standby))
    });
    let staying = state.groups.iter().filter(|it| it.node_id != to.id && !it.obstacle.is_empty());
    let staying = Vec::from_iter(staying.map(describe_obstacle));
    if groups.is_empty() && restarted.is_empty() {
        if !staying.is_empty() && state.groups.iter().all(|it| it.node_id != to.id) {
            return Err(refusal(Problem::join(staying, "\n")));
        }
        staying.iter().try_for_each(|line| ctx.print_error(&with_own_names(line)))?;
    } else {
        let mut lines = vec![format!("Project {name} moves to {}:", to.name)];
        let data = describe_data(&groups, &standbys, &state, to, &ctx.client)
            .map_err(|error| refusal(error.problem()))?;
        let services = describe_services(project, &groups, &restarted, to);
        let staying = staying.iter().map(with_own_names);
        lines.extend(data.into_iter().chain(services).chain(staying).map(|it| format!("  {it}")));
        let sources = BTreeSet::from_iter(groups.iter().map(|it| &it.node_id));
        lines
            .extend(sources.iter().filter_map(|it| architecture::between(&ctx.client, it, &to.id)));
        ask(&lines.join("\n"), args.force, ctx)?;
    }
    for standby in &standbys {
        let mut switched = groups.iter().filter(|group| switches(group, standby));
        switched.try_for_each(|group| move_edits::record_baselines(group, &ctx.client))?;
        switchover::begin(standby, ctx)?.map_or(Ok(()), |it| Err(plain(it)))?;
        switchover::wait(standby, ctx)?;
    }
    Evacuation::of_groups(&movable(&client.state_for_move(&to.id)?, to), &to.id, ctx)?
        .finish(ctx)?;
    move_followers(project, &followers, to, ctx)?;
    client.change(&ProjectChange { home: Some(to.name.clone()), ..<_>::default() })?;
    ctx.print_line(&format!("Project {name} is on {}", to.name))
}

/// Without a file too, the later messages call the services what the plan calls them.
fn use_service_keys(project: &Deployed) {
    let specs = project.services.iter().map(|service| &service.spec);
    let keys = specs.map(|spec| (spec.name.clone(), key_of(spec).to_owned())).collect();
    if project.file.is_none() {
        Names { keys, directory: None }.install();
    }
}

fn describe_obstacle(group: &ProjectGroup) -> Problem {
    let data = DataName::join(&group.data, ", ");
    let obstacle = group.obstacle.clone().about_all(&group.data);
    obstacle.prefixed(format!("{data} stays on {}, because ", group.node_name)).suffixed(".")
}

fn movable<'a>(state: &'a ProjectState, to: &Target) -> Vec<&'a ProjectGroup> {
    state.groups.iter().filter(|it| it.node_id != to.id && it.obstacle.is_empty()).collect()
}

fn switches(group: &ProjectGroup, standby: &Standby) -> bool {
    standby.holder_id == group.node_id
        && group.roots.iter().any(|it| standby.covers(it) || standby.excluded.contains(it))
}

/// A group is listed on the standby's node before its switchover ends, which can still fail.
fn is_arriving(group: &ProjectGroup, standby: &Standby) -> bool {
    standby.state == StandbyState::Promoting
        && standby.node_id == group.node_id
        && group.roots.iter().any(|it| standby.covers(it))
}

fn runs_elsewhere(service: &Service, tasks: &[ObservedTask], to: &Target) -> bool {
    tasks.iter().any(|it| {
        it.service_id == service.id && it.should_run() && !it.has_ended() && it.node_id != to.id
    })
}

/// Why a standby cannot make a switchover, and the way out.
fn without_last_round(standby: &Standby) -> Problem {
    let problem = standby.problem.clone();
    if !problem.remedy.is_empty() || standby.state == StandbyState::Incomplete {
        return problem;
    }
    problem.separated_by(". ").mention(
        "To continue from the standby's copy, which may lack the last writes, run",
        format!("skep volume promote {}", standby.name.argument()),
    )
}

/// The target's volume may be an old copy that has been written to since its data moved away.
fn other_volume(name: &DataName, host: &str) -> Problem {
    Problem::new(format!(
        "{host} has another volume {name}, which may have data that the live one lacks"
    ))
    .about(name)
    .mention("save it with", format!("skep volume export --node {host} -o FILE {name}"))
    .run(", and remove it with", format!("skep volume rm --node {host} {name}"))
}

/// Also checks the target's disks.
fn describe_data(
    groups: &[&ProjectGroup],
    standbys: &[Standby],
    state: &ProjectState,
    to: &Target,
    client: &Client,
) -> Result<Vec<String>, CliError> {
    let (mut all, mut needs, host) = (Vec::new(), Vec::new(), &to.name);
    for group in groups {
        let standby = standbys.iter().find(|it| switches(group, it));
        if let Some(standby) = standby.filter(|it| !it.can_copy && !it.problem.is_empty()) {
            return Err(plain(without_last_round(standby)));
        }
        let sizes = match standby {
            Some(_) => vec![0; group.roots.len()],
            None => data::archive_sizes(
                &client.on_node(&group.node_id),
                &group.node_name,
                &group.roots,
            )?,
        };
        needs.extend(group.roots.iter().cloned().zip(sizes));
        let is_read_only = cannot_write(client, &group.node_id);
        all.extend(group.roots.iter().map(|_| (*group, standby, is_read_only)));
    }
    let (statuses, mut lines) = (data::check_space(&to.client, host, &needs)?, Vec::new());
    for (((name, bytes), status), source) in needs.iter().zip(statuses).zip(all) {
        let (group, standby, is_read_only) = source;
        let (from, is_written) =
            (&group.node_name, name.is_bind() && !group.read_only.contains(name));
        let is_folder = state.folders.iter().any(|folder| *name == *folder.path);
        let shown = own_name(name);
        lines.push(match standby {
            Some(it) if it.excluded.contains(name) => format!("WARNING: {shown} stays on {from}, because the standby leaves it out. Services get what {host} has there."),
            Some(_) if is_read_only => format!("{shown} switches to its standby. The old files stay on {from}, which cannot write."),
            Some(_) if is_written && is_folder => format!("{shown} switches to its standby. The folder stays on {from}, with outdated data."),
            Some(_) if is_written => format!("{shown} switches to its standby. Its files on {from} become the new standby."),
            Some(_) => format!("{shown} switches from {from} to its standby."),
            None if !name.is_bind() && status.has_content => return Err(plain(other_volume(name, host))),
            None if is_read_only => format!("{shown} ({}) is copied. The old files stay on {from}, which cannot write.", human_size_3(*bytes)),
            None if is_written && is_folder => format!("{shown} ({}) is copied. The folder stays on {from}, with outdated data.", human_size_3(*bytes)),
            None if is_written => format!("{shown} ({}) is copied, and renamed to NAME.replaced-DATE-N on {from}.", human_size_3(*bytes)),
            None => format!("{shown} ({}) is copied from {from}.", human_size_3(*bytes)),
        });
        if !name.is_bind()
            || !status.has_content
            || standby.is_some_and(|it| it.excluded.contains(name))
        {
            continue;
        }
        if is_written {
            lines.push(format!(
                "The files that {host} has in {shown} are renamed to NAME.replaced-DATE-N."
            ));
        } else {
            lines.extend(move_edits::describe(name, group, client, &to.client, host)?);
        }
    }
    Ok(lines)
}

fn describe_services(
    project: &Deployed,
    groups: &[&ProjectGroup],
    restarted: &[&Service],
    to: &Target,
) -> Vec<String> {
    let mut names = Vec::from_iter(
        groups.iter().flat_map(|it| &it.services).chain(restarted.iter().map(|it| &it.spec.name)),
    );
    let own = Vec::from_iter(project.services.iter().filter(|it| names.contains(&&it.spec.name)));
    names.retain(|name| own.iter().all(|it| it.spec.name != **name));
    let list = |names: Vec<&str>| Some(names.join(", ")).filter(|it| !it.is_empty());
    let mut lines = Vec::from_iter(
        list(own.iter().map(|it| key_of(&it.spec)).collect())
            .map(|it| format!("These services start in new containers: {it}.")),
    );
    lines.extend(
        list(names.into_iter().map(String::as_str).collect()).map(|it| {
            format!("These services of other projects share the data, and move too: {it}.")
        }),
    );
    for Service { spec, .. } in own {
        lines.extend(host_warning(spec, key_of(spec), &to.name));
        let binds = mounts(spec)
            .iter()
            .filter(|it| it.r#type == "bind" && ApiAccess::from_source(&it.source).is_none());
        let devices = spec
            .task_template
            .container_spec
            .iter()
            .flat_map(|it| &it.devices)
            .map(|it| &it.path_on_host);
        let sources = binds.map(|it| &it.source).chain(devices).map(DataName::new);
        for path in sources.filter(DataName::is_bind) {
            let is_moved = groups.iter().flat_map(|it| &it.roots).any(|root| root.contains(&path));
            let status = || {
                to.client.get::<DataStatus>(&format!("/skep/data?name={}", encode(path.as_str())))
            };
            if !is_moved && status().is_ok_and(|it| !it.exists) {
                lines.push(format!(
                    "WARNING: service {} may stop working, because {} lacks {path}.",
                    key_of(spec),
                    to.name
                ));
            }
        }
    }
    lines
}

/// Makes the target their preferred node, and restarts those that run elsewhere.
fn move_followers(
    project: &Deployed,
    followers: &[&Service],
    to: &Target,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let (tasks, mut restarted) = (cluster::tasks(&ctx.client, &project.name)?, Vec::new());
    for service in followers {
        let restarts = runs_elsewhere(service, &tasks, to);
        let is_there = tasks
            .iter()
            .any(|it| it.service_id == service.id && it.should_run() && it.node_id == to.id);
        services::edit(&ctx.client, &service.id, &mut |Service { spec, .. }| {
            let data = &mut spec.deployment.data;
            let was_preferred = data.preferred_node == to.id;
            data.preferred_node.clone_from(&to.id);
            data.moves = Some(data.moves.unwrap_or(0).saturating_add(1));
            spec.task_template.force_update += u64::from(restarts);
            Ok(!is_there || !was_preferred)
        })?;
        restarted.extend(restarts.then_some(*service));
    }
    let poller = Poller::every(POLL_INTERVAL).with_timeout(START_WAIT_MAX);
    for service in restarted {
        ctx.print_error(&format!(
            "Restarting service {} on {}",
            own_name(&service.spec.name),
            to.name
        ))?;
        wait_for_restart(project, service, to, poller, &ctx.client)?;
    }
    Ok(())
}

/// Waits until the restarted service runs on the target.
fn wait_for_restart(
    project: &Deployed,
    service: &Service,
    to: &Target,
    poller: Poller,
    client: &Client,
) -> Result<(), CliError> {
    let name = &service.spec.name;
    let failure = |cause: Problem| {
        plain(
            cause
                .prefixed(format!("service {name} does not run on {}: ", to.name))
                .about(name)
                .next_remedy(": ")
                .run("see", format!("skep service ps {name}")),
        )
    };
    let mut new_tasks = NewTasks::default();
    poller.until_some(|| {
        let current: Service = client.get(&services::path(&service.id))?;
        let mut tasks = cluster::tasks(client, &project.name)?;
        tasks.retain(|task| {
            task.service_id == service.id
                && task.spec.force_update == current.spec.task_template.force_update
        });
        let last_assigned = tasks.iter().rfind(|task| !task.node_id.is_empty());
        if last_assigned.is_some_and(|task| task.node_id != to.id) {
            return Err(failure("the scheduler has chosen another node".into()));
        }
        match new_tasks.restart(&current, &tasks) {
            Restart::Started => Ok(Some(())),
            Restart::Failed(error) => Err(failure(error)),
            Restart::Waiting(_) if !poller.is_expired() => Ok(None),
            Restart::Waiting(obstacle) if obstacle.is_empty() => {
                Err(failure("it has not started yet".into()))
            }
            Restart::Waiting(obstacle) => Err(failure(obstacle)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_arriving_until_its_switchover_ends() {
        let roots = vec![DataName::new("shop_data")];
        let group = ProjectGroup { node_id: "pi2".to_owned(), roots, ..ProjectGroup::default() };
        for (state, node, data, expected) in [
            (StandbyState::Promoting, "pi2", "shop_data", true),
            (StandbyState::Current, "pi2", "shop_data", false),
            (StandbyState::Promoting, "pi3", "shop_data", false),
            (StandbyState::Promoting, "pi2", "blog_data", false),
        ] {
            let (node_id, data) = (node.to_owned(), vec![DataName::new(data)]);
            let standby = Standby { state, node_id, data, ..Standby::default() };
            assert_eq!(is_arriving(&group, &standby), expected, "{standby:?}");
        }
    }
}
