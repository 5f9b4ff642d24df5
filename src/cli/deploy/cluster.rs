//! The objects of the cluster that a stack command works with.

use skep_model::data_name::DataName;
use skep_model::engine::network::NetworkResource;
use skep_model::engine::node::Node;
use skep_model::engine::reflect::Reflect;
use skep_model::engine::rollout::RolloutStatus;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::standby::Standby;
use skep_model::engine::volume::{ClusterVolume, ClusterVolumeList};
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;

use crate::client::project::ProjectClient;
use crate::client::query::Filters;
use crate::client::{Client, data, encode};
use crate::error::CliError;
use crate::tasks::{self, ObservedTask};

/// The state against which a deploy is planned.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    /// What the project's record has of its removed services. Only a Compose deploy fetches it.
    pub removed: Vec<ServiceSpec>,
    /// The project's halted rollout. Only a Compose deploy fetches it.
    pub halted: Option<RolloutStatus>,
    pub networks: Vec<NetworkResource>,
    pub volumes: Vec<ClusterVolume>,
    /// The claimed bind sources.
    pub binds: Vec<ClusterVolume>,
    /// The tasks of the stack.
    pub tasks: Vec<ObservedTask>,
    pub feature_level: u32,
}

impl Cluster {
    pub(crate) fn fetch(client: &Client, stack: &str) -> Result<Self, CliError> {
        let nodes: Vec<Node> = client.get("/nodes")?;
        let ClusterVolumeList { volumes, binds, .. } = client.get("/skep/volumes")?;
        Ok(Self {
            services: client.get("/services")?,
            removed: Vec::new(),
            halted: None,
            networks: client.get("/networks")?,
            volumes,
            binds,
            tasks: tasks::observe(list(client, "/tasks", stack)?, &nodes),
            nodes,
            feature_level: data::feature_level(client)?,
        })
    }

    pub(crate) fn fetch_with_record(client: &Client, project: &str) -> Result<Self, CliError> {
        let cluster = Self::fetch(client, project)?;
        let removed = removed_services(client, project)?;
        let may_have_halted =
            !removed.is_empty() || cluster.services.iter().any(|it| it.has_unfinished_update);
        let rollout = may_have_halted.then(|| ProjectClient::new(client, project, &[]).rollout());
        let halted = rollout.transpose()?.flatten().filter(RolloutStatus::is_halted);
        Ok(Self { removed, halted, ..cluster })
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.spec.name == name)
    }

    pub(crate) fn network(&self, name: &str) -> Option<&NetworkResource> {
        self.networks.iter().find(|network| network.name == name)
    }

    pub(crate) fn node(&self, id: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(crate) fn copies(&self, volume: &str) -> impl Iterator<Item = &ClusterVolume> {
        self.volumes.iter().filter(move |copy| copy.name == volume)
    }
}

pub(crate) fn record_path(project: &str) -> String {
    format!("/skep/removed-services?project={}", encode(project))
}

/// The removed services in the project's record.
pub(crate) fn removed_services(
    client: &Client,
    project: &str,
) -> Result<Vec<ServiceSpec>, CliError> {
    client.get(&record_path(project))
}

/// The filter value that selects the objects of a stack.
pub(crate) fn label_filter(stack: &str) -> String {
    label::STACK.filter(stack)
}

/// The objects of a stack in the list at `path`.
pub(crate) fn list<T: Reflect + Default>(
    client: &Client,
    path: &str,
    stack: &str,
) -> Result<Vec<T>, CliError> {
    client.get(&Filters::default().with("label", &label_filter(stack)).append_to(path)?)
}

/// The stack's tasks, oldest first.
pub(crate) fn tasks(client: &Client, stack: &str) -> Result<Vec<ObservedTask>, CliError> {
    tasks::fetch(client, &Filters::default().with("label", &label_filter(stack)))
}

/// Describes data of these services that is older than its standby's copy, with both remedies.
pub(crate) fn older_disk<'a>(
    client: &Client,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Option<Problem> {
    let sources = Vec::from_iter(
        specs.flat_map(super::spec::mounts).map(|mount| DataName::new(&mount.source)),
    );
    if sources.is_empty() {
        return None;
    }
    // The command's other requests report an error.
    let standbys = crate::client::standbys::fetch(client).unwrap_or_default();
    let mut older = standbys.iter().filter(|it| it.problem_kind() == FailureKind::OlderSource);
    let Standby { name, problem, .. } =
        older.find(|it| sources.iter().any(|name| it.covers(name)))?;
    Some(problem.clone().prefixed(format!("the standby of {name}: ")).about(name).single_line())
}
