//! `volume move`, and the moves of `node update --move-volumes`. The leader performs a move; the CLI
//! only starts and watches it. Data reaches the node of its standby through a switchover instead.

use std::fmt::Display;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use skep_base::escape;
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::project::ProjectGroup;
use skep_model::engine::service::Service;
use skep_model::engine::standby::Standby;
use skep_model::engine::volume::{
    ClusterVolumeList, VolumeMove, VolumeMoveList, VolumeMoveRequest,
};
use skep_model::problem::{Problem, argument};
use skep_model::volume_move::Phase;

use super::binds;
use super::standby::{self, normalize, switchover};
use crate::args::volume::Move;
use crate::client::project::ProjectClient;
use crate::client::query::resolve_node;
use crate::client::{Client, encode};
use crate::context::Context;
use crate::deploy::spec::stack_of;
use crate::error::{CliError, plain};
use crate::message::{own_names, with_own_names};
use crate::node_warnings::cannot_write;
use crate::output::architecture;
use crate::output::format::{Listing, Row, row};
use crate::output::progress_bar::ProgressBar;
use crate::text::capitalize;

const PATH: &str = "/skep/volume-moves";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the CLI keeps watching while its manager fails to respond, as in an election.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long the CLI waits for the removal of the unused copy. The leader continues afterwards.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(15);

/// How long the CLI waits for the tasks to run on the target.
const START_WAIT_MAX: Duration = Duration::from_secs(300);

/// The timeout for asking the leader for the progress.
const PROGRESS_TIMEOUT_SECS: u64 = 2;

const LISTING: Listing<'_> = Listing {
    table: "{{.Volumes}}\t{{.From}}\t{{.To}}\t{{.State}}\t{{.Details}}",
    quiet: "{{.Volumes}}",
    headings: &[],
};

pub(super) fn run(args: &Move, ctx: &mut Context) -> Result<(), CliError> {
    let has_options = args.detach || args.from.is_some();
    match (args.list, args.cancel, args.arguments.as_slice()) {
        (false, false, [volume, node]) if !node.is_empty() => {
            let volume = &normalize(volume);
            binds::check_not_meant(volume, &ctx.client.get("/skep/volumes")?)?;
            let standbys = switchover::between(&ctx.client, args.from.as_deref(), Some(node))?;
            let standby = standbys.iter().find(|it| it.covers(volume));
            confirm_architecture(volume, node, args, ctx)?;
            explain_group(volume, node, standby, args.force, ctx)?;
            if let Some(standby) = standby {
                switchover::begin(standby, ctx)?.map_or(Ok(()), |it| Err(plain(it)))?;
                if !args.detach {
                    print_hint(volume.as_str(), ctx)?;
                    switchover::wait(standby, ctx)?;
                }
                return ctx.print_line(volume.as_str());
            }
            let from = args.from.clone().unwrap_or_default();
            let started =
                start(VolumeMoveRequest { volume: volume.clone(), from, to: node.clone() }, ctx)?;
            if !args.detach {
                print_hint(volume.as_str(), ctx)?;
                wait_for_tasks(watch(started, ctx)?, &ctx.client)?;
            }
            ctx.print_line(volume.as_str())
        }
        (false, true, [volume]) if !has_options => {
            let volume = &normalize(volume);
            ctx.client.delete(&format!("{PATH}/{}", encode(volume.as_str())))?;
            ctx.print_line(volume.as_str())
        }
        (true, false, []) if !has_options => {
            let rows: Vec<Row> = fetch(&ctx.client)?.iter().map(move_row).collect();
            ctx.print(&LISTING.text(&rows, None, false)?)
        }
        _ => Err(plain(
            "use 'skep volume move VOLUME NODE', 'skep volume move --cancel VOLUME' or 'skep \
             volume move --list'",
        )),
    }
}

