//! Removes the services, secrets, configs and networks of a stack.

use skep_model::data_name::DataName;
use skep_model::engine::network::NetworkResource;
use skep_model::engine::payload::Payload;
use skep_model::engine::service::Service;
use skep_model::engine::volume::BindClaim;
use skep_model::problem::Problem;

use super::cluster;
use super::spec::containers;
use crate::client::Client;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::json_progress::{Action, Event, Resource};

/// An object to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Removal {
    /// `service`, `secret`, `config` or `network`.
    pub kind: &'static str,
    pub name: String,
    pub id: String,
    /// The bind sources that a container of `run` has claimed. Other services keep their claims.
    pub binds: Vec<DataName>,
    /// What JSON events call it, or its containers.
    resources: Vec<Resource>,
}

impl Removal {
    pub(crate) fn new(kind: &'static str, name: String, id: String) -> Self {
        let resources = vec![Resource::new(kind, &name)];
        Self { kind, name, id, binds: Vec::new(), resources }
    }

    pub(crate) fn of_service(Service { id, spec, .. }: &Service) -> Self {
        let mut binds = spec.deployment.data.binds.clone();
        binds.retain(|_| spec.kind().is_one_off() || spec.kind().is_standalone());
        let resources = containers(spec);
        Self { binds, resources, ..Self::new("service", spec.name.clone(), id.clone()) }
    }

    /// The events of a dry run.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.resources.iter().flat_map(|resource| resource.change(Action::Remove)).collect()
    }

    /// Says that a command without `--dry-run` would remove the object.
    pub(crate) fn preview(&self, ctx: &mut Context) -> Result<(), CliError> {
        ctx.print_line(&format!("Would remove {} {}", self.kind, self.name))?;
        ctx.emit(self.events())
    }

    /// Call this once the service's tasks have stopped. The next deploy finds the binds by their content.
    pub(crate) fn release_binds(&self, client: &Client) -> Result<(), CliError> {
        for path in self.binds.iter().cloned() {
            let claim = BindClaim { path, service: self.name.clone(), node_id: String::new() };
            match client.post("/skep/bind-claims", &claim) {
                // A concurrent command has taken the name.
                Err(CliError::Daemon { status: 409, .. }) => {}
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// Whether the service uses this network, secret or config.
    pub(crate) fn is_used_by(&self, service: &Service) -> bool {
        let template = &service.spec.task_template;
        template.networks.iter().any(|it| it.target == self.id)
            || template.container_spec.iter().any(|container| {
                container.secrets.iter().any(|it| it.secret_id == self.id)
                    || container.configs.iter().any(|it| it.config_id == self.id)
            })
    }

    /// The name of a service that uses this network, secret or config.
    pub(crate) fn find_user(&self, client: &Client) -> Result<Option<String>, CliError> {
        let services: Vec<Service> = client.get("/services")?;
        Ok(services.into_iter().find(|it| self.is_used_by(it)).map(|it| it.spec.name))
    }

    /// Removes the object, or says which service still uses it.
    pub(crate) fn apply_if_unused(&self, ctx: &mut Context) -> Result<(), CliError> {
        let Some(user) = self.find_user(&ctx.client)? else { return self.apply(ctx) };
        let Self { kind, name, .. } = self;
        ctx.print_note(
            &Problem::new(format!("Keeping {kind} {name}, which service {user} uses"))
                .about(name)
                .about(user),
        )
    }

    /// Announces and removes the object. It may already be gone.
    pub(crate) fn apply(&self, ctx: &mut Context) -> Result<(), CliError> {
        let Self { kind, name, id, .. } = self;
        ctx.print_step(&format!("Removing {kind} {name}"))?;
        ctx.emit(self.resources.iter().map(|it| it.begin(Action::Remove)))?;
        match ctx.client.delete(&format!("/{kind}s/{id}")) {
            Err(error @ CliError::Daemon { .. }) if !error.is_not_found() => Err(plain(
                error.problem().prefixed(format!("Failed to remove {kind} {name}: ")).about(name),
            )),
            Err(error) if !error.is_not_found() => Err(error),
            Ok(_) | Err(_) => ctx.emit(self.resources.iter().map(|it| it.end(Action::Remove))),
        }
    }
}

/// The stack's objects in removal order: services before the objects that they use.
pub(crate) fn list_removals(client: &Client, stack: &str) -> Result<Vec<Removal>, CliError> {
    let services: Vec<Service> = cluster::list(client, "/services", stack)?;
    let mut groups = vec![services.iter().map(Removal::of_service).collect::<Vec<_>>()];
    for kind in ["secret", "config"] {
        let payloads: Vec<Payload> = cluster::list(client, &format!("/{kind}s"), stack)?;
        let removal = |it: Payload| Removal::new(kind, it.spec.name, it.id);
        groups.push(payloads.into_iter().map(removal).collect());
    }
    let networks: Vec<NetworkResource> = cluster::list(client, "/networks", stack)?;
    let removal = |it: NetworkResource| Removal::new("network", it.name, it.id);
    groups.push(networks.into_iter().map(removal).collect());
    groups.iter_mut().for_each(|group| group.sort_by(|a, b| a.name.cmp(&b.name)));
    Ok(groups.concat())
}
