//! Finds the project of a command, and the services that the command names.

use crate::base::collections::BTreeSet;
use crate::base::nearest::nearest;
use crate::cli::client::{Client, nodes};
use crate::cli::commands::stack::cluster::{self, stack_of};
use crate::cli::commands::stack::load::{self, LoadOptions};
use crate::cli::error::{CliError, plain};
use crate::compose::project::Project;
use crate::compose::stack::{Condition, Defaults, Dependency, Stack};
use crate::compose::translate::translate;
use crate::model::compose_labels::{self, is_one_off};
use crate::model::engine::container::ContainerSummary;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::engine::stream::DETAIL_SERVICE;

/// A project as the cluster has it.
pub(super) struct Deployed {
    pub name: String,
    /// `None` if the user has named the project, but no file.
    pub file: Option<Project>,
    /// Without a file: the external volumes of the one in the working directory, which may be the
    /// project's or another's.
    pub external_volumes: Vec<String>,
    /// Sorted by name. Includes one-off tasks, and services that are no longer in the file.
    pub services: Vec<Service>,
    /// The services that the command names, as the file calls them. Empty means all.
    pub keys: Vec<String>,
}

impl Deployed {
    pub(super) fn find(
        client: &Client,
        files: LoadOptions,
        keys: &[String],
    ) -> Result<Self, CliError> {
        let files = LoadOptions { services: keys.to_vec(), skip_service_files: true, ..files };
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|it| !it.is_empty());
        let (name, file) = match &files.name {
            Some(name) if files.files.is_empty() => (name.clone(), None),
            _ => match (load::load(&files), variable) {
                (Ok(file), _) => {
                    (file.root.str_at("name").unwrap_or_default().to_owned(), Some(file))
                }
                (Err(CliError::NoComposeFile(_)), Some(name)) => (name, None),
                (Err(error), _) => {
                    return Err(plain(format!(
                        "{error}\nThis command also works without the file: name the project with -p."
                    )));
                }
            },
        };
        let mut services: Vec<Service> = cluster::list(client, "/services", &name)?;
        services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        let in_file = file.iter().flat_map(|it| it.root.entries_at("services")).map(|it| it.0);
        check_keys(
            keys,
            &in_file.chain(services.iter().map(|it| key_of(&it.spec))).collect::<Vec<_>>(),
        )?;
        Ok(Self { name, file, external_volumes: Vec::new(), services, keys: keys.to_vec() })
    }

    /// Sets [`Self::external_volumes`].
    pub(super) fn read_external_volumes(&mut self, files: &LoadOptions) -> Result<(), CliError> {
        let file = match self.file.is_none().then(|| load::load(files)) {
            Some(Ok(file)) => file,
            Some(Err(CliError::NoComposeFile(_))) | None => return Ok(()),
            Some(Err(error)) => {
                return Err(plain(format!(
                    "{error}\nThis file may declare external volumes: correct it, or omit -v. If it is \
                     another project's, use a directory without a Compose file."
                )));
            }
        };
        let volumes = file.root.entries_at("volumes").filter(|it| it.1.get("external").is_some());
        self.external_volumes
            .extend(volumes.filter_map(|it| it.1.str_at("name")).map(str::to_owned));
        Ok(())
    }

    /// Whether the command applies to the service with this name in the file.
    pub(super) fn selects(&self, key: &str) -> bool {
        if self.keys.is_empty() {
            return self
                .file
                .iter()
                .all(|file| file.root.entries_at("services").any(|entry| entry.0 == key));
        }
        self.keys.iter().any(|it| it == key)
    }

    /// The services that the command applies to, without one-off tasks.
    pub(super) fn selected(&self) -> Vec<&Service> {
        let regular = self.services.iter().filter(|it| !is_one_off(&it.spec.labels));
        regular.filter(|it| self.selects(key_of(&it.spec))).collect()
    }

    /// The containers of [`Self::selected`], sorted by name, each with a client of its node.
    pub(super) fn containers(
        &self,
        client: &Client,
    ) -> Result<Vec<(ContainerSummary, Client)>, CliError> {
        let (selected, mut found) = (self.selected(), Vec::new());
        for node in nodes::reachable(client)? {
            let mut list: Vec<ContainerSummary> =
                cluster::list(&node.client, "/containers/json?all=1", &self.name)?;
            list.retain(|container| {
                selected.iter().any(|service| is_of_service(container, service))
            });
            found.extend(list.into_iter().map(|it| (it, node.client.clone())));
        }
        found.sort_unstable_by(|a, b| a.0.names.cmp(&b.0.names));
        Ok(found)
    }

    /// The names of those [`Self::containers`] that are in one of these states.
    pub(super) fn container_names(
        &self,
        client: &Client,
        states: &[&str],
    ) -> Result<Vec<String>, CliError> {
        let containers = self.containers(client)?;
        Ok(containers
            .iter()
            .filter(|it| states.contains(&&*it.0.state))
            .map(|it| name_of(&it.0))
            .collect())
    }
}

