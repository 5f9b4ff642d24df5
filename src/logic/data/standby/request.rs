//! Decides what a standby leaves out, and checks the disks for the rest.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::units::bytes_size;
use skep_model::data_name::DataName;
use skep_model::engine::standby::StandbyRequest;
use skep_model::engine::volume::{DataSize, DataStatus, FreeSpace};
use skep_model::problem::Problem;
use skep_model::standby::{Phase, READ_ONLY_BYTES_MAX, Settings, Standby, StandbyCommand};

use super::candidates::{claimed_group, find};
use crate::data::{Catalog, Group};

/// The types of FAT, exFAT and NTFS, with their kernel and FUSE drivers.
const WINDOWS_FILE_SYSTEMS: [&str; 6] = ["exfat", "fuseblk", "msdos", "ntfs", "ntfs3", "vfat"];

/// The command for a request: what the standby leaves out, and a node with room for the rest.
/// `measure` asks a node about a name. What a node cannot measure counts as small enough.
///
/// # Errors
/// If a path cannot be excluded, or if no node has suitable disks. The leader checks everything else.
pub fn add_command(
    catalog: &Catalog<'_>,
    request: &StandbyRequest,
    mut node: Option<NodeId>,
    measure: &dyn Fn(NodeId, &DataName) -> Option<DataStatus>,
) -> Result<StandbyCommand, Problem> {
    let name = request.name.clone();
    let wanted = request.with.clone();
    let Ok((holder, group)) = claimed_group(catalog, &name, &wanted) else {
        let settings = Settings::from(&request.settings);
        return Ok(StandbyCommand::Add { name, node, settings, excluded: None, wanted });
    };
    let existing = catalog.standbys().iter().find(|standby| {
        let is_named = node.is_none_or(|id| id == standby.node || id == standby.copied.holder);
        is_named && standby.covers(&name) && catalog.store.node(standby.node).is_some()
    });
    check_existing(catalog, &name, existing)?;
    let settings = requested_settings(request, existing);
    let old = existing.map(|it| it.excluded.clone()).unwrap_or_default();
    let mut excluded = exclusions(&group, request, &old)?;
    let mut needed = 0_u64;
    let is_wanted = |root: &DataName| root.contains(&name) || request.include.contains(root);
    let deployments = group.services().map(|service| &service.spec.deployment);
    let in_file = Vec::from_iter(deployments.flat_map(|it| it.standby_excluded.clone()));
    let mut added = group.roots();
    added.retain(|root| !excluded.contains(root));
    excluded.extend(added.extract_if(.., |it| in_file.contains(it) && !is_wanted(it)));
    added.retain(|root| existing.is_none_or(|it| !it.covers(root)));
    let mut binds = Vec::new();
    for root in added {
        let source = measure(holder, &root).unwrap_or_default();
        let size = source.size.clone().unwrap_or_default();
        if !is_wanted(&root) && is_left_out(catalog, &root, &size) {
            check_has_substitute(
                catalog,
                &root,
                holder,
                existing.map(|it| it.node).or(node),
                measure,
            )?;
            excluded.push(root);
        } else {
            needed = needed.saturating_add(size.bytes);
            binds.extend(root.is_bind().then_some((root, source)));
        }
    }
    let new = || find(catalog, &name, node, &excluded, &wanted).unwrap_or_default();
    let candidates = existing.map_or_else(new, |it| vec![it.clone()]);
    let shortage = |Standby { node, .. }: &Standby| {
        if needed == 0 {
            return None;
        }
        let space = measure(*node, &name)?.standby_space;
        (space < needed).then(|| explain_shortage(&catalog.node_name(*node), needed, space))
    };
    let obstacle = |candidate: &Standby| {
        let (host, measure) =
            (catalog.node_name(candidate.node), |it: &DataName| measure(candidate.node, it));
        let defect = || check_obstacle(&name, &host, &measure(&name)?).err();
        shortage(candidate)
            .or_else(|| existing.is_none().then(defect).flatten())
            .or_else(|| check_destinations(&binds, &host, &measure).err())
    };
    if let Some(refusal) = candidates.first().and_then(obstacle) {
        node = Some(candidates[1..].iter().find(|it| obstacle(it).is_none()).ok_or(refusal)?.node);
    }
    Ok(StandbyCommand::Add {
        name,
        node,
        settings,
        excluded: Some(excluded).filter(|it| *it != old),
        wanted,
    })
}

fn explain_shortage(host: &str, needed_bytes: u64, free_bytes: u64) -> Problem {
    Problem::new(format!(
        "the copy needs {}, but {host} has only {} of space: free some, or leave data out with \
         --exclude or 'x-skep: {{standby: false}}'",
        bytes_size(needed_bytes),
        bytes_size(free_bytes)
    ))
}

/// The settings of a request that may change an existing standby.
fn requested_settings(request: &StandbyRequest, existing: Option<&Standby>) -> Settings {
    let mut settings = Settings::from(&request.settings);
    let Some(Standby { settings: old, .. }) = existing else { return settings };
    if request.settings.start_alone_after.is_none() {
        settings.start_alone_after = old.start_alone_after;
    }
    // A client may send back the default maximum age that it has read, with a longer interval.
    if old.max_age.is_none() && settings.max_age == Some(old.max_age()) && settings.check().is_err()
    {
        settings.max_age = None;
    }
    settings
}

/// Fails if `host` has reported that the data would be on a read-only or volatile file system.
fn check_obstacle(name: &DataName, host: &str, status: &DataStatus) -> Result<(), Problem> {
    if status.obstacle.is_empty() {
        return Ok(());
    }
    Err(Problem::new(format!("on {host}, {}", status.obstacle)).about(name))
}

