//! Keeps a restored copy away from other projects' data when it is started.
//!
//! The restored Compose files still name that data, so an override file replaces those mounts. The
//! copy's `.env` selects the override and the copy's name, so that a command without options never
//! acts on the original.

use skep_base::collections::BTreeSet;
use skep_compose::node::Node;
use skep_compose::project::Project;
use skep_model::data_name::DataName;

use super::files::Staged;
use super::targets::{Import, NodeView, Targets, redirected_source};
use crate::error::{CliError, plain};

const HEADER: &str =
    "# Written by 'skep compose restore'. It replaces the mounts of other projects' data.\n";

/// The mounts that the copy must not have as its files define them.
#[derive(Default)]
pub(super) struct Overrides {
    /// The YAML of the sections `services` and `volumes`, without their keys.
    services: String,
    volumes: String,
    /// The mounts of which the backup has no archive.
    pub empty: BTreeSet<DataName>,
}

impl Overrides {
    pub(super) fn find(
        targets: &Targets<'_>,
        imports: &[Import<'_>],
        view: &NodeView<'_>,
    ) -> Result<Self, CliError> {
        let redirects = Vec::from_iter(imports.iter().filter_map(|it| it.redirect.as_ref()));
        let mut overrides = Self::default();
        let Some(file) = targets.file else {
            return redirects.first().map_or(Ok(overrides), |redirect| {
                Err(plain(format!(
                    "{} belongs to {}, and the backup's Compose files do not load, so nothing was \
                     changed: set the variables that they need, or restore on another cluster",
                    redirect.from, redirect.owner
                )))
            });
        };
        let mut volume_keys = BTreeSet::new();
        let inactive = file.inactive.iter().map(|(key, service)| (key.as_str(), service));
        for (key, service) in file.root.entries_at("services").chain(inactive) {
            let mut binds = String::new();
            for mount in service.items_at("volumes") {
                let Some(source) = mount.str_at("source") else { continue };
                let is_bind = mount.str_at("type") == Some("bind");
                let volume = file.root.get("volumes").and_then(|volumes| volumes.get(source));
                let name = match volume.and_then(|volume| volume.str_at("name")) {
                    _ if is_bind => targets.bind_path(source),
                    Some(name) => DataName::new(name),
                    None => continue,
                };
                if !redirects.iter().any(|redirect| redirect.from.contains(&name)) {
                    // Driver options name the same device or share under any project name.
                    let has_options = !is_bind
                        && volume.is_some_and(|volume| volume.get("driver_opts").is_some());
                    let is_shared = targets.owners.has_original
                        && mount.get("read_only").is_none()
                        && !imports.iter().any(|import| import.name.contains(&name))
                        && (has_options || view.owner_of(&name).is_some());
                    if !is_shared {
                        continue;
                    }
                    overrides.empty.insert(name.clone());
                }
                if is_bind {
                    binds += &bind_entry(mount, &redirected_source(&name));
                } else {
                    volume_keys.insert(source);
                }
            }
            if !binds.is_empty() {
                overrides.services += &format!("  {}:\n    volumes:\n{binds}", quoted(key));
            }
        }
        for key in volume_keys {
            overrides.volumes += &format!("  {}: !override {{}}\n", quoted(key));
        }
        Ok(overrides)
    }

    /// Adds the override file to the unpacked folder, if one is needed. Returns the Compose files of
    /// the copy in that case, of which it is the last.
    pub(super) fn stage(&self, file: &Project, staged: &Staged) -> Result<Vec<String>, CliError> {
        let sections = [("services", &self.services), ("volumes", &self.volumes)];
        let sections = sections.iter().filter(|(_, entries)| !entries.is_empty());
        let text = String::from_iter(sections.map(|(key, entries)| format!("{key}:\n{entries}")));
        if text.is_empty() {
            return Ok(Vec::new());
        }
        let mut files = Vec::from_iter(file.files.iter().map(|path| staged.final_name(path)));
        files.push(staged.add_file("compose.restored", "yaml", &format!("{HEADER}{text}"))?);
        staged.set_variable("COMPOSE_FILE", &files.join(":"))?;
        Ok(files)
    }
}

fn bind_entry(mount: &Node, source: &str) -> String {
    format!(
        "      - {{type: bind, source: {}, target: {}, read_only: {}, bind: {{create_host_path: true}}}}\n",
        quoted(source),
        quoted(mount.str_at("target").unwrap_or_default()),
        mount.get("read_only").is_some()
    )
}

/// A YAML string that interpolation leaves as it is.
fn quoted(text: &str) -> String {
    serde_json::to_string(&text.replace('$', "$$")).unwrap_or_default()
}