pub(super) fn is_of_service(container: &ContainerSummary, service: &Service) -> bool {
    container.labels.get(DETAIL_SERVICE) == Some(&service.id)
}

pub(super) fn name_of(container: &ContainerSummary) -> String {
    container.names.first().map_or("", |it| it.trim_start_matches('/')).to_owned()
}

/// Loads and translates the files, which must have the services `keys`.
pub(super) fn load_stack(
    files: LoadOptions,
    keys: &[String],
) -> Result<(Project, Stack), CliError> {
    let files = LoadOptions { services: keys.to_vec(), ..files };
    let mut project = load::load(&files)?;
    // A secret that only other services use may be unavailable. If it is there, `up` stores it.
    if !keys.is_empty() && !translate(&project, &*files.host, Defaults::Compose).1.errors.is_empty()
    {
        project.drop_unneeded_files(keys);
    }
    let stack = load::to_stack(&project, &files.host, Defaults::Compose)?;
    keys.iter().try_for_each(|key| position(&stack, key).map(drop))?;
    Ok((project, stack))
}

/// The index of the service that the file calls `key`.
pub(super) fn position(stack: &Stack, key: &str) -> Result<usize, CliError> {
    let known: Vec<_> = stack.services.iter().map(|it| key_of(&it.spec)).collect();
    known.iter().position(|it| *it == key).ok_or_else(|| unknown_service(key, &known))
}

pub(super) fn check_keys(keys: &[String], known: &[&str]) -> Result<(), CliError> {
    let unknown = keys.iter().find(|key| !known.contains(&key.as_str()));
    unknown.map_or(Ok(()), |key| Err(unknown_service(key, known)))
}

fn unknown_service(key: &str, known: &[&str]) -> CliError {
    let hint = nearest(key, known.iter().copied()).map(|it| format!(" (did you mean {it}?)"));
    plain(format!("no such service: {key}{}", hint.unwrap_or_default()))
}

/// The service's name in the file. For a one-off task, that of the service which it copies.
pub(super) fn key_of(spec: &ServiceSpec) -> &str {
    let unprefixed = || spec.name.strip_prefix(stack_of(&spec.labels)?)?.strip_prefix('_');
    let label = spec.labels.get(compose_labels::SERVICE).map(String::as_str);
    label.or_else(unprefixed).unwrap_or(&spec.name)
}

/// The dependencies that `compose up` has recorded.
pub(in crate::cli::commands::stack) fn dependencies(spec: &ServiceSpec) -> Vec<Dependency> {
    let parse = |text: &str| {
        let mut parts = text.split(':');
        Some(Dependency {
            service: format!("{}_{}", stack_of(&spec.labels)?, parts.next()?),
            condition: Condition::from_name(parts.next()?),
            restart: parts.next()? == "true",
            required: parts.next() != Some("optional"),
        })
    };
    let label = spec.labels.get(compose_labels::DEPENDS_ON).map_or("", String::as_str);
    label.split(',').filter_map(parse).collect()
}

/// `names`, and all that they lead to through `next`.
pub(super) fn closure(
    mut names: Vec<String>,
    next: &dyn Fn(&str) -> Vec<String>,
) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    while let Some(name) = names.pop() {
        if found.insert(name.clone()) {
            names.extend(next(&name));
        }
    }
    found
}

/// The full names of the services that `keys` names, or of all if it is empty.
pub(super) fn full_names(stack: &Stack, keys: &[String]) -> Vec<String> {
    let specs = stack.services.iter().map(|it| &it.spec);
    let named = specs.filter(|spec| keys.is_empty() || keys.iter().any(|it| it == key_of(spec)));
    named.map(|spec| spec.name.clone()).collect()
}

/// The services of the stack other than `names` and, optionally, their dependencies.
pub(super) fn others(
    stack: &Stack,
    names: Vec<String>,
    with_dependencies: bool,
) -> BTreeSet<String> {
    let selected = closure(names, &|name| {
        let service = stack.services.iter().filter(|it| with_dependencies && it.spec.name == name);
        service.flat_map(|it| &it.depends_on).map(|it| it.service.clone()).collect()
    });
    full_names(stack, &[]).into_iter().filter(|name| !selected.contains(name)).collect()
}