/// Warns if the target has another architecture than the data's node. On a terminal, asks too.
fn confirm_architecture(
    volume: &DataName,
    to: &str,
    args: &Move,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
    let copies = volumes.into_iter().chain(binds).filter(|it| it.name.overlaps(volume));
    let holder = copies.max_by_key(|it| it.claimed).map(|it| it.node_id);
    // The move itself reports an unknown node.
    let id = |node| standby::node_id(&ctx.client, node).ok().flatten();
    let nodes = id(args.from.as_deref()).or(holder).zip(id(Some(to)));
    let warning = nodes.and_then(|(from, to)| architecture::between(&ctx.client, &from, &to));
    let is_confirmed = args.force || !std::io::stdin().is_terminal();
    warning.map_or(Ok(()), |it| standby::ask(&it, is_confirmed, ctx))
}

/// Warns of the services that depend on their node. On a terminal, asks before other binds move too.
fn explain_group(
    volume: &DataName,
    to: &str,
    standby: Option<&Standby>,
    force: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
    let user = volumes
        .iter()
        .chain(&binds)
        .filter(|it| it.name == *volume)
        .find_map(|it| it.services.first());
    let services: Vec<Service> =
        if user.is_some() { ctx.client.get("/services")? } else { Vec::new() };
    let user = services.iter().find(|it| Some(&it.spec.name) == user);
    let Some(stack) = user.and_then(|it| stack_of(&it.spec.labels)) else { return Ok(()) };
    let mut groups = ProjectClient::new(&ctx.client, stack, &[]).state()?.groups;
    groups.retain(|group| {
        group
            .roots
            .iter()
            .any(|it| it.overlaps(volume) || standby.is_some_and(|own| own.covers(it)))
    });
    let members = services
        .iter()
        .filter(|it| groups.iter().any(|group| group.services.contains(&it.spec.name)));
    members
        .filter_map(|it| binds::host_warning(&it.spec, &it.spec.name, to))
        .try_for_each(|it| ctx.print_error(&it))?;
    let others = groups.iter().flat_map(|it| &it.roots).filter(|it| !it.overlaps(volume));
    match binds::written(&Vec::from_iter(others.cloned()), &ctx.client)? {
        Some(paths) if !force && std::io::stdin().is_terminal() => standby::ask(
            &format!("{paths} must move too, and will then exist only on {to}."),
            false,
            ctx,
        ),
        Some(_) | None => Ok(()),
    }
}

/// The moves of all volumes of a node, or of a project.
#[derive(Debug)]
pub(super) struct Evacuation {
    node: String,
    moves: Vec<VolumeMove>,
    /// Why volumes stay on the node.
    errors: Vec<Problem>,
}

