//! Decides what a backup contains, and estimates its size. Nothing is written.

use std::path::{Path, PathBuf};

use skep_archive::{Backup, find_directories, mounts};
use skep_compose::node::Node;
use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::engine::project::{LeftOut, ProjectFiles, ProjectGroup, ProjectState};
use skep_model::engine::project_backup::{MANIFEST, SavedService, is_directory_name};
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::volume::DataStatus;
use skep_model::label;
use skep_model::problem::{Problem, argument};
use skep_model::standby::READ_ONLY_BYTES_MAX;

use super::targets::real_name;
use crate::args::compose_data::Backup as Args;
use crate::client::{Client, data, encode};
use crate::commands::compose::standby::resolve;
use crate::context::Context;
use crate::deploy::spec::{self, SLOT, image_of, key_of};
use crate::error::{CliError, plain};

/// Data of one node that is exported at one instant.
pub(super) struct Export {
    pub client: Client,
    pub names: Vec<DataName>,
    pub bytes: u64,
    /// The name of the node to which it is tied, or an empty string.
    pub node: String,
}

#[derive(Default)]
pub(super) struct Content {
    pub exports: Vec<Export>,
    /// An export has the project's folder itself.
    pub is_folder_data: bool,
    /// What the archive of the folder leaves out.
    pub skipped: Vec<PathBuf>,
    pub left_out: Vec<LeftOut>,
    /// What `--exclude` names.
    pub excluded: Vec<DataName>,
    /// The files of the folder that the project reads through a symbolic link.
    pub linked_files: Vec<DataName>,
    /// The binds whose originals are in the archive of the folder. `up` copies them to their nodes.
    configuration: Vec<DataName>,
    pub warnings: Vec<Problem>,
    /// The fields of the reasons in `left_out`.
    /// The bind sources in `left_out` that contain the project's folder, which is still saved.
    parents_of_folder: Vec<DataName>,
    pub bytes: u64,
}

impl Content {
    /// `target` is the folder of the backup. `kept` is read-only data that is saved at any size.
    pub(super) fn new(
        args: &Args,
        name: &str,
        files: &ProjectFiles,
        state: &ProjectState,
        target: &Path,
        kept: Vec<DataName>,
        ctx: &Context,
    ) -> Result<Self, CliError> {
        let (directory, folder) = (Path::new(&files.directory), &DataName::new(&files.directory));
        let [excluded, mut included] = [&args.exclude, &args.include]
            .map(|all| Vec::from_iter(all.iter().map(|it| resolve(it, name, state))));
        let data = Vec::from_iter(state.groups.iter().flat_map(|it| &it.data));
        let is_plain = |path: &DataName| {
            folder.contains(path)
                && path.bind_path().is_some_and(|path| path.symlink_metadata().is_ok())
                && !data.iter().any(|it| *it != folder && it.contains(path) && !it.contains(folder))
        };
        if let Some(other) =
            excluded.iter().chain(&included).find(|it| !data.contains(it) && !is_plain(it))
        {
            let cause = format!(
                "{other:?} is neither a separate mount nor a file of the project's folder: name \
                 one of {data:?}"
            );
            return Err(plain(Problem::new(cause).about(other).about_all(data)));
        }
        included.extend(kept);
        let mut content = Self {
            left_out: state.unclaimed.clone(),
            parents_of_folder: Vec::new(),
            ..Self::default()
        };
        content.left_out.retain(|it| !folder.contains(&it.name));
        excluded.iter().for_each(|name| content.leave_out(name, "it is excluded"));
        let own = ctx.client.brief_info()?.swarm.node_id;
        let real_target = mounts::resolve(target);
        for group in &state.groups {
            content.add_configuration(group, folder, &ctx.client);
            let names = content.add_group(group, folder, &included, &ctx.client)?;
            let has_target = |name: &&DataName| {
                name.bind_path().is_some_and(|path| real_target.starts_with(mounts::resolve(path)))
            };
            if let Some(outer) = names.iter().filter(|_| group.node_id == own).find(has_target) {
                let cause =
                    format!("the backup would contain itself: name a folder outside {outer}");
                return Err(plain(Problem::new(cause).about(outer)));
            }
            if content.is_folder_data && names.iter().any(|it| it == folder) && group.node_id != own
            {
                let cause =
                    format!("a service writes to the project's folder on {}", group.node_name);
                let problem = Problem::new(cause).mention("run", "skep compose move");
                return Err(plain(problem.advise(" first")));
            }
        }
        if !content.is_folder_data {
            let inside = data
                .iter()
                .copied()
                .filter(|it| !content.is_configuration(it))
                .chain(&excluded)
                .filter(|it| *it != folder && folder.contains(it));
            content.skipped =
                inside.filter_map(DataName::bind_path).flat_map(with_replaced).collect();
            content.skip_backups(directory, &real_target);
            content.bytes += Backup::estimate(directory, &content.skipped);
        }
        content.excluded = excluded;
        files
            .files
            .iter()
            .for_each(|file| content.add_file(Path::new(&file.path), directory, &ctx.client));
        Ok(content)
    }

