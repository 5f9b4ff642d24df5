//! `volume history` and `volume restore`.

use skep_base::escape;
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::engine::standby::{RestorePoint, Standby};
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::problem::{Problem, argument};
use skep_model::restore_point::Reason;

use super::{PATH, ask, detached, fetch, find, names, node_id, normalize, services, watch};
use crate::args::standby::{History, Restore};
use crate::client::{Client, encode};
use crate::commands::service::logs::parse_time;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::message::{own_names, with_own_names};
use crate::node_warnings::check_can_restart;
use crate::output::age;
use crate::output::format::{Listing, Row, row};
use crate::output::standby::last_error;

/// How long the CLI waits for a new volume.
const COPY_TIMEOUT_SECS: u64 = 24 * 3_600;

const LISTING: Listing<'_> = Listing {
    table: "{{.Time}}\t{{.Age}}\t{{.Size}}\t{{.Reason}}",
    quiet: "{{.Time}}",
    headings: &[],
};

/// The restore points that one node has.
struct Points {
    client: Client,
    node: String,
    path: String,
    /// Oldest first, and never empty.
    all: Vec<RestorePoint>,
    /// They belong to a copy from an earlier swarm, and to no standby.
    is_detached: bool,
}

/// The restore points of the standby, and those of detached copies.
struct Timeline {
    name: DataName,
    /// Never empty.
    sources: Vec<Points>,
}

impl Timeline {
    fn fetch(client: &Client, name: &DataName, node: Option<&str>) -> Result<Self, CliError> {
        let mut sources = Vec::new();
        // `--node self` works without a manager, and so cannot list the nodes.
        if node != Some("self") {
            for copy in detached::matching(client, name, node).unwrap_or_default() {
                let path = format!("{}&copy={}", points_path(name), encode(&copy.id));
                let all: Vec<RestorePoint> = copy.client.get(&path)?;
                let (client, node) = (copy.client, copy.standby.node_name);
                sources.push(Points { client, node, path, all, is_detached: true });
            }
            sources.retain(|source| !source.all.is_empty());
        }
        match Points::fetch(client, name, node) {
            // Until its first round, a standby's node lists a detached copy's points as its own.
            Ok(own) if sources.iter().any(|other| other.all == own.all) => {}
            Ok(own) => sources.push(own),
            Err(error) if sources.is_empty() => return Err(error),
            Err(_) => {}
        }
        Ok(Self { name: name.clone(), sources })
    }

    /// Oldest first.
    fn points(&self) -> Vec<(&Points, &RestorePoint)> {
        let all =
            self.sources.iter().flat_map(|source| source.all.iter().map(move |it| (source, it)));
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|(_, point)| age::parse_micros(&point.time));
        all
    }

    fn at(&self, time: Option<&str>) -> Result<(&Points, &RestorePoint), CliError> {
        // The time of a point is rounded up to a second, so an age counts from the same instant.
        let now = age::now() + 1;
        let seconds = time.map(|it| parse_time("at", it, now, age::local_zone)).transpose()?;
        let limit = seconds.and_then(|it| it.split('.').next()?.parse().ok()).unwrap_or(i64::MAX);
        let all = self.points();
        let found = all.iter().rfind(|(_, point)| {
            age::parse_micros(&point.time).is_some_and(|micros| micros / 1_000_000 <= limit)
        });
        found.copied().ok_or_else(|| {
            plain(
                Problem::new(format!("the oldest restore point is of {}", local_time(all[0].1)))
                    .run("see", format!("skep volume history {}", self.name.argument())),
            )
        })
    }
}

fn points_path(name: &DataName) -> String {
    format!("/skep/restore-points?name={}", encode(name.as_str()))
}

