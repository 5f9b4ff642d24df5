//! Reduces a project to what a command needs, before any service's file is read or anything is checked.
//!
//! A service that the command does not select is *skipped*. It stays in the project without its
//! files, because it can decide a selected service's aliases, mode and node. No step reports an error
//! in it, or in a definition that only skipped services use.

use std::collections::BTreeSet;

use super::Options;
use crate::node::Node;
use crate::project::closure;
use crate::references::{SECTIONS, Section, references};
use crate::stack::CONTAINER_PREFIX;

/// What a command needs of the services that it selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Need {
    #[default]
    Containers,
    /// Only what decides how their images are built.
    Builds,
    /// All but the content of their files.
    Names,
}

const BUILD_KEYS: [&str; 6] = ["build", "depends_on", "deploy", "image", "platform", "pull_policy"];

#[derive(Default)]
pub(super) struct Reduction {
    pub skipped: BTreeSet<String>,
    /// The paths of the files that were left out, as the project names them.
    pub unread_files: Vec<String>,
}

pub(super) fn reduce(root: &mut Node, options: &Options) -> Reduction {
    let selected = closure(options.services.clone(), &|key| match options.skip_dependencies {
        true => Vec::new(),
        false => dependencies(root, key),
    });
    let (mut result, mut payloads) = (Reduction::default(), Vec::new());
    for (key, service) in root.get_mut("services").and_then(Node::map_mut).into_iter().flatten() {
        let is_skipped = !selected.is_empty() && !selected.contains(key);
        if is_skipped {
            result.skipped.insert(key.clone());
            payloads.extend(["secrets", "configs"].map(|it| (it, service.remove(it))));
        }
        if is_skipped || options.need != Need::Containers {
            for list in ["env_file", "label_file"].into_iter().filter_map(|it| service.remove(it)) {
                let paths = list.items().iter().filter_map(|it| it.str_at("path").or(it.as_str()));
                result.unread_files.extend(paths.map(str::to_owned));
            }
        }
        if options.need == Need::Builds {
            retain(service, &|key| BUILD_KEYS.contains(&key));
            service.visit_mut(&["deploy"], &mut |it| retain(it, &|key| key == "placement"));
        }
    }
    for (section, list) in &payloads {
        let file = |it: &Node| root.get(section)?.get(it.str_at("source")?)?.str_at("file");
        let paths = list.iter().flat_map(Node::items).filter_map(file);
        result.unread_files.extend(paths.map(str::to_owned));
    }
    // A mount that contains a variable hides its source until it is interpolated.
    if (!result.skipped.is_empty() || options.need == Need::Builds) && !options.skip_interpolation {
        remove_unused(root);
    }
    result
}

/// The paths of a service's env, label, secret and config files, as the project names them.
pub(super) fn files_of<'a>(service: &'a Node, root: &'a Node) -> Vec<&'a str> {
    let lists = service.items_at("env_file").iter().chain(service.items_at("label_file"));
    let mut paths = Vec::from_iter(lists.filter_map(|it| it.str_at("path").or(it.as_str())));
    for section in ["secrets", "configs"] {
        let file = |it: &Node| root.get(section)?.get(it.str_at("source")?)?.str_at("file");
        paths.extend(service.items_at(section).iter().filter_map(file));
    }
    paths
}

/// The loader, like Compose, implies no `depends_on` for `network_mode: container:NAME`.
fn dependencies(root: &Node, key: &str) -> Vec<String> {
    let Some(service) = root.get("services").and_then(|it| it.get(key)) else { return Vec::new() };
    let joined =
        ["network_mode", "pid", "ipc"].map(|it| service.str_at(it)?.strip_prefix(CONTAINER_PREFIX));
    let is_joined =
        |other: &Node| other.str_at("container_name").is_some_and(|it| joined.contains(&Some(it)));
    let owners = root.entries_at("services").filter(|it| is_joined(it.1));
    service.entries_at("depends_on").chain(owners).map(|it| it.0.to_owned()).collect()
}

/// Removes the networks, volumes, secrets and configs that no service uses.
pub fn remove_unused(root: &mut Node) {
    for Section { key: section, .. } in SECTIONS {
        let used = root.entries_at("services").flat_map(|it| references(it.1, section));
        let used: BTreeSet<String> = used.map(|reference| reference.name.to_owned()).collect();
        root.visit_mut(&[section], &mut |it| retain(it, &|key| used.contains(key)));
        if root.entries_at(section).next().is_none() {
            root.remove(section);
        }
    }
}

fn retain(node: &mut Node, keeps: &dyn Fn(&str) -> bool) {
    node.map_mut().into_iter().for_each(|map| map.retain(|key, _| keeps(key)));
}
