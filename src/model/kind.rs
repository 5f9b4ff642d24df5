//! Which command has created a service.

use super::compose_labels;
use super::engine;
use super::service::{Labels, ServiceSpec};
use super::task::Task;
use crate::label;

crate::named_enum! {
    /// The kind is part of the container's spec, so a task and its service always agree on it.
    ServiceKind {
        /// `service create` or `stack deploy`.
        #[default]
        Swarm = "swarm",
        /// `compose up`.
        Compose = "compose",
        /// `compose run`.
        ComposeRun = "compose-run",
        /// `run` or `create`. The service belongs on the user's node.
        Standalone = "standalone",
        /// `run --rm`.
        StandaloneOnce = "standalone-once",
    }
}

impl ServiceKind {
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

    /// The kind of a service with Compose's defaults.
    pub(crate) const fn with_compose_defaults(is_one_off: bool, is_standalone: bool) -> Self {
        match (is_one_off, is_standalone) {
            (false, false) => Self::Compose,
            (true, false) => Self::ComposeRun,
            (false, true) => Self::Standalone,
            (true, true) => Self::StandaloneOnce,
        }
    }
}

impl ServiceSpec {
    #[must_use]
    pub const fn kind(&self) -> ServiceKind {
        self.task.container.options.kind
    }
}

impl Task {
    #[must_use]
    pub const fn kind(&self) -> ServiceKind {
        self.spec.container.options.kind
    }
}

impl engine::task::TaskSpec {
    #[must_use]
    pub fn kind(&self) -> ServiceKind {
        self.container_spec.as_ref().map_or(ServiceKind::Swarm, |container| container.kind)
    }
}

impl engine::service::ServiceSpec {
    #[must_use]
    pub fn kind(&self) -> ServiceKind {
        self.task_template.kind()
    }

    /// Makes it the service `key` of a Compose project.
    pub fn mark_compose(&mut self, project: &str, key: &str) {
        self.set_kind(ServiceKind::Compose);
        for labels in self.own_and_container_labels() {
            compose_labels::mark(labels, project, key, false);
        }
    }

    pub fn mark_one_off(&mut self) {
        self.set_kind(ServiceKind::with_compose_defaults(true, self.kind().is_standalone()));
        for labels in self.own_and_container_labels() {
            label::ONE_OFF.set(labels, label::OneOff(true));
        }
    }

    pub fn mark_standalone(&mut self) {
        self.set_kind(ServiceKind::with_compose_defaults(self.kind().is_one_off(), true));
    }

    fn set_kind(&mut self, kind: ServiceKind) {
        self.task_template.container_spec.get_or_insert_default().kind = kind;
    }

    fn own_and_container_labels(&mut self) -> [&mut Labels; 2] {
        [&mut self.labels, &mut self.task_template.container_spec.get_or_insert_default().labels]
    }
}
