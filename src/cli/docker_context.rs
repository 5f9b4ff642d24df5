//! Reads the contexts that `docker context create` has stored. A context gives a daemon a name.

use std::path::Path;

use serde_json::Value;
use skep_base::text_file;

use crate::client::SSH_SCHEME;
use crate::credentials::docker_config::{self, DockerConfig};
use crate::error::{CliError, plain};

/// The context that stands for the environment. It has no file.
pub(crate) const DEFAULT: &str = "default";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DockerContext {
    pub name: String,
    /// The daemon's address, as in `-H`.
    pub host: String,
}

/// The stored contexts, by name. Omits those that Docker could not use either.
pub(crate) fn list() -> Result<Vec<DockerContext>, CliError> {
    let folders = std::fs::read_dir(docker_config::directory()?.join("contexts/meta"));
    let folders = folders.into_iter().flatten().flatten();
    let mut contexts = Vec::from_iter(folders.filter_map(|it| read(&it.path().join("meta.json"))));
    contexts.sort();
    Ok(contexts)
}

fn read(path: &Path) -> Option<DockerContext> {
    let bytes = std::fs::read(path).ok()?;
    let meta: Value = serde_json::from_slice(text_file::decode(&bytes).ok()?.as_bytes()).ok()?;
    Some(DockerContext {
        name: meta["Name"].as_str()?.to_owned(),
        host: meta["Endpoints"]["docker"]["Host"].as_str()?.to_owned(),
    })
}

/// The address in the context `name`, or `None` for [`DEFAULT`].
pub(crate) fn host_of(name: &str) -> Result<Option<String>, CliError> {
    if name == DEFAULT {
        return Ok(None);
    }
    match list()?.into_iter().find(|context| context.name == name) {
        Some(context) => Ok(Some(context.host)),
        None => Err(plain(format!(
            "the Docker context {name:?} does not exist or is damaged: 'docker context ls' lists \
             the contexts, or name a node with -H ssh://USER@NODE"
        ))),
    }
}

/// The node that Docker's CLI would reach over ssh.
///
/// A laptop's own socket belongs to Docker, so it does not count: `skep system prune` must not
/// delete the images of Docker Desktop.
pub(crate) fn current_node() -> Result<Option<String>, CliError> {
    let variable = |name| std::env::var(name).ok().filter(|it| !it.is_empty());
    let host = match (variable("DOCKER_HOST"), variable("DOCKER_CONTEXT")) {
        (Some(host), _) => Some(host),
        (None, Some(name)) => host_of(&name)?,
        (None, None) => host_of(DockerConfig::load()?.current_context().unwrap_or(DEFAULT))?,
    };
    Ok(host.filter(|host| host.starts_with(SSH_SCHEME)))
}