impl Points {
    fn fetch(client: &Client, name: &DataName, node: Option<&str>) -> Result<Self, CliError> {
        let path = points_path(name);
        let (client, node) = if node == Some("self") {
            (client.clone(), "this node".to_owned())
        } else {
            // A removed volume is no longer copied, but is still in the history of its group.
            let has_points = |standby: &Standby| {
                node.is_none()
                    && !standby.covers(name)
                    && client
                        .on_node(standby.history_node().0)
                        .get::<Vec<RestorePoint>>(&path)
                        .is_ok_and(|points| !points.is_empty())
            };
            let standby = find_history(client, name, node)
                .or_else(|error| fetch(client)?.into_iter().find(has_points).ok_or(error))?;
            let (node_id, node_name) = standby.history_node();
            (client.on_node(node_id), node_name.to_owned())
        };
        let all: Vec<RestorePoint> = client.get(&path)?;
        if all.is_empty() {
            return Err(plain(
                Problem::new(format!("{node} has no restore point of {}", name.describe()))
                    .about(name)
                    .run("see", "skep volume standby ls"),
            ));
        }
        Ok(Self { client, node, path, all, is_detached: false })
    }
}

/// Like [`find`], but `node` may also name the promoted node that still has the restore points. Those
/// are the choice if no other standby has any.
fn find_history(client: &Client, name: &DataName, node: Option<&str>) -> Result<Standby, CliError> {
    find(client, name, node).or_else(|error| {
        let Ok(wanted) = node_id(client, node) else { return Err(error) };
        let mut all = fetch(client)?;
        all.retain(|it| it.covers(name) && it.state != StandbyState::Removing);
        let are_all_incomplete = all.iter().all(|it| it.state == StandbyState::Incomplete);
        let is_meant = |standby: &Standby| {
            !standby.history_node_id.is_empty()
                && wanted.as_ref().map_or(are_all_incomplete, |id| *id == standby.history_node_id)
        };
        all.into_iter().find(is_meant).ok_or(error)
    })
}

pub(in crate::commands) fn list(args: &History, ctx: &mut Context) -> Result<(), CliError> {
    let timeline = Timeline::fetch(&ctx.client, &normalize(&args.volume), args.node.as_deref())?;
    let to_row = |it: &RestorePoint| {
        row([
            ("Time", local_time(it)),
            ("Age", age::ago(&it.time, age::now_micros())),
            ("Size", human_size_3(it.bytes)),
            ("Reason", it.reason.clone()),
        ])
    };
    let rows: Vec<Row> = timeline.points().into_iter().rev().map(|(_, it)| to_row(it)).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), args.quiet)?)
}

pub(in crate::commands) fn restore(args: &Restore, ctx: &mut Context) -> Result<(), CliError> {
    let (name, node) = (normalize(&args.volume), args.node.as_deref());
    if args.at.is_none() && args.into.is_none() {
        return Err(plain(
            Problem::new("choose a restore point with --at")
                .run("see", format!("skep volume history {}", name.argument())),
        ));
    }
    if args.allow_damaged && args.into.is_none() {
        return Err(plain("--allow-damaged needs --into"));
    }
    let timeline = Timeline::fetch(&ctx.client, &name, node)?;
    let (points, point) = timeline.at(args.at.as_deref())?;
    let (number, time) = (point.number, local_time(point));
    if let Some(new) = &args.into {
        return copy_into_new_volume(points, point, new, args, ctx);
    }
    let remedy = Problem::default().mention(
        "copy the restore point into a new volume with",
        format!("skep volume restore --at TIME --into NEW {}", name.argument()),
    );
    if points.is_detached {
        let cause = format!("the restore point of {time} is from an earlier swarm: ");
        return Err(plain(remedy.prefixed(cause)));
    }
    let standby = find_history(&ctx.client, &name, node)?;
    check_can_restart(&ctx.client, [standby.holder_id.as_str()], remedy)?;
    let mut reverted = Vec::new();
    for member in &standby.data {
        let points = Points::fetch(&ctx.client, member, Some(&standby.node_id))?.all;
        if points.iter().any(|it| it.number == number) {
            reverted.push(member);
        } else {
            let text =
                format!("The restore point lacks {}, which stays as it is.", member.describe());
            ctx.print_error(&with_own_names(&Problem::new(text).about(member)))?;
        }
    }
    let mut question = vec![format!(
        "This restarts the services of {} with the data of {time}.\nThe current state becomes a \
         restore point, and this command prints its time.",
        names(&standby)
    )];
    question.extend(configuration_warning(&standby, &reverted, &ctx.client)?);
    ask(&question.join("\n"), args.force, ctx)?;
    ctx.client.post_empty(&format!("{PATH}/{}/restore?point={number}", standby.id))?;
    let last = watch(&standby, &|it| it.state != StandbyState::Restoring, ctx)?
        .filter(|it| !matches!(it.state, StandbyState::Removing | StandbyState::Promoting));
    let error =
        last.map_or_else(|| "the standby was removed or promoted".into(), |it| last_error(&it));
    if !error.is_empty() {
        return Err(plain(error.prefixed("the restore failed: ")));
    }
    if let Some(time) = undo_time(&ctx.client, &name, node) {
        ctx.print_error(&format!("To undo this, restore again with --at {time}"))?;
    }
    services::wait_for_start(&standby, &standby.holder_id, ctx)?;
    ctx.print_note(&Problem::new(name.as_str()).about(&name))
}

