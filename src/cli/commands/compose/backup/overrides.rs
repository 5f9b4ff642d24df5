//! Keeps a restored copy away from other projects' data and sockets when it is started.
//!
//! The restored Compose files still name that data, so an override file replaces those mounts. The
//! same file has the settings of `isolation`. The copy's `.env` selects the override and the copy's
//! name, so that a command without options never acts on the original.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use skep_base::api_access::ApiAccess;
use skep_base::escape;
use skep_compose::node::Node;
use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;

use super::content::writable_bind_sources;
use super::files::Staged;
use super::isolation::{all_services, has_generated_name, isolate};
use super::override_file::OverrideFile;
use super::targets::{Import, NodeView, Targets, redirected_source};
use crate::deploy::restored_copy::{FILE_EXTENSION, FILE_STEM};
use crate::error::{CliError, plain};
use crate::images::inspect;

/// The settings that the copy must not have as its files define them.
#[derive(Default)]
pub(super) struct Overrides {
    output: OverrideFile,
    /// The mounts of which the backup has no archive.
    pub empty: BTreeSet<DataName>,
}

/// Decides which mounts lead to other projects.
struct Mounts<'a> {
    targets: &'a Targets<'a>,
    file: &'a Project,
    imports: &'a [Import<'a>],
    view: &'a NodeView<'a>,
}

