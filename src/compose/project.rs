//! The result of loading Compose files, and the loader's access to the file system.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use super::node::{Node, Value};
use super::references::{SECTIONS, references};
use super::translate::clean;

/// Reads the files that a project refers to.
pub trait Files {
    /// Returns the content of the file at the absolute `path`, but at most `limit + 1` bytes.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>>;

    /// Whether the file at the absolute `path` exists and has an execute bit.
    fn is_executable(&self, _path: &Path) -> bool {
        false
    }

    /// Whether the file at the absolute `path` exists, and its mode keeps other users from reading it.
    fn is_private(&self, _path: &Path) -> bool {
        false
    }
}

/// Compose files after interpolation, merging and normalisation.
///
/// `root` is what `docker compose config --format json --no-path-resolution` prints, and every
/// value has the type that `load/schema.rs` gives it. Code that reads `root` can also rely on the
/// rules below, unless the project was loaded without interpolation. Such a project can only be
/// printed.
///
/// # Keys
///
/// - `version`, `include`, `extends`, `env_file` and `label_file` are removed.
/// - `false`, `0`, and empty strings, lists and label mappings are removed. The exceptions are the
///   keys that the schema marks with `keep_empty`, such as `replicas`, `init` and `entrypoint`.
/// - Extensions (`x-…`) remain only at the top level. `x-skep` also remains in services, ports and
///   volumes. The loader does not coerce their values: `random_bool`, `1.10` and interpolated
///   numbers are strings.
///
/// # Values
///
/// - A `$` is a literal character.
/// - `cpus` and `max_failure_ratio` are always floats.
/// - Byte sizes are decimal strings (`"-1"` for unlimited swap). Durations are in Go's format.
/// - The `mode` of a secret or config is an octal string (`"0440"`). That of a tmpfs is an integer.
/// - `ports[].published` is a port or a range (`"9000-9005"`). `host_ip` has no brackets.
/// - A ulimit is an integer or has both `soft` and `hard`.
/// - Each of the `extra_hosts` is `HOST=ADDRESS`.
/// - A null in `environment` is a variable that is set nowhere.
///
/// # Paths and mounts
///
/// - Paths keep a leading `~`.
/// - A relative bind source need not start with a dot: `type` says whether a source is a path.
/// - A bind mount with a `bind` mapping always has `bind.create_host_path`. It is `true` for the
///   short syntax and by default, although the printed output omits `true`.
/// - A bind mount in long syntax may have no `bind` mapping. Its source must then exist.
///
/// # Secrets and configs
///
/// - A service's secret has a `target`, which may be relative. A service's config may have none.
/// - A definition has exactly one of `file`, `environment`, `content` and `external`, unless it has
///   a `driver`. The loader reads neither the file nor the variable.
///
/// # References
///
/// - Every reference is defined. The exception is a dependency with `required: false`, which may
///   name a service that is in no active profile.
/// - `depends_on` has no cycle.
/// - Networks, volumes, secrets and configs that no active service uses are removed.
#[derive(Debug, Default)]
pub struct Project {
    /// The absolute directory against which the relative paths in `root` resolve.
    pub directory: PathBuf,
    /// The variables for interpolation: the process's environment over `.env`.
    pub environment: BTreeMap<String, String>,
    /// The names of the variables to which the files refer, including those that are not set.
    pub used_variables: BTreeSet<String>,
    /// The names of the variables that the files take from the process's environment, except those
    /// to which `.env` gives the same value.
    pub process_variables: BTreeSet<String>,
    /// The document in long syntax, structured like the output of `docker compose config`.
    pub root: Node,
    /// Only the name of the directory gives the project its name.
    pub is_named_after_directory: bool,
    /// The absolute paths of the merged files.
    pub files: Vec<PathBuf>,
    /// The services that are in no active profile.
    pub inactive: BTreeMap<String, Node>,
    /// The names of the active services that the command does not select (see `load/reduce.rs`).
    /// They stay in `root` until [`Self::remove_skipped`], but the loader does not check them.
    pub skipped: BTreeSet<String>,
    /// The env, label, secret and config files that the command does not need.
    pub unread_files: Vec<PathBuf>,
    /// The env, label, secret and config files of the services in `inactive`.
    pub inactive_files: Vec<PathBuf>,
}

impl Project {
    /// Makes a path from a Compose file absolute.
    pub fn resolve(&self, path: &str) -> PathBuf {
        resolve_path(&self.directory, self.environment.get("HOME"), path)
    }

