//! The result of loading Compose files, and the loader's access to the file system.

use std::io;
use std::path::{Path, PathBuf};

use super::node::Node;
use crate::base::collections::BTreeMap;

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
    /// The document in long syntax, structured like the output of `docker compose config`.
    pub root: Node,
    /// The absolute paths of the merged files.
    pub files: Vec<PathBuf>,
    /// The services that are in no active profile.
    pub inactive: BTreeMap<String, Node>,
}
