//! The result of loading Compose files, and the loader's access to the file system.

use std::io;
use std::path::{Path, PathBuf};

use skep_base::collections::{BTreeMap, BTreeSet};

use super::node::{Node, Value};

/// Reads the files that a project refers to.
pub trait Files {
    /// Returns the content of the file at the absolute `path`, but at most `limit + 1` bytes.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Vec<u8>>;

    /// Whether the file at the absolute `path` exists and has an execute bit.
    fn is_executable(&self, _path: &Path) -> bool {
        false
    }
}

/// Compose files after interpolation, merging and normalisation.
///
/// `root` is what `docker compose config --format json --no-path-resolution` prints, and every
/// value has the type that `load/schema.rs` gives it. In addition:
///
/// - A `$` is a plain `$`. Paths keep a leading `~`. A relative bind source need not start with a
///   dot: `type` says whether a source is a path.
/// - A bind mount with a `bind` mapping always has `bind.create_host_path`. It is `true` for the
///   short syntax and by default. A long-syntax bind without a `bind` mapping has no such key, and
///   its source must exist. Only the printed output omits `true`.
/// - `false`, `0`, and empty strings, lists and label mappings are removed, except for the keys that
///   the schema marks with `keep_empty`, such as `replicas`, `init` and `entrypoint`.
/// - `cpus` and `max_failure_ratio` are always floats. Byte sizes are decimal strings (`"-1"` for
///   unlimited swap), and durations are in Go's format. The `mode` of a secret or config is an
///   octal string (`"0440"`), and that of a tmpfs is an integer.
/// - `ports[].published` is a port or a range (`"9000-9005"`). `host_ip` has no brackets.
/// - A ulimit is an integer or has both `soft` and `hard`. `extra_hosts` are `HOST=ADDRESS`.
/// - A null in `environment` is a variable that is set nowhere.
/// - A secret has a `target`, which may be relative. A config may have none.
/// - A secret or config has exactly one of `file`, `environment`, `content` and `external`, unless
///   it has a `driver`. The loader reads neither the file nor the variable.
/// - Every reference is defined, and `depends_on` has no cycle. The exception is a dependency with
///   `required: false`, which may name a service that an inactive profile removed.
/// - Networks, volumes, secrets and configs that no active service uses are removed.
/// - `version`, `include`, `extends`, `env_file` and `label_file` are gone. Extensions (`x-…`) remain
///   only at the top level, and `x-skep` also in services, ports and volumes. Their values are not coerced:
///   `random_bool`, `1.10` and interpolated numbers are strings.
///
/// None of this holds for a project that was loaded without interpolation: it can only be printed.
#[derive(Debug)]
pub struct Project {
    /// The absolute directory against which the relative paths in `root` resolve.
    pub directory: PathBuf,
    /// The variables for interpolation: the process's environment over `.env`.
    pub environment: BTreeMap<String, String>,
    /// The variables that the files take from the process, without those that `.env` sets alike.
    pub process_variables: BTreeSet<String>,
    /// The document in long syntax, structured like the output of `docker compose config`.
    pub root: Node,
    /// The absolute paths of the merged files.
    pub files: Vec<PathBuf>,
    /// The services that are in no active profile.
    pub inactive: BTreeMap<String, Node>,
    /// The active services that the command does not select (`load/reduce.rs`). They are not checked.
    pub skipped: BTreeSet<String>,
    /// The env, label, secret and config files that the command does not need.
    pub unread_files: Vec<PathBuf>,
}

/// Whether a variable such as `COMPOSE_REMOVE_ORPHANS` is true.
pub fn is_enabled(environment: &BTreeMap<String, String>, name: &str) -> bool {
    environment.get(name).is_some_and(|it| it == "1" || it.eq_ignore_ascii_case("true"))
}

