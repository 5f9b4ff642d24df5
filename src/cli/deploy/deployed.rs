//! Finds a deployed project, and those of its services that a command names.

use skep_compose::load::Need;
use skep_compose::project::Project;
use skep_model::engine::container::ContainerSummary;
use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::label;

use super::cluster;
use super::load::{self, LoadOptions};
use super::select::check_keys;
use super::spec::key_of;
use crate::client::project::ProjectClient;
use crate::client::{Client, nodes};
use crate::error::{CliError, plain};

/// A project as the cluster has it.
pub(crate) struct Deployed {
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
    pub(crate) fn find(
        client: &Client,
        files: LoadOptions,
        keys: &[String],
    ) -> Result<Self, CliError> {
        let files = LoadOptions {
            services: keys.to_vec(),
            need: Need::Names,
            skip_consistency: true,
            ..files
        };
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|it| !it.is_empty());
        let (name, file) = match &files.name {
            Some(name) if files.files.is_empty() => (name.clone(), None),
            _ => match (load::load(&files), variable) {
                (Ok(file), _) => {
                    (file.root.str_at("name").unwrap_or_default().to_owned(), Some(file))
                }
                (Err(CliError::NoComposeFile(_)), Some(name)) => (name, None),
                (Err(error), _) => {
                    return Err(plain(error.problem().suffixed(
                        "\nThis command also works without the file: name the project with -p.",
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
        file.iter().for_each(load::use_names_of);
        Ok(Self { name, file, external_volumes: Vec::new(), services, keys: keys.to_vec() })
    }

    pub(crate) fn client(&self, client: &Client) -> ProjectClient {
        let active = self.file.iter().flat_map(|it| it.root.entries_at("services")).map(|it| it.0);
        let keys =
            active.chain(self.file.iter().flat_map(|it| it.inactive.keys().map(String::as_str)));
        ProjectClient::new(
            client,
            &self.name,
            &Vec::from_iter(keys.map(|key| format!("{}_{key}", self.name))),
        )
    }

    /// Sets [`Self::external_volumes`].
    pub(crate) fn read_external_volumes(&mut self, files: &LoadOptions) -> Result<(), CliError> {
        let files = &LoadOptions { need: Need::Names, skip_consistency: true, ..files.clone() };
        let file = match self.file.is_none().then(|| load::load(files)) {
            Some(Ok(file)) => file,
            Some(Err(CliError::NoComposeFile(_))) | None => return Ok(()),
            Some(Err(error)) => {
                return Err(plain(error.problem().suffixed(
                    "\nThis file may declare external volumes: correct it, or omit -v. If it is \
                     another project's, use a directory without a Compose file.",
                )));
            }
        };
        let volumes = file.root.entries_at("volumes").filter(|it| it.1.get("external").is_some());
        self.external_volumes
            .extend(volumes.filter_map(|it| it.1.str_at("name")).map(str::to_owned));
        Ok(())
    }

    /// Whether the command applies to the service with this name in the file.
    pub(crate) fn selects(&self, key: &str) -> bool {
        if self.keys.is_empty() {
            return self
                .file
                .iter()
                .all(|file| file.root.entries_at("services").any(|entry| entry.0 == key));
        }
        self.keys.iter().any(|it| it == key)
    }

    /// The services that the command applies to, without one-off tasks.
    pub(crate) fn selected(&self) -> Vec<&Service> {
        let regular = self.services.iter().filter(|it| !it.spec.kind().is_one_off());
        regular.filter(|it| self.selects(key_of(&it.spec))).collect()
    }

    /// The containers of [`Self::selected`], sorted by name, each with a client of its node.
    pub(crate) fn containers(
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
    pub(crate) fn container_names(
        &self,
        client: &Client,
        states: &[RunState],
    ) -> Result<Vec<String>, CliError> {
        let containers = self.containers(client)?;
        Ok(containers
            .iter()
            .filter(|it| states.contains(&it.0.state))
            .map(|it| name_of(&it.0))
            .collect())
    }
}

pub(crate) fn is_of_service(container: &ContainerSummary, service: &Service) -> bool {
    label::SERVICE_ID.get(&container.labels) == Some(service.id.as_str())
}

pub(crate) fn name_of(container: &ContainerSummary) -> String {
    container.names.first().map_or("", |it| it.trim_start_matches('/')).to_owned()
}