/// Fails if a promotion could not put these bind sources, with their status on the holder, on the
/// disks of `host`. This saves a useless first copy. That node checks the copy itself later.
fn check_destinations(
    binds: &[(DataName, DataStatus)],
    host: &str,
    measure: &dyn Fn(&DataName) -> Option<DataStatus>,
) -> Result<(), Problem> {
    let is_windows = |status: &DataStatus| WINDOWS_FILE_SYSTEMS.contains(&&*status.file_system);
    let mut totals = BTreeMap::<u64, u64>::new();
    for (name, source) in binds {
        let Some(target) = measure(name) else { continue };
        check_obstacle(name, host, &target)?;
        if is_windows(&target) && !is_windows(source) && !source.file_system.is_empty() {
            return Err(Problem::new(format!(
                "the file system for {} on {host} ({}) does not keep the owners, modes and times \
                 of its files: mount a disk with a Linux file system such as ext4 there",
                name.describe(),
                target.file_system
            ))
            .about(name));
        }
        let Some(FreeSpace { device, bytes: free }) = target.free_space else { continue };
        let total = totals.entry(device).or_default();
        *total = total.saturating_add(source.size.as_ref().map_or(0, |it| it.bytes));
        if *total > free {
            return Err(Problem::new(format!(
                "the disk for {} on {host} needs {}, but has only {} of space: free some, or \
                 mount a larger disk there",
                name.describe(),
                bytes_size(*total),
                bytes_size(free)
            ))
            .about(name));
        }
    }
    Ok(())
}

/// Whether a standby leaves out data of this size unless the user includes it.
pub(crate) fn is_left_out(catalog: &Catalog<'_>, name: &DataName, size: &DataSize) -> bool {
    (size.bytes > READ_ONLY_BYTES_MAX || size.is_partial) && catalog.is_read_only(name)
}

/// Fails if a promotion would show an empty directory in place of data that the standby leaves out
/// without being told to. Without a `standby_node`, any node but the holder may get the standby.
pub(crate) fn check_has_substitute(
    catalog: &Catalog<'_>,
    name: &DataName,
    holder: NodeId,
    standby_node: Option<NodeId>,
    measure: &dyn Fn(NodeId, &DataName) -> Option<DataStatus>,
) -> Result<(), Problem> {
    let others = catalog.store.nodes().map(|it| it.id).filter(|id| *id != holder);
    let mut candidates = others.filter(|id| standby_node.is_none_or(|node| node == *id));
    let Some(empty) = candidates.find(|id| measure(*id, name).is_some_and(|it| !it.has_content))
    else {
        return Ok(());
    };
    let argument = name.argument();
    Err(Problem::new(format!(
        "{} is read-only and large, and would be empty on {} after a promotion",
        name.describe(),
        catalog.node_name(empty)
    ))
    .about(name)
    .advise(format!(
        "copy it with --include {argument}, or accept that with --exclude {argument}. In a Compose \
         file, give the mount 'x-skep: {{standby: true}}' or 'x-skep: {{standby: false}}'"
    )))
}

/// Refuses a request that would seem to succeed without protecting `name`.
fn check_existing(
    catalog: &Catalog<'_>,
    name: &DataName,
    existing: Option<&Standby>,
) -> Result<(), Problem> {
    let excluding =
        catalog.standbys().iter().find(|it| it.excludes(name) && it.phase != Phase::Removing);
    let Some(Standby { node, .. }) = existing else {
        return excluding.and_then(|it| it.copied.data.first()).map_or(Ok(()), |other| {
            Err(Problem::new("the standby of its group leaves it out").run(
                "run",
                format!(
                    "skep volume standby add --include {} {}",
                    name.argument(),
                    other.argument()
                ),
            ))
        });
    };
    let host = catalog.node_name(*node);
    let mut live = catalog.store.nodes().filter(|it| !catalog.is_down(it.id));
    if catalog.is_down(*node) && live.any(|it| it.display_name() == host) {
        let problem = Problem::new(format!(
            "its standby is on an earlier {host}, which has joined again as a new node"
        ));
        let remove = format!("skep node rm {node}");
        let is_manager = catalog.store.node(*node).is_some_and(|it| it.manager.is_some());
        let problem = if is_manager {
            problem.mention("run", format!("skep node demote {node}")).mention(" and", remove)
        } else {
            problem.mention("run", remove)
        };
        return Err(problem.advise(" first"));
    }
    Ok(())
}

/// The earlier exclusions, with the changes that the user asks for.
fn exclusions(
    group: &Group<'_>,
    request: &StandbyRequest,
    old: &[DataName],
) -> Result<Vec<DataName>, Problem> {
    let (roots, StandbyRequest { name, exclude, include, .. }) = (group.roots(), request);
    if let Some(other) =
        exclude.iter().chain(include).find(|it| !roots.contains(it) && !old.contains(it))
    {
        return Err(Problem::new(format!(
            "{} is not a separate mount of its group: name one of {roots:?}",
            other.describe()
        ))
        .about(other)
        .about_all(&roots));
    }
    if let Some(both) = exclude.iter().find(|it| it.contains(name) || include.contains(it)) {
        return Err(Problem::new(format!(
            "{} cannot be both copied and excluded",
            both.describe()
        ))
        .about(both));
    }
    let all = old.iter().chain(exclude.iter().filter(|it| !old.contains(it)));
    Ok(all.filter(|it| !include.contains(it)).cloned().collect())
}