    /// Adds a file that the project reads, unless another archive has its content.
    fn add_file(&mut self, path: &Path, folder: &Path, client: &Client) {
        let name = DataName::from_path(path);
        let exported = self.exports.iter().flat_map(|export| &export.names);
        let mut around =
            exported.filter(|outer| outer.contains(&name)).filter_map(DataName::bind_path);
        if let Some(mount) = around.find(|mount| *mount != folder) {
            let real = mounts::resolve(path);
            if !real.starts_with(mounts::resolve(mount)) {
                let reason = format!("only the link {name} in a mounted directory leads to it");
                let reason = Problem::new(reason).about(name);
                self.leave_out(&DataName::from_path(&real), reason);
            }
        } else if let Ok(inner) = path.strip_prefix(folder) {
            let is_linked = mounts::resolve(path) != mounts::resolve(folder).join(inner);
            if is_linked && !self.is_excluded(&name) && path.is_file() {
                self.linked_files.push(name);
            }
        } else {
            self.exports.push(Export {
                client: client.clone(),
                names: vec![name],
                bytes: 0,
                node: String::new(),
            });
        }
    }

    fn leave_out(&mut self, name: &DataName, reason: impl Into<Problem>) {
        self.left_out.push(LeftOut::new(name.clone(), reason));
    }

    /// Leaves the new backup out of the archive of the folder, and any other that is in the folder.
    fn skip_backups(&mut self, folder: &Path, real_target: &Path) {
        let inner_target = real_target.strip_prefix(mounts::resolve(folder));
        self.skipped.extend(inner_target.map(|inner| folder.join(inner)));
        for inner in find_directories(folder, &self.skipped, is_directory_name) {
            let archives = folder.join(inner);
            self.leave_out(&DataName::from_path(&archives), "it is another backup");
            self.skipped.extend([archives.with_file_name(MANIFEST), archives]);
        }
    }

    /// Whether the backup saves this volume or bind source, or leaves it out on purpose.
    pub(super) fn accounts_for(&self, name: &DataName) -> bool {
        self.saves(name) || self.left_out.iter().any(|left_out| left_out.name.contains(name))
    }

    /// Whether no archive has this data, on purpose.
    pub(super) fn leaves_out(&self, name: &DataName) -> bool {
        let is_above_folder = |left_out: &LeftOut| self.parents_of_folder.contains(&left_out.name);
        self.left_out
            .iter()
            .any(|it| it.name == *name || (it.name.contains(name) && !is_above_folder(it)))
    }

    pub(super) fn saves(&self, name: &DataName) -> bool {
        let exported = self.exports.iter().flat_map(|export| &export.names);
        self.is_configuration(name)
            || exported.chain(&self.linked_files).any(|other| other.contains(name))
    }

    pub(super) fn is_excluded(&self, name: &DataName) -> bool {
        self.excluded.iter().any(|excluded| excluded.contains(name))
    }

    /// The binds whose originals are in the archive of `folder`, relative to it.
    pub(super) fn configuration_in(&self, folder: &str) -> Vec<String> {
        let paths = self.configuration.iter().filter_map(DataName::bind_path);
        let inner = paths.filter_map(|path| path.strip_prefix(folder).ok());
        inner.map(|path| path.display().to_string()).collect()
    }

    fn is_configuration(&self, name: &DataName) -> bool {
        self.configuration.iter().any(|it| it.contains(name))
    }