impl Evacuation {
    /// Starts a move for each volume and used bind source on the node. Moves from the node that are
    /// in progress count too, so that the command can be repeated.
    ///
    /// Data with a standby switches first. If it can neither switch nor move, this fails, so that no
    /// drain stops its services.
    pub(super) fn start(node: &str, to: Option<&str>, ctx: &mut Context) -> Result<Self, CliError> {
        let find = |name: &str| {
            let id = resolve_node(&ctx.client, name)?;
            ctx.client.get::<Node>(&format!("/nodes/{}", encode(&id))).map(|node| node.id)
        };
        let (from, to) = (find(node)?, to.map(find).transpose()?.unwrap_or_default());
        if from == to {
            return Err(plain("--move-to must name another node"));
        }
        let not_drained = format!("\n{node} was not drained.");
        let refused = switch_to_standbys(&from, &to, ctx)
            .map_err(|error| plain(error.problem().suffixed(&not_drained)))?;
        let standbys = switchover::between(&ctx.client, None, None)?;
        let listed: ClusterVolumeList = ctx.client.get("/skep/volumes")?;
        listed.warnings.iter().try_for_each(|warning| ctx.print_error(&warning.to_string()))?;
        let earlier = fetch(&ctx.client)?;
        let (mut moves, mut errors) = (Vec::<VolumeMove>::new(), Vec::new());
        let binds = listed.binds.iter().filter(|it| it.claimed && !it.services.is_empty());
        for copy in listed.volumes.iter().chain(binds).filter(|it| it.node_id == from && !it.remote)
        {
            let includes = |volume_move: &&VolumeMove| {
                volume_move.volumes.iter().any(|volume| volume.overlaps(&copy.name))
            };
            let has_left = |it: &Standby| {
                it.holder_id != from && (it.covers(&copy.name) || it.excluded.contains(&copy.name))
            };
            if moves.iter().any(|it| includes(&it))
                || (!copy.claimed && (copy.name.is_set_aside() || standbys.iter().any(has_left)))
            {
                continue;
            }
            if !copy.moving_to.is_empty() {
                moves.extend(earlier.iter().rfind(includes).cloned());
                continue;
            }
            let volume = copy.name.clone();
            match start(VolumeMoveRequest { volume, from: from.clone(), to: to.clone() }, ctx) {
                Ok(started) => {
                    architecture::warn(&from, &started.to, ctx)?;
                    moves.push(started);
                }
                Err(CliError::Daemon { status: 409, problem, .. }) => match refused
                    .iter()
                    .find(|it| it.0.covers(&copy.name) && !copy.services.is_empty())
                {
                    Some((_, reason)) => return Err(plain(reason.clone().suffixed(&not_drained))),
                    None => errors.push(problem),
                },
                Err(error) => return Err(error),
            }
        }
        Ok(Self { node: node.to_owned(), moves, errors })
    }

    /// Starts the moves of these groups, or finds those that are in progress.
    pub(super) fn of_groups(
        groups: &[&ProjectGroup],
        to: &str,
        ctx: &mut Context,
    ) -> Result<Self, CliError> {
        let (mut moves, mut errors, earlier) = (Vec::new(), Vec::new(), fetch(&ctx.client)?);
        for ProjectGroup { node_id, data, .. } in groups {
            let (volume, from, to) = (data[0].clone(), node_id.clone(), to.to_owned());
            let is_own = |it: &&VolumeMove| {
                it.phase.locks_volumes() && it.volumes.iter().any(|it| it.overlaps(&volume))
            };
            match earlier
                .iter()
                .find(is_own)
                .cloned()
                .map_or_else(|| start(VolumeMoveRequest { volume, from, to }, ctx), Ok)
            {
                Ok(started) => moves.push(started),
                Err(CliError::Daemon { status: 409, problem, .. }) => errors.push(problem),
                Err(error) => return Err(error),
            }
        }
        let node = groups.first().map(|it| it.node_name.clone()).unwrap_or_default();
        Ok(Self { node, moves, errors })
    }

    /// Waits for the moves. Fails if a volume stays on the node, or a task does not start.
    pub(super) fn finish(mut self, ctx: &mut Context) -> Result<(), CliError> {
        if !self.moves.is_empty() {
            print_hint("VOLUME", ctx)?;
        }
        let mut failures = Vec::new();
        for started in self.moves {
            match watch(started, ctx) {
                Err(CliError::Plain(problem)) => self.errors.push(problem),
                moved => match wait_for_tasks(moved?, &ctx.client) {
                    Err(CliError::Plain(problem)) => failures.push(problem),
                    result => result?,
                },
            }
        }
        if !self.errors.is_empty() {
            let errors = Problem::join(self.errors, "\n");
            failures.push(errors.prefixed(format!("{} still has volumes:\n", self.node)));
        }
        if failures.is_empty() { Ok(()) } else { Err(plain(Problem::join(failures, "\n"))) }
    }
}

