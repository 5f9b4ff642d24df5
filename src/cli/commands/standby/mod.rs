//! `volume standby` and `volume promote`. The leader does the work; the CLI starts and watches it.

pub(super) mod alarm;
mod detached;
pub(super) mod history;
mod history_loss;
mod promote;
mod services;
pub(super) mod switchover;

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use skep_base::escape;
use skep_base::units::{bytes_size, human_size_3};
use skep_model::data_name::{DataKind, DataName};
use skep_model::engine::node::Node;
use skep_model::engine::standby::{Standby, StandbyRequest, StandbySettings};
use skep_model::engine::state::StandbyState;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::standby::FailureKind;
use skep_model::standby::Settings;

pub(super) use self::history_loss::{Consent, describe_history};
pub(super) use self::promote::{promote, promote_after_loss};
use crate::args::standby::{Add, AddFlags, Ls, Rm, StandbyCommand};
use crate::client::query::resolve_node;
use crate::client::standbys::{PATH, fetch};
use crate::client::{Client, encode};
use crate::context::{Context, confirm};
use crate::error::{CliError, plain};
use crate::message::with_own_names;
use crate::output::architecture;
use crate::output::format::{Listing, Row, row};
use crate::output::standby::{
    duration, explain_exclusions, explain_lease, names, problem, warn_if_no_failover,
    warn_if_stalled, warn_if_worker,
};
use crate::poll::Poller;
use crate::text::capitalize;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the CLI keeps watching while its manager fails to respond, as in an election.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long `add` waits while the first copy has a problem. A node may only be reconnecting.
const PROBLEM_WAIT_MAX: Duration = Duration::from_secs(15);

const LISTING: Listing<'_> = Listing {
    table: "{{.Volumes}}\t{{.From}}\t{{.Node}}\t{{.State}}\t{{.Age}}\t{{.FailoverAfter}}\t{{.Problem}}\t{{.Method}}\t{{.DailyWrites}}",
    quiet: "{{.Name}}",
    headings: &[
        ("Name", "NAME"),
        ("Excluded", "EXCLUDED"),
        ("From", "IN USE ON"),
        ("Node", "STANDBY"),
        ("NodeID", "NODE ID"),
        ("Interval", "INTERVAL"),
        ("StartAloneAfter", "START ALONE AFTER"),
        ("MaxAge", "MAX AGE"),
        ("MaxPause", "MAX PAUSE"),
        ("HistorySize", "HISTORY SIZE"),
        ("Size", "SIZE"),
        ("Pause", "LAST PAUSE"),
        ("ScanReason", "SCAN REASON"),
        ("DailyWrites", "WRITES/DAY"),
    ],
};

pub(super) fn run(command: StandbyCommand, ctx: &mut Context) -> Result<(), CliError> {
    match command {
        StandbyCommand::Add(args) => add(&args, ctx),
        StandbyCommand::Ls(args) => list(&args, &detached::list_with_standbys(&ctx.client)?, ctx),
        StandbyCommand::Rm(args) => remove(&args, ctx),
    }
}

pub(super) fn list(args: &Ls, standbys: &[Standby], ctx: &mut Context) -> Result<(), CliError> {
    let rows: Vec<Row> = standbys.iter().map(standby_row).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)?;
    standbys.iter().filter(|_| !args.quiet).try_for_each(|it| print_notices(it, ctx))
}

/// The request without a name. `resolve` gives the volume or path that the user means.
pub(super) fn request(
    flags: &AddFlags,
    resolve: &dyn Fn(&str) -> DataName,
    client: &Client,
) -> Result<StandbyRequest, CliError> {
    let set = |flag: Option<i64>| {
        flag.map(u64::try_from)
            .transpose()
            .map_err(|_error| plain("durations and sizes cannot be negative"))
    };
    let settings = StandbySettings {
        interval: set(flags.interval)?,
        failover_after: set(flags.failover_after)?,
        max_age: set(flags.max_age)?,
        max_pause: set(flags.max_pause)?,
        history_bytes: set(flags.history_size)?,
        start_alone_after: set(flags.start_alone_after)?,
    };
    let [exclude, include] =
        [&flags.exclude, &flags.include].map(|all| all.iter().map(|it| resolve(it)).collect());
    let node = node_id(client, flags.node.as_deref())?.unwrap_or_default();
    Ok(StandbyRequest { node, settings, exclude, include, ..StandbyRequest::default() })
}

