//! Decides under which name, and on which node, a restore writes each archive.
//!
//! A group's data goes to the node that has claimed it, so that its standby stays valid. Otherwise it
//! goes to the node to which it was tied, if the cluster has one of that name, or else to this node.
//!
//! **Invariant:** no target belongs to another project. Paths are compared as the target's node will
//! resolve them, with the links of the restored folder in place. What would overwrite another
//! project's data is *redirected*: a path into [`REDIRECTED`], and a volume to a name of this project.

use std::collections::BTreeMap;
use std::path::Path;

use skep_compose::project::{Project, resolve_path};
use skep_compose::translate::clean;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::project_backup::{Manifest, SavedData};
use skep_model::engine::volume::DataStatus;
use skep_model::node::NodeState;

use super::content::bind_sources;
use super::files::Staged;
use super::owners::{Foreign, Owners};
use crate::client::{Client, encode};
use crate::deploy::cluster::Cluster;
use crate::error::{CliError, plain};

/// The subdirectory of the restored folder that has the redirected paths.
const REDIRECTED: &str = "restored-data";

/// One archive, and where it goes.
pub(super) struct Import<'a> {
    pub saved: &'a SavedData,
    pub name: DataName,
    /// `name` without symbolic links.
    pub real_name: DataName,
    pub node: &'a Node,
    pub is_outside: bool,
    pub redirect: Option<Redirect>,
}

/// Why an archive does not go where the project's files expect it.
pub(super) struct Redirect {
    /// The name in those files.
    pub from: DataName,
    pub owner: String,
}

/// The restore, as far as the choice of its targets depends on it.
pub(super) struct Targets<'a> {
    pub project: &'a str,
    pub directory: &'a Path,
    pub manifest: &'a Manifest,
    /// The project under its new name.
    pub file: Option<&'a Project>,
    /// The project under the name that it has in the backup.
    pub original: Option<&'a Project>,
    pub owners: &'a Owners,
    pub cluster: &'a Cluster,
    pub local: &'a Node,
    pub client: &'a Client,
}

/// The other projects' data and the restored folder, as one node resolves them.
pub(super) struct NodeView<'a> {
    targets: &'a Targets<'a>,
    client: Client,
    /// Only this node gets the files of the folder.
    staged: Option<&'a Staged>,
    directory: DataName,
    foreign: Vec<Foreign>,
}

impl<'a> Targets<'a> {
    pub(super) fn place(&self, staged: &Staged) -> Result<Vec<Import<'a>>, CliError> {
        let named = self
            .manifest
            .data
            .iter()
            .filter(|saved| !staged.has_linked_file(saved))
            .map(|saved| (saved, self.name_of(saved, staged)));
        let named = Vec::from_iter(named);
        let mut views = BTreeMap::new();
        let mut imports = Vec::new();
        for (saved, name) in &named {
            let path = Path::new(name.as_str());
            if staged.outside_file(saved).is_some_and(|file| file.equals(path)) {
                continue;
            }
            let group = named.iter().filter(|(other, _)| other.group == saved.group);
            let node = self.node_of(saved, &Vec::from_iter(group.map(|(_, name)| name)));
            let view = views.entry(&node.id).or_insert_with(|| self.view(node, staged));
            let mut import = view.import(saved, name.clone(), node)?;
            // A missing env file is nobody's data, and the copy cannot start without it.
            let is_missing_file =
                staged.outside_file(saved).is_some() && path.symlink_metadata().is_err();
            if let Some(owner) = view.owner_of(&import.name).filter(|_| !is_missing_file) {
                import = view.import(saved, self.redirected(name), node)?;
                if let Some(owner) = view.owner_of(&import.name) {
                    return Err(plain(format!(
                        "{} belongs to {owner}, so nothing was changed: restore into another directory",
                        import.name
                    )));
                }
                import.redirect = Some(Redirect { from: name.clone(), owner });
            }
            imports.push(import);
        }
        Ok(imports)
    }

    /// The name that the project's files give the data in the new directory.
    fn name_of(&self, saved: &SavedData, staged: &Staged) -> DataName {
        let name = &saved.name();
        let relative = staged.outside_file(saved).and_then(|file| file.relative.as_deref());
        let source = Some(saved.source.as_str()).filter(|source| !source.is_empty()).or(relative);
        if let Some(source) = source {
            return self.moved_with_folder(source).unwrap_or_else(|| self.bind_path(source));
        }
        if let Some(path) = name.bind_path() {
            return DataName::from_path(&clean(path));
        }
        let in_file = || {
            let key = volume_key(self.original?, name)?;
            self.file?.root.get("volumes")?.get(key)?.str_at("name").map(DataName::new)
        };
        let prefixed = || {
            let rest = name.as_str().strip_prefix(&format!("{}_", self.manifest.project))?;
            Some(DataName::new(format!("{}_{rest}", self.project)))
        };
        in_file().or_else(prefixed).unwrap_or_else(|| name.clone())
    }

    /// The new path of a source such as `${PWD}/data`, which the backup has as an absolute path.
    fn moved_with_folder(&self, source: &str) -> Option<DataName> {
        let inner = Path::new(source).strip_prefix(&self.manifest.folder).ok()?;
        let moved = DataName::from_path(&clean(&self.directory.join(inner)));
        let mounted = Vec::from_iter(bind_sources(self.file?).map(|it| self.bind_path(it)));
        (mounted.contains(&moved) && !mounted.contains(&self.bind_path(source))).then_some(moved)
    }

    /// The absolute path of a bind source as the Compose file has it.
    pub(super) fn bind_path(&self, source: &str) -> DataName {
        let home = std::env::var("HOME").ok();
        DataName::from_path(&resolve_path(self.directory, home.as_ref(), source))
    }

    /// The restored project's substitute for another project's volume or path.
    fn redirected(&self, name: &DataName) -> DataName {
        if name.is_bind() {
            return self.bind_path(&redirected_source(name));
        }
        let key = self.file.and_then(|file| volume_key(file, name));
        DataName::new(format!("{}_{}", self.project, key.unwrap_or(name.as_str())))
    }

    fn node_of(&self, saved: &SavedData, group: &[&DataName]) -> &'a Node {
        let live = || self.cluster.nodes.iter().filter(|node| node.status.state != NodeState::Down);
        let is_member = |claimed: &DataName| {
            group.iter().any(|name| claimed == *name || *claimed == self.redirected(name))
        };
        let claimed = live().find(|node| {
            let mut own = self.owners.own.iter();
            own.any(|copy| copy.claimed && copy.node_id == node.id && is_member(&copy.name))
        });
        let tied = || live().find(|node| node.description.hostname == saved.node);
        claimed.or_else(tied).unwrap_or(self.local)
    }

    pub(super) fn view<'v>(&'v self, node: &Node, staged: &'v Staged) -> NodeView<'v> {
        let client = self.client.on_node(&node.id);
        // A path on a disk that is not mounted keeps its name. No import writes to such a disk.
        let resolve = |name: &DataName| real_name(&client, name).unwrap_or_else(|_| name.clone());
        let directory = resolve(&DataName::from_path(self.directory));
        let is_own_folder = self.owners.is_own_folder(self.directory);
        let mut foreign = Vec::new();
        for Foreign { name, owner, is_exclusive } in &self.owners.foreign {
            let name = resolve(name);
            // The user has chosen a directory below this path, or deploys two projects from one.
            let is_around = name.contains(&directory) && (name != directory || is_own_folder);
            if !is_around {
                foreign.push(Foreign { name, owner: owner.clone(), is_exclusive: *is_exclusive });
            }
        }
        let staged = (node.id == self.local.id).then_some(staged);
        NodeView { targets: self, client, staged, directory, foreign }
    }
}

