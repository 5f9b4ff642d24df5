//! Combines a project's files into one tree: merges them in order and resolves `include`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::document::Document;
use super::environment::Environment;
use super::extends::Extends;
use super::merge::{discard, merge};
use super::paths::{clean, directory_of, rebase};
use super::reader::{Reader, Source};
use super::session::Session;
use super::yaml::{self, Yaml};
use super::{limits, schema};
use crate::node::{Location, Node, Value};

/// The top-level keys whose entries `include` imports.
const SECTIONS: [&str; 6] = ["services", "networks", "volumes", "secrets", "configs", "models"];

/// A file and its YAML documents.
#[derive(Debug)]
pub(super) struct ParsedFile {
    pub(super) source: Source,
    pub(super) documents: Vec<Yaml>,
}

impl ParsedFile {
    pub(super) fn new(source: Source, session: &mut Session) -> Self {
        let documents = yaml::parse(&source, session).unwrap_or_default();
        Self { source, documents }
    }

    /// The documents in long syntax, with their relative paths prefixed by `base`.
    pub(super) fn convert(
        &self,
        base: &Path,
        environment: &Environment<'_>,
        session: &mut Session,
    ) -> Vec<Document> {
        let convert = |yaml| {
            let mut document = Document::new(yaml, &self.source, environment, session)?;
            rebase(&mut document.root, base, session);
            Some(document)
        };
        self.documents.iter().filter_map(convert).collect()
    }
}

/// Merges a later document into `root`.
pub(super) fn apply(root: &mut Node, document: Document) {
    for path in &document.discarded {
        discard(root, path);
    }
    merge(root, document.root, schema::ROOT);
}

pub(super) struct Assembler<'a, 'b> {
    /// The project's directory.
    pub(super) directory: &'a Path,
    pub(super) reader: &'a mut Reader<'b>,
    pub(super) session: &'a mut Session,
    /// The files whose `include` is being resolved, outermost first.
    pub(super) including: Vec<PathBuf>,
    /// The variables from the `.env` files of included projects that secrets and configs name.
    pub(super) content_variables: BTreeMap<String, String>,
}

impl Assembler<'_, '_> {
    /// Merges `files`, whose relative paths start at `base` in the project's directory.
    pub(super) fn assemble(
        &mut self,
        files: &[ParsedFile],
        base: &Path,
        environment: &Environment<'_>,
    ) -> Node {
        let mut root = Node::default();
        for file in files {
            for mut document in file.convert(base, environment, self.session) {
                self.including.push(file.source.path.clone());
                let included = self.includes(&mut document.root, environment);
                self.including.pop();
                Extends::new(self.directory, environment, self.reader, self.session).resolve(
                    &mut document,
                    &file.source,
                    &included,
                );
                if included.entries().next().is_some() {
                    merge(&mut root, included, schema::ROOT);
                }
                apply(&mut root, document);
            }
        }
        environment.resolve_services(&mut root, self.session);
        root
    }

    /// Removes `include` from a document and returns the definitions of the included projects.
    fn includes(&mut self, document: &mut Node, environment: &Environment<'_>) -> Node {
        let mut included = Node::new(Value::Map(BTreeMap::new()), &document.location);
        for entry in document.remove("include").as_ref().map_or(&[][..], Node::items) {
            match self.include(entry, environment) {
                Some(project) => self.import(&mut included, project),
                None => self.session.is_incomplete = true,
            }
        }
        included
    }

    fn include(&mut self, entry: &Node, outer: &Environment<'_>) -> Option<Node> {
        let Some(first) = entry.items_at("path").first() else {
            self.session.error(&entry.location, "include", "the key \"path\" is missing or empty");
            return None;
        };
        if self.including.len() > limits::REFERENCE_DEPTH_MAX {
            let message =
                format!("includes exceed the limit of {} levels", limits::REFERENCE_DEPTH_MAX);
            self.session.stop(&entry.location, "include", message);
            return None;
        }
        let base = match entry.str_at("project_directory") {
            Some(directory) => clean(Path::new(&outer.expand_home(directory))),
            None => directory_of(Path::new(&outer.expand_home(first.as_str()?))),
        };
        let mut files = Vec::new();
        for path in entry.items_at("path") {
            let source = self.read(path, outer)?;
            if self.including.contains(&source.path) {
                let message = format!("{} includes itself; remove the cycle", source.name);
                self.session.error(&path.location, "include", message);
                return None;
            }
            files.push(ParsedFile::new(source, self.session));
        }
        let env_files: Vec<Source> = match entry.items_at("env_file") {
            [] => {
                let path = self.directory.join(&base).join(".env");
                self.reader.optional(&path, self.session).into_iter().collect()
            }
            paths => paths.iter().map(|path| self.read(path, outer)).collect::<Option<_>>()?,
        };
        let mut environment = Environment::below(outer);
        environment.add_files(&env_files, self.session);
        let project = self.assemble(&files, &base, &environment);
        for (_, definition) in project.entries_at("secrets").chain(project.entries_at("configs")) {
            let name = definition.str_at("environment");
            self.content_variables
                .extend(name.and_then(|name| environment.variables.remove_entry(name)));
        }
        Some(project)
    }

    fn read(&mut self, path: &Node, environment: &Environment<'_>) -> Option<Source> {
        let (text, location) = (path.as_str()?, &path.location);
        if text.contains("://") || text.starts_with("git@") {
            let message = "remote files are not supported; download the file and include the copy";
            self.session.error(location, "include", message);
            return None;
        }
        let path = self.directory.join(environment.expand_home(text));
        self.reader.required(&path, Some((location, "include")), self.session)
    }

    /// Merges the definitions of `project` into those of the projects included before it.
    fn import(&mut self, included: &mut Node, mut project: Node) {
        let Some(sections) = project.map_mut() else { return };
        sections.retain(|section, _| SECTIONS.contains(&section.as_str()));
        for (section, definitions) in sections {
            let (Some(existing), Some(definitions)) =
                (included.get(section), definitions.map_mut())
            else {
                continue;
            };
            // A file that is included twice adds its definitions once.
            definitions.retain(|name, definition| {
                let Some(earlier) = existing.get(name) else { return true };
                if earlier != definition {
                    let Location { file, line } = &earlier.location;
                    let message = format!("merged with another definition at {file}:{line}");
                    self.session.warning(
                        &definition.location,
                        &format!("{section}.{name}"),
                        message,
                    );
                }
                earlier != definition
            });
        }
        merge(included, project, schema::ROOT);
    }
}