fn print_notices(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    standby.notices.iter().try_for_each(|notice| {
        let (data, node) = (names(standby), &standby.node_name);
        let notice = with_own_names(&Problem::new(notice));
        ctx.print_error(&escape::single_line(&format!(
            "WARNING: the standby of {data} on {node}: {notice}"
        )))
    })
}

fn add(args: &Add, ctx: &mut Context) -> Result<(), CliError> {
    let (name, mut request) =
        (normalize(&args.volume), request(&args.flags, &normalize, &ctx.client)?);
    let node = request.node.clone();
    let is_meant = |standby: &Standby| {
        standby.covers(&name)
            && standby.state != StandbyState::Removing
            && (node.is_empty() || [&standby.node_id, &standby.holder_id].contains(&&node))
    };
    let mut old = fetch(&ctx.client)?.into_iter().find(is_meant).unwrap_or_default().settings;
    super::binds::check_not_meant(&name, &ctx.client.get("/skep/volumes")?)?;
    // A default maximum age follows a new interval.
    let default_age = Settings { max_age: None, ..Settings::from(&old) }.max_age().as_nanos();
    old.max_age.take_if(|it| *it == default_age);
    (request.name, request.settings) = (name.clone(), request.settings.or(&old));
    let changes_delay = request.settings.failover_after != old.failover_after;
    ctx.client.post(PATH, &request)?;
    let mut added =
        fetch(&ctx.client)?.into_iter().find(is_meant).ok_or_else(|| no_standby(&name))?;
    // The list of data changes only with the next round.
    added.data.retain(|it| !added.excluded.contains(it) && !request.include.contains(it));
    added.data.extend(request.include);
    explain_added(&added, changes_delay, ctx)?;
    explain_start_alone(&added, args.flags.start_alone_after.is_some(), ctx)?;
    explain_exclusions(&added, ctx)?;
    if !args.flags.detach && added.state == StandbyState::Incomplete {
        wait_for_copy(&added, &[], ctx)?;
    } else {
        report_copy(&added, &[], ctx)?;
    }
    print_for_scripts(name.as_str(), ctx)
}

/// Prints the name of what a command has protected. On a terminal, the messages have said more.
pub(super) fn print_for_scripts(name: &str, ctx: &mut Context) -> Result<(), CliError> {
    if ctx.is_terminal { Ok(()) } else { ctx.print_line(name) }
}

/// Whether the standby has a complete copy that includes `data`.
pub(super) fn has_copy(standby: &Standby, data: &[DataName]) -> bool {
    standby.state != StandbyState::Incomplete && data.iter().all(|name| standby.covers(name))
}

/// Says whether the copy is complete, for a command that does not wait for it.
pub(super) fn report_copy(
    standby: &Standby,
    data: &[DataName],
    ctx: &mut Context,
) -> Result<(), CliError> {
    check_promotable(standby)?;
    let node = &standby.node_name;
    if !has_copy(standby, data) {
        let problem = Problem::new(format!("The copy on {node} is not complete yet"));
        return ctx
            .print_error(&problem.run("see", "skep volume standby ls").suffixed(".").to_string());
    }
    match standby.state {
        _ if standby.has_current_data() => {
            ctx.print_error(&format!("The copy on {node} is complete."))
        }
        StandbyState::Behind => {
            ctx.print_error(&format!("The copy on {node} is complete, but behind."))
        }
        _ => Ok(()),
    }
}

