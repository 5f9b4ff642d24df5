//! The variables for interpolation, and the `environment` and `labels` that services read from files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::dotenv::{self, Format};
use super::reader::{Reader, Source};
use super::session::{Session, Size};
use crate::node::{Node, Value};

/// Variables in layers. An included project adds a layer below those of the including one.
#[derive(Debug, Default)]
pub(super) struct Environment<'a> {
    /// Takes precedence over `variables`.
    outer: Option<&'a Environment<'a>>,
    pub(super) variables: BTreeMap<String, String>,
    /// The variables of the process that no env file sets to the same value.
    only_in_process: BTreeSet<String>,
    /// The names that were looked up, whether or not they are set.
    used: RefCell<BTreeSet<String>>,
}

impl<'a> Environment<'a> {
    pub(super) fn of_process(variables: BTreeMap<String, String>) -> Self {
        Self { only_in_process: variables.keys().cloned().collect(), variables, ..Self::default() }
    }

    /// An empty layer below `outer`.
    pub(super) fn below(outer: &'a Environment<'a>) -> Self {
        Self { outer: Some(outer), ..Self::default() }
    }

    /// The value of `Project::used_variables` for the finished document `root`.
    pub(super) fn used_variables(&self, root: &Node) -> BTreeSet<String> {
        // The loader does not look up the variable that has a secret's or config's content.
        let payloads = root.entries_at("secrets").chain(root.entries_at("configs"));
        let names = payloads.filter_map(|(_, payload)| payload.str_at("environment"));
        let mut used = self.used.borrow().clone();
        used.extend(names.map(str::to_owned));
        used
    }

    /// Those of the `used` variables that only the process has.
    pub(super) fn process_variables(&self, used: &BTreeSet<String>) -> BTreeSet<String> {
        used.intersection(&self.only_in_process).cloned().collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.used.borrow_mut().insert(name.to_owned());
        let outer = self.outer.and_then(|outer| outer.get(name));
        outer.or_else(|| self.variables.get(name).map(String::as_str))
    }

    /// Adds the variables of `files` that are not set yet. Among the files, later ones win.
    pub(super) fn add_files(&mut self, files: &[Source], session: &mut Session) {
        let mut added = BTreeMap::new();
        for file in files {
            dotenv::parse(file, Format::Compose, &|name| self.get(name), &mut added, session);
        }
        for (name, node) in added {
            if let Value::String(value) = node.value {
                if self.variables.get(&name) == Some(&value) {
                    self.only_in_process.remove(&name);
                }
                self.variables.entry(name).or_insert(value);
            }
        }
    }

    /// Fills in services' variables that have no value from this environment.
    pub(super) fn resolve_services(&self, root: &mut Node, session: &mut Session) {
        if session.skip_interpolation {
            return;
        }
        let mut resolve = |variables: &mut Node| {
            for (name, node) in variables.map_mut().into_iter().flatten() {
                if let (Value::Null, Some(value)) = (&node.value, self.get(name))
                    && session.charge(Size::text(value.len()), &node.location).is_some()
                {
                    node.value = value.into();
                }
            }
        };
        root.visit_mut(&["services", "*", "environment"], &mut resolve);
        root.visit_mut(&["services", "*", "build", "args"], &mut resolve);
    }

    /// Replaces each service's `env_file` and `label_file` by the entries of these files.
    pub(super) fn read_service_files(
        &self,
        root: &mut Node,
        directory: &Path,
        reader: &mut Reader<'_>,
        session: &mut Session,
    ) {
        for (name, service) in
            root.get_mut("services").and_then(Node::map_mut).into_iter().flatten()
        {
            for (files_key, key) in [("env_file", "environment"), ("label_file", "labels")] {
                let Some(files) = service.remove(files_key) else { continue };
                let key_path = format!("services.{name}.{files_key}");
                let inline = service.remove(key);
                let lookup = |name: &str| self.get(name).or_else(|| inline.as_ref()?.str_at(name));
                let mut entries = BTreeMap::new();
                for file in files.items() {
                    let Some(path) = file.str_at("path").or(file.as_str()) else { continue };
                    let path = directory.join(self.expand_home(path));
                    let source = match file.get("required").map(|node| &node.value) {
                        Some(Value::Bool(false)) => reader.optional(&path, session),
                        _ => reader.required(&path, Some((&file.location, &key_path)), session),
                    };
                    let format = file.get("format").map_or(Format::Compose, |_| Format::Raw);
                    if let Some(source) = source {
                        dotenv::parse(&source, format, &lookup, &mut entries, session);
                    }
                }
                let mut merged = inline.unwrap_or(files);
                entries.append(merged.map_mut().unwrap_or(&mut BTreeMap::new()));
                if let Some(service) = service.map_mut().filter(|_| !entries.is_empty()) {
                    service
                        .insert(key.to_owned(), Node::new(Value::Map(entries), &merged.location));
                }
            }
        }
    }

    /// Replaces a leading `~/` by `$HOME/`.
    pub(super) fn expand_home(&self, path: &str) -> String {
        match (path.strip_prefix("~/"), self.get("HOME")) {
            (Some(rest), Some(home)) => format!("{home}/{rest}"),
            _ => path.to_owned(),
        }
    }
}