    fn add_configuration(&mut self, group: &ProjectGroup, folder: &DataName, client: &Client) {
        for name in group.data.iter().filter(|it| group.read_only.contains(it)) {
            let path = format!("/skep/data?version=true&name={}", encode(name.as_str()));
            let status = |client: &Client| client.get::<DataStatus>(&path).ok();
            let real = |name: &DataName| name.bind_path()?.canonicalize().ok();
            let is_inside =
                Path::new(name.as_str()).strip_prefix(folder.as_str()).is_ok_and(|rest| {
                    name != folder
                        && real(name).is_some()
                        && real(name) == real(folder).map(|it| it.join(rest))
                });
            let is_separate = group.data.iter().all(|it| {
                it == name || !it.contains(name) || (it == folder && group.read_only.contains(it))
            });
            let here = (is_inside && is_separate).then(|| status(client)).flatten();
            let Some(here) = here.filter(|here| here.version.is_some()) else { continue };
            self.configuration.push(name.clone());
            let edits =
                status(&client.on_node(&group.node_id)).and_then(|there| here.edits(&there));
            if edits.is_some_and(|edits| !edits.theirs.is_empty() || !edits.conflicts.is_empty()) {
                let node = &group.node_name;
                let cause = format!(
                    "the backup has {name} as it is here, but the service uses a newer version on \
                     {node}"
                );
                let sync = format!("skep volume sync {} {}", name.argument(), argument(node));
                self.warnings
                    .push(Problem::new(cause).about(name).run("copy that here with", sync));
            }
        }
    }

    /// The managers list a volume for a moment after `volume rm` has returned. It does not count as
    /// left out, so the backup still refuses to replace a previous one that has it.
    fn drop_removed_volumes(&mut self, names: &mut Vec<DataName>, node: &Client, host: &str) {
        let is_removed = |name: &mut DataName| {
            let status =
                || node.get::<DataStatus>(&format!("/skep/data?name={}", encode(name.as_str())));
            !name.is_bind() && status().is_ok_and(|status| !status.exists)
        };
        let removed = names.extract_if(.., is_removed);
        self.warnings.extend(
            removed.map(|name| {
                Problem::new(format!("{host} no longer has volume {name}")).about(name)
            }),
        );
    }

    /// Returns the names that it has added.
    fn add_group(
        &mut self,
        group: &ProjectGroup,
        folder: &DataName,
        included: &[DataName],
        client: &Client,
    ) -> Result<Vec<DataName>, CliError> {
        let mut names = group.data.clone();
        names.retain(|name| {
            self.left_out.iter().all(|it| it.name != *name)
                && !self.is_configuration(name)
                && !(name == folder && group.read_only.contains(name))
        });
        for parent in
            Vec::from_iter(names.extract_if(.., |name| name != folder && name.contains(folder)))
        {
            self.leave_out(&parent, "it contains the project's folder");
            self.parents_of_folder.push(parent);
        }
        if let Some(inner) =
            self.left_out.iter().find(|it| names.iter().any(|outer| outer.contains(&it.name)))
        {
            return Err(plain(
                Problem::new(format!(
                    "{} cannot be left out, because it is inside another mount",
                    inner.name
                ))
                .about(&inner.name),
            ));
        }
        if !group.problem.is_empty() && !names.is_empty() {
            return Err(plain(group.problem.clone().suffixed(". To save the rest, add --exclude")));
        }
        let client = client.on_node(&group.node_id);
        let mut names = without_nested(names, &client)?;
        for name in Vec::from_iter(names.extract_if(.., |it| group.with_options.contains(it))) {
            self.leave_out(&name, "it has driver options, so skep does not store its data");
        }
        if group.services.is_empty() {
            self.drop_removed_volumes(&mut names, &client, &group.node_name);
        }
        if names.is_empty() {
            return Ok(names);
        }
        let sizes = data::archive_sizes(&client, &group.node_name, &names)?;
        let node = if group.obstacle.is_empty() { String::new() } else { group.node_name.clone() };
        let mut export = Export { client, names: Vec::new(), bytes: 0, node };
        for (name, bytes) in names.into_iter().zip(sizes) {
            if bytes > READ_ONLY_BYTES_MAX
                && group.read_only.contains(&name)
                && !included.contains(&name)
            {
                self.leave_out(&name, "it is large and read-only; --include saves it");
            } else {
                self.is_folder_data |= name == *folder;
                export.bytes += bytes;
                export.names.push(name);
            }
        }
        let names = export.names.clone();
        self.bytes += export.bytes;
        self.exports.extend(Some(export).filter(|it| !it.names.is_empty()));
        Ok(names)
    }
}