pub(super) fn explain_added(
    added: &Standby,
    changes_delay: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Standby { node_name, holder_name, .. } = added;
    ctx.print_error(&format!("{node_name} keeps a copy of {} from {holder_name}.", names(added)))?;
    if added.state != StandbyState::Incomplete {
        warn_if_stalled(added, ctx)?;
    }
    architecture::warn(&added.holder_id, &added.node_id, ctx)?;
    warn_if_worker(added, ctx)?;
    warn_if_no_failover(added, ctx)?;
    if changes_delay && added.failover_obstacle.is_empty() {
        ctx.print_error("Its services may restart once, to apply the failover delay.")?;
        explain_lease(added, ctx)?;
    }
    Ok(())
}

/// Says what happens if the holder boots alone. Warns if the user has asked for a start in vain.
pub(super) fn explain_start_alone(
    standby: &Standby,
    is_requested: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut managers: Vec<Node> = ctx.client.get("/nodes")?;
    managers.retain(|it| it.manager_status.is_some());
    let delay = standby.settings.start_alone_after;
    if managers.len() > 2 || managers.iter().all(|it| it.id != standby.holder_id) {
        if is_requested && delay.is_some() {
            ctx.print_error(
                "WARNING: --start-alone-after has an effect only while the data is on the only \
                 manager, or on one of two.",
            )?;
        }
        return Ok(());
    }
    let holder = &standby.holder_name;
    let other_manager = managers.iter().find(|it| it.id != standby.holder_id);
    let other = other_manager.map_or(&standby.node_name, |it| &it.description.hostname);
    let text = match delay {
        None => format!(
            "If {holder} boots while {other} is off, the services wait for {other} or for 'skep \
             takeover', because {other} may have newer data."
        ),
        Some(_) => format!(
            "If {holder} boots while {other} is off, it starts the services after {}. If {other} \
             has taken over, {holder} then serves older data, and its writes are set aside later. \
             To always wait, add --start-alone-after 0.",
            duration(delay)
        ),
    };
    ctx.print_error(&escape::single_line(&text))
}

/// Waits until the standby has a complete copy that includes `data`.
pub(super) fn wait_for_copy(
    standby: &Standby,
    data: &[DataName],
    ctx: &mut Context,
) -> Result<(), CliError> {
    ctx.print_error("Waiting for the first copy, which continues after Ctrl-C.")?;
    let is_complete = |it: &Standby| has_copy(it, data);
    let last_progress = Cell::new(Instant::now());
    let is_done = |it: &Standby| {
        if it.problem.is_empty() {
            last_progress.set(Instant::now());
        }
        is_complete(it) || last_progress.get().elapsed() > PROBLEM_WAIT_MAX
    };
    let last = watch(standby, &is_done, ctx)?.ok_or_else(|| no_standby(&standby.name))?;
    check_promotable(&last)?;
    if last.lacks_only_image {
        ctx.warn(&problem(&last))?;
    }
    if is_complete(&last) {
        return ctx.print_error(&format!("The copy on {} is complete.", last.node_name));
    }
    Err(plain(problem(&last).prefixed("the first copy fails, and is being retried: ")))
}

/// Fails if the standby's node has found that it could not put the copy in its place.
fn check_promotable(standby: &Standby) -> Result<(), CliError> {
    if standby.destination_problem.is_empty() {
        return Ok(());
    }
    let context = if standby.can_copy {
        "the standby gets its rounds, but a promotion would fail: "
    } else {
        "a promotion of the standby would fail: "
    };
    Err(plain(standby.destination_problem.clone().single_line().prefixed(context)))
}

fn remove(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let name = normalize(&args.volume);
    if args.detached {
        return detached::oldest(&ctx.client, &name, args.node.as_deref())?.remove(args.force, ctx);
    }
    if let Some(copy) = detached::find(&ctx.client, &name, args.node.as_deref())? {
        return copy.remove(args.force, ctx);
    }
    let standby = find(&ctx.client, &name, args.node.as_deref())?;
    delete(&[standby], args.force, ctx)?;
    ctx.print_line(name.as_str())
}