impl NodeView<'_> {
    fn resolve(&self, name: &DataName) -> Result<DataName, CliError> {
        match self.staged.zip(name.bind_path()) {
            Some((staged, path)) => Ok(DataName::from_path(&staged.resolve_after_merge(path))),
            None => real_name(&self.client, name),
        }
    }

    /// The other project whose data changes if the restored one writes to `name`. Under its own name, a
    /// project also owns the data that it shares with others.
    pub(super) fn owner_of(&self, name: &DataName) -> Option<String> {
        let Targets { owners, manifest, project, directory, .. } = self.targets;
        let real_name = self.resolve(name).unwrap_or_else(|_| name.clone());
        let is_own = (owners.is_own_folder(directory)
            && owners.own.iter().any(|copy| copy.name == *name))
            || self.directory.contains(&real_name)
            || name.as_str().starts_with(&format!("{project}_"));
        if is_own && manifest.project == *project {
            return None;
        }
        let found = self.foreign.iter().find(|foreign| foreign.is_changed_by(&real_name));
        found.map(|foreign| foreign.owner.clone())
    }

    /// The other project that has files at `path` itself, which may be a link.
    pub(super) fn owner_of_entry(&self, path: &DataName) -> Option<&str> {
        let found = self.foreign.iter().find(|foreign| foreign.is_changed_by(path));
        found.map(|foreign| foreign.owner.as_str())
    }

    fn import<'a>(
        &self,
        saved: &'a SavedData,
        name: DataName,
        node: &'a Node,
    ) -> Result<Import<'a>, CliError> {
        let real_name = self.resolve(&name)?;
        if Path::new(self.directory.as_str()).starts_with(real_name.as_str()) {
            return Err(plain(format!(
                "the backup has data for {name}, which contains this directory: restore it elsewhere"
            )));
        }
        let is_outside = name.is_bind() && !self.directory.contains(&real_name);
        Ok(Import { saved, name, real_name, node, is_outside, redirect: None })
    }
}

/// The bind source that replaces another project's absolute `path`.
pub(super) fn redirected_source(path: &DataName) -> String {
    format!("./{REDIRECTED}{path}")
}

fn volume_key<'a>(file: &'a Project, name: &DataName) -> Option<&'a str> {
    let mut volumes = file.root.entries_at("volumes");
    volumes.find(|(_, volume)| volume.str_at("name") == Some(name.as_str())).map(|(key, _)| key)
}

/// A path without the symbolic links that the node has now. A volume keeps its name.
pub(super) fn real_name(node: &Client, name: &DataName) -> Result<DataName, CliError> {
    if !name.is_bind() {
        return Ok(name.clone());
    }
    let status: DataStatus = node.get(&format!("/skep/data?name={}", encode(name.as_str())))?;
    Ok(if status.real_path.is_empty() { name.clone() } else { DataName::new(status.real_path) })
}
