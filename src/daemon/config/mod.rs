//! The daemon's configuration: its flags combined with `daemon.json`, which has Docker's key names.
//!
//! A flag overrides the file, and the file overrides the environment. The file is read at
//! startup, and again for `cluster-upgrade`. skep never writes it.

mod docker_keys;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod json;
mod restrictions;
mod settings;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use log::LevelFilter;
use skep_base::{escape, text_file};
use skep_host::images::ProxyConfig;

use self::json::{Node, Problem, Value};
use self::settings::Setting;
use super::options::{DATA_ROOT_DEFAULT, Options};
use super::storage::identity::Identity;

/// The default file. Unlike one that the user names, it may be missing.
const FILE_DEFAULT: &str = "/etc/skep/daemon.json";

/// The default of `--config-file`, which also applies to commands such as `init` and `upgrade`.
const FILE_VARIABLE: &str = "SKEP_CONFIG_FILE";

/// A larger file is an error.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The validated settings of a daemon.
#[derive(Clone, Debug)]
pub struct Config {
    /// The flags, with the file's values for those that are absent.
    pub options: Options,
    /// The file that was read, if any.
    pub file: Option<PathBuf>,
    /// Whether the file sets a key that skep implements.
    pub has_settings: bool,
    /// One message for each key that has no effect.
    pub warnings: Vec<String>,
    pub(crate) allows_cluster_upgrade: bool,
    pub(crate) log_level: Option<LevelFilter>,
    /// The file's `proxies`, by the names of the equivalent environment variables.
    proxy_variables: Vec<(&'static str, String)>,
}

/// The file that the environment selects instead of the default.
#[must_use]
pub fn file_from_environment() -> Option<PathBuf> {
    let path = std::env::var_os(FILE_VARIABLE)?;
    std::path::absolute(path).ok()
}

/// The flags after `daemon` in a command line.
#[must_use]
pub fn daemon_flags(args: &[String]) -> &[String] {
    args.iter().position(|arg| arg == "daemon").map_or(&[], |index| &args[index + 1..])
}

impl Config {
    /// Parses the arguments after `skep daemon` and reads the file.
    ///
    /// # Errors
    /// As [`Options::parse`]. The exit code for an invalid file is 1.
    pub fn load(args: &[String]) -> Result<Self, (String, u8)> {
        let mut config = Self::from_flags(Options::parse(args)?);
        let named = config.options.config_file.clone().or_else(file_from_environment);
        let path = named.as_deref().unwrap_or(Path::new(FILE_DEFAULT));
        let bytes = match read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound && named.is_none() => {
                return Ok(config);
            }
            Err(error) => return Err((format!("cannot read {}: {error}", path.display()), 1)),
        };
        // With another file, this is one of several daemons on the host.
        let previous_root = named.is_none().then_some(Path::new(DATA_ROOT_DEFAULT));
        config
            .apply_file(path, &bytes, args, previous_root)
            .map_err(|problem| (describe(path, &problem), 1))?;
        Ok(config)
    }

    const fn from_flags(options: Options) -> Self {
        Self {
            options,
            file: None,
            has_settings: false,
            warnings: Vec::new(),
            allows_cluster_upgrade: true,
            log_level: None,
            proxy_variables: Vec::new(),
        }
    }

    /// Applies the content of a file. Refuses a `data-root` that would abandon a cluster member's
    /// state in `previous_root`.
    fn apply_file(
        &mut self,
        path: &Path,
        bytes: &[u8],
        args: &[String],
        previous_root: Option<&Path>,
    ) -> Result<(), Problem> {
        self.file = Some(path.to_owned());
        let problem = |line, key: &str, reason| Problem { line, key: key.to_owned(), reason };
        let text = text_file::decode(bytes).map_err(|it| problem(it.line, "", it.to_string()))?;
        let members = match json::parse(&text)? {
            None => Vec::new(),
            Some(Node { value: Value::Object(members), .. }) => members,
            Some(Node { line, .. }) => {
                return Err(problem(line, "", "put the settings inside braces { }".to_owned()));
            }
        };
        for (key, node) in &members {
            let root = self.options.data_root.clone();
            let warning = Setting { key, node }.apply(self, args)?;
            self.warnings.extend(warning.map(|warning| describe(path, &warning)));
            let is_member = |root: &Path| Identity::path(root).exists();
            if self.options.data_root != root
                && !is_member(&self.options.data_root)
                && let Some(previous) = previous_root.filter(|previous| is_member(previous))
            {
                let reason = format!(
                    "this node's cluster state is in {}: move it first (see skep help \
                     install), or remove the key",
                    previous.display()
                );
                return Err(problem(node.line, key, reason));
            }
        }
        Ok(())
    }

    /// The place of the site file: beside the configuration file, whether or not that exists.
    #[must_use]
    pub fn site_path(&self) -> PathBuf {
        self.file.as_deref().unwrap_or(Path::new(FILE_DEFAULT)).with_file_name("site")
    }

    /// The HTTP proxy for registries. A proxy in the file replaces all those in the environment.
    pub(crate) fn proxy(&self) -> Option<ProxyConfig> {
        let has_server = self.proxy_variables.iter().any(|(name, _)| *name != "NO_PROXY");
        ProxyConfig::from_environment(&|name| match self
            .proxy_variables
            .iter()
            .find(|(variable, _)| *variable == name)
        {
            Some((_, value)) => Some(value.clone()),
            None if has_server && !name.eq_ignore_ascii_case("NO_PROXY") => None,
            None => std::env::var(name).ok(),
        })
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Formats a problem as `FILE:LINE: "KEY": REASON`.
fn describe(path: &Path, Problem { line, key, reason }: &Problem) -> String {
    let key = if key.is_empty() { String::new() } else { format!("{key:?}: ") };
    escape::single_line(&format!("{}:{line}: {key}{reason}", path.display())).into_owned()
}