pub(super) fn delete(standbys: &[Standby], force: bool, ctx: &mut Context) -> Result<(), CliError> {
    let warning = |standby: &Standby| {
        let data = DataName::join(&standby.data, ", ");
        let (data, node, problem) =
            (escape::single_line(&data), &standby.node_name, problem(standby));
        let is_last = !standby.can_copy && !problem.is_empty();
        let risk = if is_last {
            format!("\nIt may be the only intact copy: {problem}")
        } else {
            String::new()
        };
        let points = match standby.history_node_name.as_str() {
            "" => "with its restore points".to_owned(),
            keeper => format!("and the restore points on {keeper}"),
        };
        format!("WARNING! This deletes the copy of {data} on {node}, {points}.{risk}")
    };
    if !force && !confirm(ctx, &Vec::from_iter(standbys.iter().map(warning)).join("\n"))? {
        return Err(plain("the standby was not removed"));
    }
    for standby in standbys {
        let (id, step, has_failed) = (&standby.id, &standby.step, !standby.error.is_empty());
        ctx.client.delete(&format!("{PATH}/{id}?step={step}&failed={has_failed}"))?;
        if let Some(left) = watch(standby, &|it| !it.problem.is_empty(), ctx)? {
            ctx.print_error(&format!(
                "The copy will be deleted later: {}",
                with_own_names(&problem(&left))
            ))?;
        }
    }
    Ok(())
}

/// Such as `pi3 (current, 12s old)`.
pub(super) fn summary(standby: &Standby) -> String {
    let age = standby.age.map(|_| format!(", {} old", age(standby))).unwrap_or_default();
    format!("{} ({}{age})", standby.node_name, standby.state)
}

/// The age of the copy, rounded up to seconds. Empty if it is unknown.
fn age(standby: &Standby) -> String {
    duration(standby.age.map(|it| it.next_multiple_of(1_000_000_000)))
}

/// Prints what a command will do, and fails unless the user agrees.
pub(super) fn ask(text: &str, force: bool, ctx: &mut Context) -> Result<(), CliError> {
    if force {
        return ctx.print_error(text);
    }
    if confirm(ctx, text)? { Ok(()) } else { Err(plain("nothing was changed")) }
}

/// Polls until the standby is done or gone, and prints what it waits for.
fn watch(
    standby: &Standby,
    is_done: &dyn Fn(&Standby) -> bool,
    ctx: &mut Context,
) -> Result<Option<Standby>, CliError> {
    let (mut responded, mut printed) = (Instant::now(), Problem::default());
    Poller::every(POLL_INTERVAL).until_some(|| {
        match fetch(&ctx.client).map(|all| all.into_iter().find(|it| it.id == standby.id)) {
            Ok(Some(current)) if !is_done(&current) => {
                responded = Instant::now();
                // The user has already answered an older disk by promoting the copy.
                let is_answered = current.problem_kind() == FailureKind::OlderSource
                    && current.state == StandbyState::Promoting;
                if !(current.can_copy || is_answered || current.problem.is_empty())
                    && current.problem != printed
                {
                    ctx.print_error(&format!("Waiting: {}", with_own_names(&problem(&current))))?;
                    printed = current.problem;
                }
            }
            Ok(last) => return Ok(Some(last)),
            Err(_) if responded.elapsed() < OUTAGE_MAX => {}
            Err(error) => {
                return Err(plain(
                    error
                        .problem()
                        .suffixed(
                            "\nServices that this command has stopped wait until the swarm has a \
                             leader, which then finishes or undoes it",
                        )
                        .next_remedy(": ")
                        .run("see", "skep volume standby ls"),
                ));
            }
        }
        Ok(None)
    })
}

