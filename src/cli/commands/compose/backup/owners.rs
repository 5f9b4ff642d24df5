//! Finds the folders, volumes and binds that belong to other projects than the one being restored.
//!
//! The *original* is the project of which the backup was made, if the restore has another name. It
//! counts if this cluster has ever deployed it, so also while it is down or its folder is missing.

use std::collections::BTreeSet;
use std::path::Path;

use skep_compose::project::{Project, resolve_path};
use skep_model::data_name::DataName;
use skep_model::engine::project::ProjectFolder;
use skep_model::engine::project_backup::{Manifest, SavedData};
use skep_model::engine::volume::ClusterVolume;
use skep_model::host_path::may_hold_data;

use super::content::{volume_names, writable_bind_sources};
use crate::client::project::ProjectClient;
use crate::client::{Client, data};
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::stack_of;
use crate::error::CliError;

/// A volume or a path of another project.
pub(super) struct Foreign {
    pub name: DataName,
    /// Such as `project shop` or `service backup`.
    pub owner: String,
    /// Everything below the path has the same owner. Any other mount may belong to a tool that sees
    /// the data of many projects.
    pub is_exclusive: bool,
}

impl Foreign {
    /// Whether writing `target` changes it. Both names are resolved on one node.
    pub(super) fn is_changed_by(&self, target: &DataName) -> bool {
        if self.is_exclusive { self.name.overlaps(target) } else { target.contains(&self.name) }
    }
}

pub(super) struct Owners {
    /// This cluster knows the original.
    pub has_original: bool,
    pub foreign: Vec<Foreign>,
    /// The copies that the restored project has claimed.
    pub own: Vec<ClusterVolume>,
    /// The folders from which the restored project was deployed, and which still exist.
    pub own_folders: Vec<ProjectFolder>,
}

impl Owners {
    /// `original_data` is the result of [`original_data`].
    pub(super) fn fetch(
        project: &str,
        manifest: &Manifest,
        original_data: &[DataName],
        cluster: &Cluster,
        client: &Client,
    ) -> Result<Self, CliError> {
        let deployed =
            BTreeSet::from_iter(cluster.services.iter().filter_map(|it| stack_of(&it.spec.labels)));
        let mut projects = deployed.clone();
        projects.extend([project, manifest.project.as_str()]);
        let folders_of =
            |name: &str| ProjectClient::new(client, name, &[]).state().map(|state| state.folders);
        let mut owners = Self {
            has_original: false,
            foreign: Vec::new(),
            own: Vec::new(),
            own_folders: existing(folders_of(project)?, cluster, client),
        };
        for other in projects.iter().filter(|other| **other != project) {
            let folders = folders_of(other)?;
            if *other == manifest.project && (deployed.contains(other) || !folders.is_empty()) {
                owners.has_original = true;
                for name in original_data {
                    owners.add(name, format!("project {other}"), true);
                }
            }
            for folder in existing(folders, cluster, client) {
                owners.add(&DataName::new(folder.path), format!("project {other}"), true);
            }
        }
        for copy in copies(cluster) {
            for service in copy.claimed_by.iter().chain(&copy.services) {
                match project_of(service, &projects, cluster) {
                    Some(owner) if owner == project => owners.own.push(copy.clone()),
                    Some(owner) => {
                        owners.add(
                            &copy.name,
                            format!("project {owner}"),
                            owner == manifest.project,
                        );
                    }
                    None => owners.add(&copy.name, format!("service {service}"), false),
                }
            }
        }
        Ok(owners)
    }

    fn add(&mut self, name: &DataName, owner: String, is_exclusive: bool) {
        if !self.foreign.iter().any(|it| it.name == *name && it.is_exclusive >= is_exclusive) {
            self.foreign.push(Foreign { name: name.clone(), owner, is_exclusive });
        }
    }

    /// Whether the restored project was deployed from this path before.
    pub(super) fn is_own_folder(&self, directory: &Path) -> bool {
        self.own_folders.iter().any(|folder| Path::new(&folder.path) == directory)
    }
}

/// The volumes and paths of the backup's project. Its `file` adds those that were still empty at the
/// time of the backup. `directory` is that of the restore.
pub(super) fn original_data(
    manifest: &Manifest,
    file: Option<&Project>,
    directory: &Path,
) -> Vec<DataName> {
    let mut names = Vec::from_iter(manifest.data.iter().map(SavedData::name));
    names.extend(manifest.left_out.iter().map(|data| data.name.clone()));
    let Some(file) = file else { return names };
    names.extend(volume_names(file));
    let (folder, home) = (Path::new(&manifest.folder), file.environment.get("HOME"));
    let paths = writable_bind_sources(file).map(|source| resolve_path(folder, home, source));
    // A source such as `${PWD}/data` has been resolved for the restore, and is not the original's.
    let paths = paths.filter(|path| !path.starts_with(directory));
    names.extend(
        paths.map(|path| DataName::from_path(&path)).filter(|path| may_hold_data(path.as_str())),
    );
    names
}

pub(super) fn copies(cluster: &Cluster) -> impl Iterator<Item = &ClusterVolume> {
    cluster.volumes.iter().chain(&cluster.binds)
}

/// A removed service has left only its name, which starts with that of its project.
fn project_of<'a>(
    service: &str,
    projects: &BTreeSet<&'a str>,
    cluster: &'a Cluster,
) -> Option<&'a str> {
    if let Some(deployed) = cluster.service(service) {
        return stack_of(&deployed.spec.labels);
    }
    let matching = projects.iter().filter(|project| service.starts_with(&format!("{project}_")));
    matching.max_by_key(|project| project.len()).copied()
}

/// The folders that have files. One on a node that is down does not count.
fn existing(
    mut folders: Vec<ProjectFolder>,
    cluster: &Cluster,
    client: &Client,
) -> Vec<ProjectFolder> {
    let paths = Vec::from_iter(folders.iter().map(|folder| DataName::new(&folder.path)));
    let statuses = data::inspect(client, &cluster.nodes, &paths, false);
    folders.retain(|folder| {
        let mut nodes =
            cluster.nodes.iter().filter(|node| node.description.hostname == folder.node_name);
        nodes.any(|node| {
            let status =
                statuses.get(folder.path.as_str()).and_then(|by_node| by_node.get(&node.id));
            status.and_then(Option::as_ref).is_some_and(|status| status.has_content)
        })
    });
    folders
}