impl Overrides {
    pub(super) fn find(
        targets: &Targets<'_>,
        imports: &[Import<'_>],
        staged: &Staged,
    ) -> Result<Self, CliError> {
        let (mut overrides, view) = (Self::default(), &targets.view(targets.local, staged));
        let Some(file) = targets.file else {
            return check_needs_no_overrides(targets, imports, staged).map(|()| overrides);
        };
        let mounts = Mounts { targets, file, imports, view };
        let (mut replaced_volumes, mut used_volumes) = (BTreeSet::new(), BTreeSet::new());
        for (key, service) in all_services(file) {
            let mut binds = Vec::new();
            for mount in service.items_at("volumes") {
                let Some(source) = mount.str_at("source") else { continue };
                if mount.str_at("type") == Some("bind") {
                    binds.extend(mounts.bind_replacement(mount, source, &mut overrides.empty));
                } else if mounts.needs_own_volume(mount, source, &mut overrides.empty) {
                    replaced_volumes.insert(source);
                } else {
                    used_volumes.insert(source);
                }
            }
            if !binds.is_empty() {
                overrides.output.merge(&["services", key, "volumes"], &binds.into());
            }
        }
        for key in &replaced_volumes {
            overrides.output.replace(&["volumes", key], &json!({}));
        }
        if targets.owners.has_original {
            for key in used_volumes.difference(&replaced_volumes) {
                mounts.protect_read_only_volume(key, &mut overrides.output);
            }
            overrides.output.merge(&["name"], &targets.project.into());
            isolate(file, &|key| image_ports(targets, key), &mut overrides.output);
        }
        Ok(overrides)
    }

    /// Adds the override file to the unpacked folder, if one is needed. Returns the Compose files of
    /// the copy in that case, of which it is the last.
    pub(super) fn stage(&self, file: &Project, staged: &Staged) -> Result<Vec<String>, CliError> {
        if self.output.is_empty() {
            return Ok(Vec::new());
        }
        let mut files = Vec::from_iter(file.files.iter().map(|path| staged.final_name(path)));
        files.push(staged.add_file(FILE_STEM, FILE_EXTENSION, &self.output.text())?);
        staged.set_variable("COMPOSE_FILE", &files.join(":"))?;
        Ok(files)
    }
}

/// An override file cannot be written for Compose files that do not load.
fn check_needs_no_overrides(
    targets: &Targets<'_>,
    imports: &[Import<'_>],
    staged: &Staged,
) -> Result<(), CliError> {
    let conflict = match imports.iter().find_map(|import| import.redirect.as_ref()) {
        Some(redirect) => format!("{} belongs to {}", redirect.from, redirect.owner),
        None if targets.owners.has_original => {
            format!("the copy must be isolated from project {}", targets.manifest.project)
        }
        None => return Ok(()),
    };
    let errors = staged.load_errors(&targets.manifest.options, targets.project);
    let cause = errors.first().map(|error| escape::single_line(error)).unwrap_or_default();
    Err(plain(format!(
        "{conflict}, and the backup's Compose files do not load, so nothing was changed. Set any \
         variable that they need, or restore on another cluster and correct them there.\n{cause}"
    )))
}

impl Mounts<'_> {
    /// The mount that replaces a bind, if the copy must not have that bind.
    fn bind_replacement(
        &self,
        mount: &Node,
        source: &str,
        empty: &mut BTreeSet<DataName>,
    ) -> Option<Value> {
        let (name, target) = (self.targets.bind_path(source), mount.str_at("target")?);
        let is_copy = self.targets.owners.has_original;
        if let Some(access) = ApiAccess::from_source(source) {
            // With full access, a tool in the copy could stop or update the original's containers.
            let read_only = format!("/var/run/{}", ApiAccess::ReadOnly.socket_name());
            return (is_copy && access == ApiAccess::Full)
                .then(|| json!({"type": "bind", "source": read_only, "target": target}));
        }
        let is_outside = !Path::new(name.as_str()).starts_with(self.targets.directory);
        if is_copy && is_outside && name.as_str().ends_with(".sock") {
            // The socket belongs to a server that the original uses. A merge cannot remove a mount.
            return Some(json!({"type": "tmpfs", "target": target}));
        }
        let is_replaced = (is_copy && self.is_socket_directory(source))
            || self.is_foreign(mount, &name, false, empty);
        is_replaced.then(|| {
            json!({
                "type": "bind",
                "source": redirected_source(&name),
                "target": target,
                "read_only": mount.get("read_only").is_some(),
                "bind": {"create_host_path": true},
            })
        })
    }

    /// Whether a service writes to this directory in `/run`, where the original's servers listen.
    fn is_socket_directory(&self, source: &str) -> bool {
        ["/run", "/var/run"].iter().any(|run| Path::new(source).starts_with(run))
            && !may_hold_data(source)
            && writable_bind_sources(self.file).any(|written| written == source)
    }

    fn volume(&self, key: &str) -> Option<(&Node, DataName)> {
        let volume = self.file.root.get("volumes")?.get(key)?;
        Some((volume, DataName::new(volume.str_at("name")?)))
    }

    fn needs_own_volume(&self, mount: &Node, key: &str, empty: &mut BTreeSet<DataName>) -> bool {
        let Some((volume, name)) = self.volume(key) else { return false };
        self.is_foreign(mount, &name, volume.get("driver_opts").is_some(), empty)
    }

    /// Whether the mount would give the copy the data of another project. Adds its name to `empty` if
    /// the backup has no replacement. Driver options name the same share under any project name.
    fn is_foreign(
        &self,
        mount: &Node,
        name: &DataName,
        has_driver_options: bool,
        empty: &mut BTreeSet<DataName>,
    ) -> bool {
        let mut redirects = self.imports.iter().filter_map(|import| import.redirect.as_ref());
        if redirects.any(|redirect| redirect.from.contains(name)) {
            return true;
        }
        let is_shared = self.targets.owners.has_original
            && mount.get("read_only").is_none()
            && !self.is_imported(name)
            && (has_driver_options || self.view.owner_of(name).is_some());
        if is_shared {
            empty.insert(name.clone());
        }
        is_shared
    }

    fn is_imported(&self, name: &DataName) -> bool {
        self.imports.iter().any(|import| import.name.contains(name))
    }

    /// The copy may read a volume of the original that the backup lacks. `down --volumes` must not
    /// remove that volume, but would if it were neither external nor labelled with its project.
    fn protect_read_only_volume(&self, key: &str, output: &mut OverrideFile) {
        let Some((volume, name)) = self.volume(key) else { return };
        if volume.get("external").is_some()
            || has_generated_name(self.file, key, volume)
            || self.is_imported(&name)
        {
            return;
        }
        let exists = self.targets.cluster.volumes.iter().any(|copy| copy.name == name);
        if exists && volume.get("driver_opts").is_none() {
            output.replace(&["volumes", key], &json!({"external": true, "name": name.as_str()}));
        } else {
            output.remove(&["volumes", key, "name"]);
        }
    }
}

/// The ports that the saved image of a service exposes, if a node has that image.
fn image_ports(targets: &Targets<'_>, key: &str) -> Vec<String> {
    let Some(saved) = targets.manifest.services.iter().find(|saved| saved.key == key) else {
        return Vec::new();
    };
    let nodes = crate::client::nodes::reachable(targets.client).unwrap_or_default();
    let image = nodes.iter().find_map(|node| inspect(&node.client, &saved.image));
    image.map(|image| image.config.exposed_ports.into_keys().collect()).unwrap_or_default()
}
