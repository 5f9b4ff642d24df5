//! Docker Compose's labels, which `compose up` sets in addition to the label of the stack.
//!
//! [`super::kind`] decodes the labels that select behaviour.

use std::ops::RangeInclusive;

use super::service::Labels;

/// On services and containers: the project's name.
pub const PROJECT: &str = "com.docker.compose.project";

/// On networks: the key in the file.
pub const NETWORK: &str = "com.docker.compose.network";

/// On services and containers: the service's name in the file.
pub const SERVICE: &str = "com.docker.compose.service";

/// On services and containers: `True` for `compose run`, otherwise `False`.
pub const ONE_OFF: &str = "com.docker.compose.oneoff";

/// On services: the paths of the files, separated by commas.
pub const CONFIG_FILES: &str = "com.docker.compose.project.config_files";

/// On services: `SERVICE:CONDITION:RESTART` for each dependency, separated by commas.
pub const DEPENDS_ON: &str = "com.docker.compose.depends_on";

/// On containers: the replica's number. The API derives it from the slot.
pub(crate) const CONTAINER_NUMBER: &str = "com.docker.compose.container-number";

/// The file's `container_name`. `compose up` sets it on the container. `stack deploy` sets it on the
/// service, where it restarts no task.
pub const CONTAINER_NAME: &str = "skep.container_name";

/// On containers: the entries of `expose`, separated by commas.
pub const EXPOSE: &str = "skep.expose";

/// On containers: a value that changes with the definition. Compose ignores containers without it.
pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";

/// On containers: the directory of the first file.
pub(crate) const WORKING_DIR: &str = "com.docker.compose.project.working_dir";

/// On containers: [`COMPOSE_VERSION`].
pub(crate) const VERSION: &str = "com.docker.compose.version";

/// The release of Docker Compose whose behaviour skep follows.
pub const COMPOSE_VERSION: &str = "5.5.1";

/// On containers: how often the user has recreated them. A change of it is a new definition, whereas
/// `ForceUpdate` only restarts a container.
pub const RECREATED: &str = "skep.recreated";

/// On services: `skep run` or `skep create` has made the service, so it belongs on the user's node.
pub(super) const STANDALONE: &str = "skep.standalone";

/// On services: the leader removes the service once its tasks have ended.
pub(super) const AUTO_REMOVE: &str = "skep.auto-remove";

/// On services: the `ForceUpdate` of the task to which a client will attach.
pub(super) const AWAIT_CLIENT: &str = "skep.await-client";

/// On services: the `ForceUpdate` of the task that creates the container without running its program.
pub(super) const CREATE_ONLY: &str = "skep.create-only";

/// On services: the lifecycle hooks, each as a JSON list of exec requests. The CLI runs them.
pub const POST_START: &str = "skep.post_start";
pub const PRE_STOP: &str = "skep.pre_stop";

/// Changes the labels of a container so that a new one replaces it.
pub fn mark_recreated(labels: &mut Labels) {
    let count = labels.get(RECREATED).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
    labels.insert(RECREATED.to_owned(), count.wrapping_add(1).to_string());
}

/// The names of the project and the service, if `compose up` or `run` has set the labels. Some
/// stack files set these two themselves, to group containers in a dashboard.
#[must_use]
pub fn project_and_service(labels: &Labels) -> Option<(&String, &String)> {
    labels.get(PROJECT).zip(labels.get(SERVICE)).filter(|_| labels.contains_key(ONE_OFF))
}

/// Parses `PORT[-PORT][/PROTOCOL]`.
#[must_use]
pub fn parse_ports(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}