/// Switches each group on a node to one of its standbys, one after another. Returns the standbys that
/// are not ready, with the reasons. An empty `to` stands for any node.
fn switch_to_standbys(
    from: &str,
    to: &str,
    ctx: &mut Context,
) -> Result<Vec<(Standby, Problem)>, CliError> {
    let (mut switched, mut refused) = (Vec::<DataName>::new(), Vec::new());
    for standby in
        switchover::between(&ctx.client, Some(from), Some(to).filter(|it| !it.is_empty()))?
    {
        if switched.iter().any(|it| standby.covers(it)) {
            continue;
        }
        if let Some(reason) = switchover::begin(&standby, ctx)? {
            refused.push((standby, reason));
        } else {
            architecture::warn(from, &standby.node_id, ctx)?;
            switchover::wait(&standby, ctx)?;
            switched.extend(standby.data);
        }
    }
    Ok(refused)
}

fn start(request: VolumeMoveRequest, ctx: &mut Context) -> Result<VolumeMove, CliError> {
    let started: VolumeMove = ctx.client.post_json(PATH, &request)?;
    let VolumeMove { from, to, .. } = &started;
    let services = match started.services.as_slice() {
        [] => String::new(),
        services => format!(", with {}", named("service", services)),
    };
    let volumes = named("volume", &started.volumes);
    ctx.print_error(&format!("Moving {volumes} from {from} to {to}{services}"))?;
    binds::explain_renames(&started.volumes, from, to, ctx)?;
    Ok(started)
}

fn print_hint(volume: &str, ctx: &mut Context) -> Result<(), CliError> {
    ctx.print_error(&format!(
        "A move continues after Ctrl-C. To cancel it, run 'skep volume move --cancel {arg}'.",
        arg = argument(volume)
    ))
}

/// Shows a move's progress until it ends. Returns [`CliError::Plain`] if it failed.
fn watch(mut current: VolumeMove, ctx: &mut Context) -> Result<VolumeMove, CliError> {
    let label = |it: &VolumeMove| {
        let text = format!("{}: {}", DataName::join(&it.volumes, ", "), state(it));
        escape::multi_line(&text).into_owned()
    };
    let mut bar = ProgressBar::new(&label(&current), None);
    let mut phase_since = Instant::now();
    loop {
        let is_cleanup = matches!(current.phase, Phase::Published | Phase::Aborting);
        if current.phase.is_finished() || (is_cleanup && phase_since.elapsed() >= CLEANUP_WAIT_MAX)
        {
            drop(bar);
            return report(&current, ctx).map(|()| current);
        }
        let next = poll(&current, &ctx.client)?;
        if next.phase != current.phase {
            (bar, phase_since) = (ProgressBar::new(&label(&next), None), Instant::now());
        }
        if !next.waiting.is_empty() && next.waiting != current.waiting {
            bar.clear();
            ctx.print_error(&format!("Waiting: {}", with_own_names(&next.waiting)))?;
        } else if next.bytes_total > 0 {
            bar.set(next.bytes_done, Some(next.bytes_total));
        }
        current = next;
    }
}

/// Waits until the tasks run on the target. Returns [`CliError::Plain`] if one does not.
fn wait_for_tasks(mut moved: VolumeMove, client: &Client) -> Result<(), CliError> {
    let since = Instant::now();
    while moved.task_error.is_empty() {
        let VolumeMove { starting, to, .. } = &moved;
        if starting.is_empty() {
            return Ok(());
        }
        if since.elapsed() >= START_WAIT_MAX {
            return Err(plain(
                Problem::new(format!("service {starting} does not run on {to} yet"))
                    .about(starting)
                    .run("see", format!("skep service ps {starting}")),
            ));
        }
        moved = poll(&moved, client)?;
    }
    let VolumeMove { task_error, from, to, .. } = &moved;
    let volume = moved.volumes.first().map_or("VOLUME", DataName::as_str);
    let problem = task_error.clone().suffixed(&format!(". The data is on {to}"));
    let command = format!("skep volume move {} {from}", argument(volume));
    Err(plain(problem.next_remedy(". ").mention("Fix the cause, or run", command).advise(".")))
}