    /// Makes the paths of binds, build contexts, secrets and configs absolute.
    pub fn resolve_paths(&mut self) {
        let directory = &self.directory;
        let home = self.environment.get("HOME");
        let mut make_absolute = |node: &mut Node| {
            if let Some(path) = node.as_str().filter(|text| is_local_path(text)) {
                let absolute = resolve_path(directory, home, path);
                node.value = Value::String(absolute.display().to_string());
            }
        };
        self.root.visit_mut(&["services", "*", "build", "context"], &mut make_absolute);
        self.root.visit_mut(&["secrets", "*", "file"], &mut make_absolute);
        self.root.visit_mut(&["configs", "*", "file"], &mut make_absolute);
        self.root.visit_mut(&["services", "*", "volumes", "*"], &mut |mount| {
            if mount.str_at("type") == Some("bind") {
                mount.visit_mut(&["source"], &mut make_absolute);
            }
        });
    }

    /// Removes the skipped services from `root`.
    pub fn remove_skipped(&mut self) {
        for name in std::mem::take(&mut self.skipped) {
            self.root.visit_mut(&["services"], &mut |services| {
                services.remove(&name);
            });
        }
    }

    /// The parts of `root` that the command does not need: the skipped services, and the top-level
    /// definitions that no selected service uses.
    pub(super) fn unneeded(&self) -> Vec<&Node> {
        let mut unneeded = Vec::new();
        let mut selected = BTreeSet::new();
        for (name, service) in self.root.entries_at("services") {
            if self.skipped.contains(name) {
                unneeded.push(service);
            } else {
                selected.insert(name.to_owned());
            }
        }
        // Through `volumes_from`, a selected service also uses the volumes of a skipped one.
        let volume_users =
            closure(selected.iter().cloned().collect(), &|name| self.volumes_from(name));
        for section in SECTIONS {
            let users = if section.key == "volumes" { &volume_users } else { &selected };
            unneeded.extend(self.definitions_unused_by(users, section.key));
        }
        unneeded
    }

    /// The entries of a top-level section to which none of the named services refers.
    fn definitions_unused_by(&self, services: &BTreeSet<String>, section: &str) -> Vec<&Node> {
        let used: BTreeSet<&str> = services
            .iter()
            .filter_map(|name| self.service(name))
            .flat_map(|service| references(service, section))
            .map(|reference| reference.name)
            .collect();
        let unused = self.root.entries_at(section).filter(|(name, _)| !used.contains(name));
        unused.map(|(_, definition)| definition).collect()
    }

    /// The names in the service's `volumes_from`, whose items are `NAME` or `NAME:MODE`.
    fn volumes_from(&self, service: &str) -> Vec<String> {
        let Some(service) = self.service(service) else { return Vec::new() };
        let items = service.items_at("volumes_from").iter().filter_map(Node::as_str);
        items.filter_map(|item| item.split(':').next()).map(str::to_owned).collect()
    }

    fn service(&self, name: &str) -> Option<&Node> {
        self.root.get("services")?.get(name)
    }
}

/// Whether `text` is a path on this machine. A URL or a Git address has a colon. A variable that was
/// not interpolated starts with `$`, and a template with `{`.
fn is_local_path(text: &str) -> bool {
    !text.contains(':') && !text.starts_with(['$', '{'])
}

/// Replaces a leading `~` with `home`, or else resolves a relative `path` against `directory`.
/// Removes `.` and `..` without reading the file system.
pub fn resolve_path(directory: &Path, home: Option<&String>, path: &str) -> PathBuf {
    let absolute = match (Path::new(path).strip_prefix("~"), home) {
        (Ok(below_home), Some(home)) => Path::new(home).join(below_home),
        _ => directory.join(path),
    };
    clean(&absolute)
}

/// Whether a variable such as `COMPOSE_REMOVE_ORPHANS` is true.
pub fn is_enabled(environment: &BTreeMap<String, String>, name: &str) -> bool {
    environment.get(name).is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// The transitive closure of `roots` in a graph of names, such as that of service dependencies.
/// The result includes the roots. The graph may have cycles.
pub fn closure(roots: Vec<String>, successors: &dyn Fn(&str) -> Vec<String>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut pending = roots;
    while let Some(name) = pending.pop() {
        if reached.insert(name.clone()) {
            pending.extend(successors(&name));
        }
    }
    reached
}