/// Removes the binds that the archive of another one has. A bind that a symbolic link leads out of the
/// other stays, and follows it, because a restore has to bring the link first.
fn without_nested(names: Vec<DataName>, node: &Client) -> Result<Vec<DataName>, CliError> {
    let is_below = |inner: &DataName, outer: &DataName| inner != outer && outer.contains(inner);
    let (mut nested, mut kept): (Vec<_>, Vec<_>) =
        names.iter().cloned().partition(|name| names.iter().any(|outer| is_below(name, outer)));
    nested.sort();
    for name in nested {
        let real = real_name(node, &name)?;
        let mut is_saved = false;
        for outer in kept.iter().filter(|outer| is_below(&name, outer)) {
            is_saved |= real_name(node, outer)?.contains(&real);
        }
        if !is_saved {
            kept.push(name);
        }
    }
    Ok(kept)
}

/// A path, and the outdated copies that skep has set aside beside it.
fn with_replaced(path: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.replaced-", path.display());
    let siblings = path
        .parent()
        .and_then(|it| it.read_dir().ok())
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path());
    siblings
        .filter(|it| it.to_string_lossy().starts_with(&prefix))
        .chain([path.to_owned()])
        .collect()
}

pub(super) fn saved_service(spec: &ServiceSpec) -> SavedService {
    let placement = spec.task_template.placement.clone().unwrap_or_default();
    SavedService {
        key: key_of(spec).to_owned(),
        image: image_of(spec).to_owned(),
        file_image: label::FILE_IMAGE.get(&spec.labels).unwrap_or_default().to_owned(),
        constraints: placement.constraints,
        platforms: placement.platforms,
    }
}

/// The paths in the containers at which these services write to a volume or bind source.
pub(super) fn targets_of(specs: &[&ServiceSpec], name: &DataName) -> Vec<String> {
    let all = specs.iter().flat_map(|service| spec::mounts(service));
    let writable =
        all.filter(|mount| !mount.read_only && *name == *mount.source.replace(SLOT, "1"));
    writable.map(|mount| mount.target.clone()).collect()
}

/// The mounts of this type in the file, including those of inactive profiles.
fn file_mounts<'a>(project: &'a Project, kind: &'a str) -> impl Iterator<Item = &'a Node> {
    let active = project.root.entries_at("services").map(|(_, service)| service);
    let mounts = active.chain(project.inactive.values()).flat_map(|it| it.items_at("volumes"));
    mounts.filter(move |mount| mount.str_at("type") == Some(kind))
}

/// The full names of the volumes that the file's services mount by name.
pub(super) fn volume_names(project: &Project) -> impl Iterator<Item = DataName> {
    let keys = file_mounts(project, "volume").filter_map(|mount| mount.str_at("source"));
    keys.filter_map(|key| project.root.get("volumes")?.get(key)?.str_at("name")).map(DataName::new)
}

/// The sources of the binds, as the file names them.
pub(super) fn bind_sources(project: &Project) -> impl Iterator<Item = &str> {
    file_mounts(project, "bind").filter_map(|mount| mount.str_at("source"))
}

/// The sources of the binds that are not read-only, as the file names them.
pub(super) fn writable_bind_sources(project: &Project) -> impl Iterator<Item = &str> {
    let writable = file_mounts(project, "bind").filter(|mount| mount.get("read_only").is_none());
    writable.filter_map(|mount| mount.str_at("source"))
}

/// A path as the file names it, or relative to the project's folder, if the path depends on either.
pub(super) fn source_of(project: &Project, name: &DataName) -> String {
    let Some(path) = name.bind_path() else { return String::new() };
    let written = bind_sources(project).find(|it| project.resolve(it) == path);
    let inside =
        || path.strip_prefix(&project.directory).ok().map(|it| format!("./{}", it.display()));
    written.map(str::to_owned).or_else(inside).unwrap_or_default()
}