/// The move's state after the poll interval.
fn poll(current: &VolumeMove, client: &Client) -> Result<VolumeMove, CliError> {
    let since = Instant::now();
    let moves = loop {
        std::thread::sleep(POLL_INTERVAL);
        match fetch(client) {
            Err(_) if since.elapsed() < OUTAGE_MAX => {}
            Err(error @ CliError::Daemon { .. }) => {
                let hint = Problem::new("The move continues")
                    .mention("see", "skep volume move --list")
                    .advise(" on a manager.");
                return Err(error.map_problem(|problem| problem.followed_by("\n", hint)));
            }
            moves => break moves?,
        }
    };
    moves.into_iter().find(|it| it.id == current.id).ok_or_else(|| {
        let volumes = named("volume", &current.volumes);
        plain(
            Problem::new(format!("the move of {volumes} has ended"))
                .run("see", "skep volume ls --cluster"),
        )
    })
}

fn report(ended: &VolumeMove, ctx: &mut Context) -> Result<(), CliError> {
    let VolumeMove { from, to, .. } = ended;
    let error = ended.error.clone();
    let volumes = named("volume", &ended.volumes);
    let note = match ended.phase {
        Phase::Aborting | Phase::Failed => {
            return Err(plain(
                error
                    .prefixed(format!("cannot move {volumes} to {to}: "))
                    .suffixed(&format!(". The data is still on {from}.")),
            ));
        }
        Phase::Published => format!(". The old copy on {from} has yet to be removed."),
        _ if error.is_empty() => String::new(),
        _ => format!(". The old copy stays on {from}: {}", with_own_names(&error)),
    };
    ctx.print_error(&format!("Moved {volumes} to {to}{note}"))?;
    if cannot_write(&ctx.client, from) {
        ctx.warn(&Problem::new(format!(
            "{from} could not record this move. Switch it off and erase its disk: after a reboot \
             without a manager, it would start the services on the old copy"
        )))?;
    }
    binds::report_replaced_edits(&ended.volumes, to, to, ctx)
}

/// The moves, with their progress if the leader responds.
fn fetch(client: &Client) -> Result<Vec<VolumeMove>, CliError> {
    let VolumeMoveList { mut moves, leader_id, .. } = client.get(PATH)?;
    let ask = || client.on_node(&leader_id).get_within(PATH, PROGRESS_TIMEOUT_SECS).ok();
    let leader: VolumeMoveList = (!leader_id.is_empty()).then(ask).flatten().unwrap_or_default();
    // The leader knows of a start before this manager does, which serves the user's next command.
    for newer in leader.moves {
        if let Some(own) = moves.iter_mut().find(|it| (it.id, it.phase) == (newer.id, newer.phase))
        {
            *own = VolumeMove { starting: std::mem::take(&mut own.starting), ..newer };
        }
    }
    Ok(moves)
}

fn move_row(it: &VolumeMove) -> Row {
    let details = if !it.error.is_empty() {
        it.error.to_string()
    } else if it.waiting.is_empty() && it.bytes_total > 0 {
        format!("{}/{}", human_size_3(it.bytes_done), human_size_3(it.bytes_total))
    } else {
        it.waiting.to_string()
    };
    row([
        ("Volumes", DataName::join(&it.volumes, ",")),
        ("From", it.from.clone()),
        ("To", it.to.clone()),
        ("State", capitalize(state(it))),
        ("Details", details),
    ])
}

fn state(current: &VolumeMove) -> &str {
    match current.phase {
        Phase::Stopping => "final copy",
        Phase::Committed => "switching",
        Phase::Published => "cleaning up",
        phase => phase.as_str(),
    }
}

/// `volume a`, or `volumes a, b`.
fn named(kind: &str, names: &[impl Display]) -> String {
    format!("{kind}{} {}", if names.len() == 1 { "" } else { "s" }, own_names(names))
}