/// The top-level keys whose entries services refer to, with the name of one entry.
pub(super) const SECTIONS: [(&str, &str); 5] = [
    ("networks", "network"),
    ("volumes", "volume"),
    ("secrets", "secret"),
    ("configs", "config"),
    ("models", "model"),
];

/// The names of the entries of `section` that `service` uses, with the nodes that name them.
pub(super) fn references<'a>(service: &'a Node, section: &str) -> Vec<(&'a str, &'a Node)> {
    let build = service.get("build").map_or(&[][..], |build| build.items_at(section));
    let mounts = service.items_at(section).iter().chain(build);
    let mounts = mounts.filter(|mount| matches!(mount.str_at("type"), None | Some("volume")));
    let sources = mounts.filter_map(|mount| Some((mount.str_at("source")?, mount.get("source")?)));
    sources.chain(service.entries_at(section)).collect()
}

pub fn resolve_path(directory: &Path, home: Option<&String>, text: &str) -> PathBuf {
    super::translate::clean(&match Path::new(text).strip_prefix("~").ok().zip(home) {
        Some((rest, home)) => Path::new(home).join(rest),
        None => directory.join(text),
    })
}

/// `names`, and all that they lead to through `next`.
pub fn closure(mut names: Vec<String>, next: &dyn Fn(&str) -> Vec<String>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    while let Some(name) = names.pop() {
        if found.insert(name.clone()) {
            names.extend(next(&name));
        }
    }
    found
}

impl Project {
    /// The skipped services, and the definitions that only they use.
    pub(super) fn unneeded(&self) -> Vec<&Node> {
        let (skipped, selected): (Vec<_>, Vec<_>) =
            self.root.entries_at("services").partition(|it| self.skipped.contains(it.0));
        let with_sources = closure(selected.iter().map(|it| it.0.to_owned()).collect(), &|key| {
            let service = self.root.get("services").and_then(|it| it.get(key));
            let sources = service.into_iter().flat_map(|it| it.items_at("volumes_from"));
            sources.filter_map(|it| Some(it.as_str()?.split(':').next()?.to_owned())).collect()
        });
        let mut nodes = skipped;
        for (section, _) in SECTIONS {
            let users = self.root.entries_at("services").filter(|it| match section {
                "volumes" => with_sources.contains(it.0),
                _ => !self.skipped.contains(it.0),
            });
            let used = users.flat_map(|it| references(it.1, section)).map(|it| it.0);
            let used: BTreeSet<&str> = used.collect();
            nodes.extend(self.root.entries_at(section).filter(|it| !used.contains(it.0)));
        }
        nodes.into_iter().map(|it| it.1).collect()
    }

    /// Removes the skipped services.
    pub fn remove_skipped(&mut self) {
        for key in std::mem::take(&mut self.skipped) {
            self.root.visit_mut(&["services"], &mut |services| drop(services.remove(&key)));
        }
    }

    /// The absolute path of one in the file.
    pub fn resolve(&self, text: &str) -> PathBuf {
        resolve_path(&self.directory, self.environment.get("HOME"), text)
    }

    /// Makes the paths of binds, build contexts, secrets and configs absolute.
    pub fn resolve_paths(&mut self) {
        let (directory, home) = (&self.directory, self.environment.get("HOME"));
        let mut resolve = |node: &mut Node| {
            let is_local = |it: &&str| !it.contains(':') && !it.starts_with(['$', '{']);
            let Some(text) = node.as_str().filter(is_local) else { return };
            node.value = Value::String(resolve_path(directory, home, text).display().to_string());
        };
        self.root.visit_mut(&["services", "*", "build", "context"], &mut resolve);
        self.root.visit_mut(&["secrets", "*", "file"], &mut resolve);
        self.root.visit_mut(&["configs", "*", "file"], &mut resolve);
        self.root.visit_mut(&["services", "*", "volumes", "*"], &mut |mount| {
            if mount.str_at("type") == Some("bind") {
                mount.visit_mut(&["source"], &mut resolve);
            }
        });
    }
}
