//! Resolves `extends`: merges each service into a copy of the service that it extends.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::assemble::{ParsedFile, apply};
use super::document::Document;
use super::environment::Environment;
use super::merge::{discard, merge};
use super::paths::directory_of;
use super::reader::{Reader, Source};
use super::session::{Session, Size};
use super::{limits, schema};
use crate::node::{Location, Node, Value};

/// The services of one file.
#[derive(Debug, Default)]
struct Services {
    definitions: BTreeMap<String, Node>,
    /// For each service, the paths of its keys with `!reset` or `!override`.
    discarded: BTreeMap<String, Vec<Vec<String>>>,
}

impl Services {
    /// Moves the services out of `document`.
    fn take(document: &mut Document) -> Self {
        let definitions = document.root.get_mut("services").and_then(Node::map_mut);
        let mut services = Self {
            definitions: definitions.map(std::mem::take).unwrap_or_default(),
            ..Self::default()
        };
        for path in &document.discarded {
            if let [section, service, rest @ ..] = path.as_slice()
                && section == "services"
            {
                services.discarded.entry(service.clone()).or_default().push(rest.to_vec());
            }
        }
        services
    }

    /// Removes from `base` the keys that the service `name` resets or overrides.
    fn discard_from(&self, base: &mut Node, name: &str) {
        for path in self.discarded.get(name).into_iter().flatten() {
            discard(base, path);
        }
    }
}

/// Copies a service, unless that makes the project too large.
fn copy(service: &Node, location: &Location, session: &mut Session) -> Option<Node> {
    if session.is_stopped() {
        return None;
    }
    session.charge(Size::of(service), location).map(|()| service.clone())
}

pub(super) struct Extends<'a, 'b> {
    directory: &'a Path,
    environment: &'a Environment<'a>,
    reader: &'a mut Reader<'b>,
    session: &'a mut Session,
    files: BTreeMap<PathBuf, Services>,
    /// The files and names of the services that are being resolved, outermost first.
    chain: Vec<(PathBuf, String)>,
}

impl<'a, 'b> Extends<'a, 'b> {
    pub(super) fn new(
        directory: &'a Path,
        environment: &'a Environment<'a>,
        reader: &'a mut Reader<'b>,
        session: &'a mut Session,
    ) -> Self {
        Self { directory, environment, reader, session, files: BTreeMap::new(), chain: Vec::new() }
    }

    /// Resolves the services of `document`, which may also extend the services in `included`.
    pub(super) fn resolve(mut self, document: &mut Document, source: &Source, included: &Node) {
        let services = Services::take(document);
        let names: Vec<String> = services.definitions.keys().cloned().collect();
        self.files.insert(source.path.clone(), services);
        for name in &names {
            self.resolve_service(&source.path, name, included);
        }
        if let Some(map) = document.root.get_mut("services").and_then(Node::map_mut) {
            *map = self.files.remove(&source.path).unwrap_or_default().definitions;
        }
    }

    /// Replaces the service `name` of `file` by its resolved form, unless it has no `extends` left.
    fn resolve_service(&mut self, file: &Path, name: &str, included: &Node) -> Option<()> {
        let extends = self.files.get_mut(file)?.definitions.get_mut(name)?.remove("extends")?;
        if extends.value == Value::Null {
            return None;
        }
        self.chain.push((file.to_owned(), name.to_owned()));
        let base = self.base(file, &extends, &format!("services.{name}.extends"), included);
        self.chain.pop();
        let Some(mut base) = base else {
            self.session.is_incomplete = true;
            return None;
        };
        let services = self.files.get_mut(file)?;
        services.discard_from(&mut base, name);
        let service = services.definitions.get_mut(name)?;
        base.location = service.location.clone();
        let local = std::mem::replace(service, base);
        merge(service, local, schema::SERVICE);
        Some(())
    }

    /// Returns a resolved copy of the service that `extends` names, or `None` after an error.
    fn base(&mut self, file: &Path, extends: &Node, key: &str, included: &Node) -> Option<Node> {
        let location = &extends.location;
        let Some(name) = extends.str_at("service") else {
            self.session.error(location, key, "the key \"service\" is missing or empty");
            return None;
        };
        let file = match extends.get("file") {
            Some(path) => self.read(path, key)?,
            None => file.to_owned(),
        };
        if self.chain.iter().any(|link| link.0 == file && link.1 == name) {
            let names: Vec<&str> = self.chain.iter().map(|link| link.1.as_str()).collect();
            let message =
                format!("extends has a cycle: {} -> {name}; remove it", names.join(" -> "));
            self.session.error(location, key, message);
            return None;
        }
        if self.chain.len() > limits::REFERENCE_DEPTH_MAX {
            let message =
                format!("extends exceeds the limit of {} levels", limits::REFERENCE_DEPTH_MAX);
            self.session.stop(location, key, message);
            return None;
        }
        self.resolve_service(&file, name, included);
        // The file may refine a service that it includes.
        let imported = included.get("services").filter(|_| extends.get("file").is_none());
        let imported = imported.and_then(|services| services.get(name));
        let services = self.files.get(&file)?;
        let local = services.definitions.get(name);
        if imported.or(local).is_none() {
            let remedy =
                self.session.suggestion(name, services.definitions.keys().map(String::as_str));
            let remedy = remedy.as_deref().unwrap_or("check \"service\" and \"file\"");
            self.session.error(
                location,
                key,
                format!("the file has no service \"{name}\"; {remedy}"),
            );
            return None;
        }
        let mut base =
            imported.map_or(Some(Node::default()), |it| copy(it, location, self.session))?;
        if let Some(local) = local {
            if imported.is_some() {
                services.discard_from(&mut base, name);
            }
            merge(&mut base, copy(local, location, self.session)?, schema::SERVICE);
        }
        Some(base)
    }

    /// Loads the services of the file at `path`, and returns their key in `files`.
    fn read(&mut self, path: &Node, key: &str) -> Option<PathBuf> {
        let relative = PathBuf::from(self.environment.expand_home(path.as_str()?));
        let referrer = Some((&path.location, key));
        let source =
            self.reader.required(&self.directory.join(&relative), referrer, self.session)?;
        let path = source.path.clone();
        if !self.files.contains_key(&path) {
            let file = ParsedFile::new(source, self.session);
            let documents = file.convert(&directory_of(&relative), self.environment, self.session);
            let mut merged = Document { root: Node::default(), discarded: Vec::new() };
            for document in documents {
                merged.discarded.extend_from_slice(&document.discarded);
                apply(&mut merged.root, document);
            }
            self.files.insert(path.clone(), Services::take(&mut merged));
        }
        Some(path)
    }
}