/// The time of the point that the last restore has created of the data that it replaced.
pub(in crate::commands) fn undo_time(
    client: &Client,
    name: &DataName,
    node: Option<&str>,
) -> Option<String> {
    let points = Points::fetch(client, name, node).ok()?.all;
    points.iter().rfind(|point| point.reason == Reason::Restore.as_str()).map(local_time)
}

fn copy_into_new_volume(
    points: &Points,
    point: &RestorePoint,
    new: &str,
    args: &Restore,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let (number, time) = (point.number, local_time(point));
    ctx.print_error(&format!("Copying the state of {time} into a new volume on {}.", points.node))?;
    let path = format!(
        "{}&point={number}&into={}&allowDamaged={}",
        points.path,
        encode(new),
        args.allow_damaged
    );
    points.client.post_within::<String>(&path, COPY_TIMEOUT_SECS)?;
    let on_node = if args.node.as_deref() == Some("self") {
        String::new()
    } else {
        format!(" --node {}", argument(&points.node))
    };
    ctx.print_error(&escape::single_line(&format!(
        "To get its files here, run 'skep volume export{on_node} -o {new}.tar {new}'."
    )))?;
    ctx.print_line(new)
}

/// Names the configuration binds that a restore of the `reverted` members replaces with the data.
fn configuration_warning(
    standby: &Standby,
    reverted: &[&DataName],
    client: &Client,
) -> Result<Option<String>, CliError> {
    let ClusterVolumeList { mut binds, .. } = client.get("/skep/volumes")?;
    let member_of = |path: &DataName| reverted.iter().find(|member| member.contains(path));
    binds.retain(|bind| {
        bind.claimed
            && !bind.written
            && bind.node_id == standby.holder_id
            && member_of(&bind.name).is_some()
    });
    let Some(example) = binds.first().and_then(|bind| member_of(&bind.name)) else {
        return Ok(None);
    };
    let paths = own_names(binds.iter().map(|bind| &bind.name));
    Ok(Some(format!(
        "WARNING: this also reverts the configuration in {}. All later edits of these files on {} \
         are replaced.\nTo get them back afterwards, copy them from the new restore point into a \
         volume on {}, for example with 'skep volume restore --at TIME --into NAME {}'.",
        escape::single_line(&paths),
        standby.holder_name,
        standby.history_node().1,
        escape::single_line(&example.argument())
    )))
}

/// A time that `--at` accepts.
fn local_time(point: &RestorePoint) -> String {
    let time = point.time.parse::<jiff::Timestamp>().unwrap_or_default();
    time.display_with_offset(age::local_zone().to_offset(time)).to_string()
}
