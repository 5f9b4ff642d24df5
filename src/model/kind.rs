//! Which command has created a service, and how its container starts.
//!
//! Released versions store this in labels. Only this module reads and writes those.

use super::compose_labels::{
    AUTO_REMOVE, AWAIT_CLIENT, CREATE_ONLY, STANDALONE, project_and_service,
};
use super::engine;
use super::service::{Labels, ServiceSpec};
use super::task::Task;
use crate::label;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// `service create` or `stack deploy`.
    Swarm,
    /// `compose up`.
    Compose,
    /// `compose run`.
    ComposeRun,
    /// `run` or `create`. The service belongs on the user's node.
    Standalone,
    /// `run --rm`.
    StandaloneOnce,
}

impl ServiceKind {
    /// The labels of a container show whether it is from Compose or one-off, but not more.
    #[must_use]
    pub fn of(labels: &Labels) -> Self {
        let is_one_off = label::ONE_OFF.get(labels) == Some(label::OneOff(true));
        match (is_one_off, labels.contains_key(STANDALONE)) {
            _ if project_and_service(labels).is_none() => Self::Swarm,
            (false, false) => Self::Compose,
            (true, false) => Self::ComposeRun,
            (false, true) => Self::Standalone,
            (true, true) => Self::StandaloneOnce,
        }
    }

    /// Whether it has Compose's defaults and labels, as the containers of `run` do too.
    #[must_use]
    pub const fn is_compose(self) -> bool {
        !matches!(self, Self::Swarm)
    }

    /// Whether its program runs only when the user asks, and never again by itself.
    #[must_use]
    pub const fn is_one_off(self) -> bool {
        matches!(self, Self::ComposeRun | Self::StandaloneOnce)
    }

    #[must_use]
    pub const fn is_standalone(self) -> bool {
        matches!(self, Self::Standalone | Self::StandaloneOnce)
    }
}

/// What is special about one start of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// A client is about to attach, and must get all output.
    AwaitClient,
    /// The task creates the container for a copy, and exits without running the program.
    CreateOnly,
}

impl StartMode {
    const fn label(self) -> &'static str {
        match self {
            Self::AwaitClient => AWAIT_CLIENT,
            Self::CreateOnly => CREATE_ONLY,
        }
    }

    /// The `ForceUpdate` of the last start in this mode, from the labels of a service.
    #[must_use]
    pub fn last(self, labels: &Labels) -> Option<u64> {
        labels.get(self.label())?.parse().ok()
    }

    /// Applies the mode to the start with this `ForceUpdate`, or to none.
    pub fn set(self, labels: &mut Labels, start: Option<u64>) {
        labels.remove(self.label());
        labels.extend(start.map(|it| (self.label().to_owned(), it.to_string())));
    }
}

impl ServiceSpec {
    #[must_use]
    pub fn kind(&self) -> ServiceKind {
        ServiceKind::of(&self.labels)
    }

    /// Whether the leader removes the service once its tasks have ended.
    #[must_use]
    pub fn removes_itself(&self) -> bool {
        self.labels.contains_key(AUTO_REMOVE)
    }
}

impl Task {
    #[must_use]
    pub fn kind(&self) -> ServiceKind {
        match ServiceKind::of(&self.spec.container.labels) {
            _ if self.service_labels.contains_key(STANDALONE) => {
                ServiceKind::of(&self.service_labels)
            }
            kind => kind,
        }
    }
}

impl engine::service::ServiceSpec {
    #[must_use]
    pub fn kind(&self) -> ServiceKind {
        ServiceKind::of(&self.labels)
    }

    /// As [`ServiceSpec::removes_itself`].
    #[must_use]
    pub fn removes_itself(&self) -> bool {
        self.labels.contains_key(AUTO_REMOVE)
    }

    /// Makes it the service `key` of a Compose project.
    pub fn mark_compose(&mut self, project: &str, key: &str) {
        for labels in self.own_and_container_labels() {
            super::compose_labels::mark(labels, project, key, false);
        }
    }

    pub fn mark_one_off(&mut self, removes_itself: bool) {
        for labels in self.own_and_container_labels() {
            label::ONE_OFF.set(labels, label::OneOff(true));
        }
        self.labels.extend(removes_itself.then(|| (AUTO_REMOVE.to_owned(), "true".to_owned())));
    }

    pub fn mark_standalone(&mut self) {
        self.labels.insert(STANDALONE.to_owned(), "true".to_owned());
    }

    fn own_and_container_labels(&mut self) -> [&mut Labels; 2] {
        [&mut self.labels, &mut self.task_template.container_spec.get_or_insert_default().labels]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_labels_decode_to_their_kinds() {
        let names = "com.docker.compose.project=shop com.docker.compose.service=web";
        for (text, kind) in [
            ("", ServiceKind::Swarm),
            ("skep.standalone=true", ServiceKind::Swarm),
            ("com.docker.compose.oneoff=False", ServiceKind::Compose),
            ("com.docker.compose.oneoff=True", ServiceKind::ComposeRun),
            ("com.docker.compose.oneoff=False skep.standalone=true", ServiceKind::Standalone),
            ("com.docker.compose.oneoff=True skep.standalone=true", ServiceKind::StandaloneOnce),
        ] {
            let pairs = names.split(' ').chain(text.split(' ')).filter_map(|it| it.split_once('='));
            let labels: Labels = pairs.map(|(key, it)| (key.to_owned(), it.to_owned())).collect();
            assert_eq!(ServiceKind::of(&labels), kind, "{text}");
            let mut spec = engine::service::ServiceSpec::default();
            spec.mark_compose("shop", "web");
            kind.is_one_off().then(|| spec.mark_one_off(false));
            kind.is_standalone().then(|| spec.mark_standalone());
            assert_eq!(spec.labels == labels, kind.is_compose(), "{text}");
        }
    }
}
