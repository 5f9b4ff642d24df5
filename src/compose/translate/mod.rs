//! Translates a loaded project into the objects of a stack.
//!
//! **Invariant:** no key is dropped silently. [`Field`] records which keys the translation has
//! read, and [`unsupported`] reports all others.

mod addresses;
mod build;
mod container;
mod defaults;
mod deploy;
mod field;
mod hooks;
mod ipv6;
mod kill_switch;
mod mounts;
mod networks;
mod payloads;
mod service;
mod sharing;
mod standby;
mod unsupported;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use skep_model::engine::Labels;
use skep_model::label;
use skep_model::name::Name;
use skep_model::payload::PayloadKind;

pub use self::build::default_image;
pub use self::container::{capability, escape as escape_templates};
use self::field::{Field, Reader};
pub use self::kill_switch::share_network;
use super::diagnostic::Diagnostics;
use super::node::Node;
use super::project::{Files, Project};
use super::stack::{Defaults, Stack};

/// What the translation of every object needs.
struct Scope<'a> {
    /// The stack's name.
    stack: &'a str,
    defaults: Defaults,
    project: &'a Project,
    files: &'a dyn Files,
    root: Field<'a>,
}

impl<'a> Scope<'a> {
    /// The name in the cluster of the service that the file calls `key`.
    fn service_name(&self, key: &str) -> String {
        format!("{}_{key}", self.stack)
    }

    fn services(&self) -> Vec<(&'a str, Field<'a>)> {
        self.root.get("services").map(|services| services.entries()).unwrap_or_default()
    }

    /// The services of all profiles. An inactive one may be running.
    fn all_services(&self) -> BTreeMap<&'a str, &'a Node> {
        let inactive = self.project.inactive.iter().map(|(key, node)| (key.as_str(), node));
        self.root.node.entries_at("services").chain(inactive).collect()
    }

    /// The top-level definition of a network, volume, secret or config, and its name in the cluster.
    fn definition(&self, section: &str, key: &str) -> Option<(Field<'a>, String)> {
        let definition = self.root.get(section)?.get(key)?;
        let name = definition.text("name").unwrap_or_else(|| format!("{}_{key}", self.stack));
        Some((definition, name))
    }

    /// The `labels` of an object, and the label of the stack.
    fn labels(&self, object: Option<&Field<'_>>) -> Labels {
        let mut labels = object.map(|object| object.text_map("labels")).unwrap_or_default();
        label::STACK.set(&mut labels, self.stack);
        labels
    }

    /// The absolute form of a path in the file, without `.` and `..`.
    fn resolve(&self, field: &Field<'_>, path: &str) -> PathBuf {
        let in_home = path.strip_prefix("~/").or_else(|| (path == "~").then_some(""));
        let joined = match (in_home, self.project.environment.get("HOME")) {
            (Some(rest), Some(home)) => self.project.directory.join(home).join(rest),
            (Some(_), None) => {
                field.error("the path starts with ~, but HOME is not set: write the full path");
                PathBuf::from("/")
            }
            (None, _) => self.project.directory.join(path),
        };
        clean(&joined)
    }
}

/// Removes `.` and `..` without reading the file system.
pub fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(cleaned.pop()),
            other => cleaned.push(other),
        }
    }
    cleaned
}

fn revision(root: &Field<'_>) -> Option<u64> {
    let extension = root.get("x-skep")?;
    let number = extension.text("revision")?.parse().ok().filter(|number| *number > 0);
    if number.is_none() {
        extension.get("revision")?.error("write a whole number from 1, such as 7 or 20270131");
    }
    number
}

/// Translates `project`. The stack is only usable if the diagnostics contain no error.
#[must_use]
pub fn translate(project: &Project, files: &dyn Files, defaults: Defaults) -> (Stack, Diagnostics) {
    let reader = Reader::new(project.unneeded());
    let root = reader.root(&project.root);
    let name = root.text("name").unwrap_or_default();
    if let Err(error) = Name::new(&name) {
        root.error(format!("invalid stack name {name:?}: {error}; pass another name"));
        return (Stack::default(), reader.finish());
    }
    let scope = Scope { stack: &name, defaults, project, files, root: root.clone() };
    let services = service::translate_all(&scope);
    if services.is_empty() {
        root.error(
            "the file has no service to deploy: add one, or select a profile with --profile",
        );
    }
    let keys = |section| {
        let definitions = root.get(section).map(|it| it.entries()).unwrap_or_default();
        definitions.into_iter().filter(|it| it.1.is_needed).map(|it| it.0)
    };
    let payloads = |kind: PayloadKind| {
        keys(payloads::section(kind))
            .filter(|key| payloads::is_mounted(&scope, kind, key))
            .filter_map(|key| payloads::define(&scope, kind, key))
            .collect()
    };
    let stack = Stack {
        name: name.clone(),
        revision: revision(&root),
        defaults,
        defaults_warning: defaults::warning(&scope),
        inactive: project.inactive.keys().map(|key| scope.service_name(key)).collect(),
        services,
        networks: keys("networks").filter_map(|key| networks::define(&scope, key)).collect(),
        secrets: payloads(PayloadKind::Secret),
        configs: payloads(PayloadKind::Config),
        external_volumes: keys("volumes").filter_map(|key| mounts::external(&scope, key)).collect(),
    };
    ipv6::report(&scope);
    unsupported::report(&root);
    (stack, reader.finish())
}