fn find(client: &Client, name: &DataName, node: Option<&str>) -> Result<Standby, CliError> {
    let mut found = fetch(client)?;
    // A standby keeps its name when its group stops mounting that data.
    let is_covered = found.iter().any(|it| it.covers(name));
    found.retain(|it| {
        (it.covers(name) || (it.name == *name && !is_covered)) && it.state != StandbyState::Removing
    });
    let choices = found.iter().map(summary).collect::<Vec<_>>().join(", ");
    // A removed node can be named only by its ID.
    let known = node.filter(|node| found.iter().any(|it| it.node_id == *node));
    if let Some(id) = known.map_or_else(|| node_id(client, node), |id| Ok(Some(id.to_owned())))? {
        if let Some(it) = found.iter().find(|it| it.holder_id == id && it.node_id != id) {
            let (data, host) = (name.describe(), &it.holder_name);
            let cause = format!("{data} is already on {host}, and its standby is on {choices}");
            return Err(plain(Problem::new(cause).about(name)));
        }
        found.retain(|it| it.node_id == id);
    }
    // Groups that have merged may have several standbys on one node.
    if let Some(at) = found.iter().position(|it| it.name == *name) {
        found[at..].reverse();
    }
    match found.pop() {
        Some(standby) if found.iter().all(|it| it.node_id == standby.node_id) => Ok(standby),
        _ if choices.is_empty() => Err(no_standby(name)),
        _ => Err(plain(
            Problem::new(format!("name a node with a standby of {}: {choices}", name.describe()))
                .about(name),
        )),
    }
}

pub(super) fn node_id(client: &Client, node: Option<&str>) -> Result<Option<String>, CliError> {
    let Some(node) = node else { return Ok(None) };
    Ok(Some(client.get::<Node>(&format!("/nodes/{}", encode(&resolve_node(client, node)?)))?.id))
}

fn no_standby(name: &DataName) -> CliError {
    if matches!(name.kind(), DataKind::Volume(volume) if Path::new(volume).exists()) {
        return plain(format!("no volume {name} has a standby: for the path, write ./{name}"));
    }
    plain(
        Problem::new(format!("{} has no standby", name.describe()))
            .about(name)
            .run("see", "skep volume standby ls"),
    )
}

/// The name of a volume, or the absolute path of a bind source.
pub(super) fn normalize(name: &str) -> DataName {
    let typed = DataName::new(name);
    if typed.is_bind() {
        return DataName::new(clean_path(name));
    }
    let is_relative = name.starts_with('.') || name.contains('/');
    let Some(mut path) = std::env::current_dir().ok().filter(|_| is_relative) else {
        return typed;
    };
    for part in name.split('/') {
        if part == ".." { _ = path.pop() } else { path.push(part) }
    }
    DataName::new(clean_path(&path.to_string_lossy()))
}

fn standby_row(standby: &Standby) -> Row {
    let (settings, round) = (&standby.settings, standby.last_round.as_ref());
    // The failure is over once the rounds and the checks after them succeed again.
    let is_repaired = standby.has_current_data() && standby.can_copy;
    let failure = (!standby.error.is_empty() && !is_repaired)
        .then(|| format!("the last promotion or restore failed: {}", standby.error));
    let problems =
        [standby.problem.to_string()].into_iter().filter(|it| !it.is_empty()).chain(failure);
    let delay = |nanos: Option<u64>| nanos.map_or_else(|| "never".to_owned(), |_| duration(nanos));
    row([
        ("Name", standby.name.to_string()),
        ("Volumes", DataName::join(&standby.data, ",")),
        ("Excluded", DataName::join(&standby.excluded, ",")),
        ("From", standby.holder_name.clone()),
        ("Node", standby.node_name.clone()),
        ("NodeID", standby.node_id.clone()),
        ("State", capitalize(standby.state.as_str())),
        ("Age", age(standby)),
        ("Interval", duration(settings.interval)),
        ("FailoverAfter", delay(settings.failover_after)),
        ("StartAloneAfter", delay(settings.start_alone_after)),
        ("MaxAge", duration(settings.max_age)),
        ("MaxPause", duration(settings.max_pause)),
        ("HistorySize", settings.history_bytes.map(bytes_size).unwrap_or_default()),
        ("Size", round.map(|it| human_size_3(it.bytes)).unwrap_or_default()),
        ("Pause", duration(round.map(|it| it.pause.next_multiple_of(1_000_000)))),
        ("Method", standby.method.clone()),
        ("ScanReason", standby.scan_reason.clone()),
        ("DailyWrites", standby.daily_bytes.map(human_size_3).unwrap_or_default()),
        ("Problem", problems.collect::<Vec<_>>().join("; ")),
    ])
}
