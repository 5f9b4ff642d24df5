//! Compares a stack's networks with those of the cluster.

use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::{Defaults, Network, Stack};
use skep_model::engine::Labels;
use skep_model::engine::deploy::{DeployPlan, DeployRequest};
use skep_model::engine::network::{Ipam, NetworkCreate, NetworkResource};
use skep_model::label;
use skep_model::network::Subnet;
use skep_model::problem::Problem;

use crate::client::Client;
use crate::deploy::cluster::Cluster;
use crate::deploy::options::DeployOptions;
use crate::deploy::spec::stack_of;
use crate::error::{CliError, plain};

#[derive(Default)]
pub(crate) struct NetworkPlan<'a> {
    /// The names of the existing networks that differ from the file.
    pub outdated: Vec<&'a str>,
    /// Those of them that the deploy removes first.
    pub recreated: Vec<&'a Network>,
    pub create: Vec<NetworkCreate>,
}

pub(crate) fn plan<'a>(
    client: &Client,
    stack: &'a Stack,
    cluster: &Cluster,
    options: &DeployOptions,
    diagnostics: &mut Diagnostics,
) -> Result<NetworkPlan<'a>, CliError> {
    let mut plan = NetworkPlan::default();
    for network in &stack.networks {
        let name = &network.request.name;
        let Some(existing) = cluster.network(name) else { continue };
        let Some(setting) = compare(network, existing, diagnostics) else { continue };
        plan.outdated.push(name);
        let refusal =
            Problem::new(format!("network {name} exists, and its {setting} cannot change"))
                .about(name);
        let refusal = if stack.defaults == Defaults::Swarm {
            refusal.suffixed(
                ": give the network a new name, or remove the stack first (its volumes are kept)",
            )
        } else if stack_of(&existing.labels) != Some(&stack.name) {
            refusal.suffixed(
                ", because this project has not created it: remove it, or use another name",
            )
        } else if options.change_addresses {
            plan.recreated.push(network);
            continue;
        } else {
            refusal
                .suffixed(" with this command")
                .mention("run", "skep compose up -d")
                .advise(" without --no-recreate")
        };
        network.origin.error(diagnostics, refusal);
    }
    plan.create = to_create(stack, cluster, &plan.recreated, diagnostics);
    for network in stack.networks.iter().filter(|_| !plan.recreated.is_empty()) {
        if diagnostics.errors.is_empty()
            && plan.create.iter().any(|it| it.name == network.request.name)
        {
            check_nodes(client, network, diagnostics)?;
        }
    }
    Ok(plan)
}

/// Asks the manager whether a node uses the subnet. The creation would fail with services stopped.
fn check_nodes(
    client: &Client,
    network: &Network,
    diagnostics: &mut Diagnostics,
) -> Result<(), CliError> {
    let mut request = DeployRequest::default();
    request.context.subnet =
        subnet(network.request.ipam.as_ref()).map(|it| it.to_string()).unwrap_or_default();
    let conflict = match client.post_json::<DeployPlan>("/skep/deploy-plan", &request) {
        Err(error) if error.is_not_found() => {
            return Err(plain(
                Problem::new("this manager's release cannot change a network")
                    .mention("run", "skep compose down")
                    .advise(" first"),
            ));
        }
        plan => plan?.subnet_conflict,
    };
    if !conflict.is_empty() {
        network
            .origin
            .error(diagnostics, format!("the subnet overlaps {conflict}: choose another"));
    }
    Ok(())
}

fn to_create(
    stack: &Stack,
    cluster: &Cluster,
    recreated: &[&Network],
    diagnostics: &mut Diagnostics,
) -> Vec<NetworkCreate> {
    let kept = cluster
        .networks
        .iter()
        .filter(|old| recreated.iter().all(|it| it.request.name != old.name));
    let mut create: Vec<NetworkCreate> = Vec::new();
    for network in &stack.networks {
        let Network { origin, request, .. } = network;
        let name = &request.name;
        if kept.clone().any(|it| it.name == *name) {
            continue;
        }
        if network.external {
            let message = Problem::new(format!("the external network {name:?} does not exist"))
                .about(name)
                .run("create it with", format!("skep network create {name}"));
            origin.error(diagnostics, message);
        } else if create.iter().all(|planned| planned.name != *name) {
            let existing = kept.clone().map(|it| (&it.name, subnet(Some(&it.ipam))));
            let planned = create.iter().map(|it| (&it.name, subnet(it.ipam.as_ref())));
            let desired = subnet(request.ipam.as_ref());
            let overlaps =
                |other: Option<Subnet>| desired.zip(other).is_some_and(|(a, b)| a.overlaps(b));
            if let Some((other, Some(taken))) =
                existing.chain(planned).find(|(_, it)| overlaps(*it))
            {
                let message =
                    format!("the subnet overlaps network {other} ({taken}): choose another subnet");
                origin.error(diagnostics, message);
            }
            let is_inside = |address: &str| {
                desired.zip(address.parse().ok()).is_some_and(|(subnet, it)| subnet.contains(it))
            };
            if let Some(node) = cluster.nodes.iter().find(|node| is_inside(&node.status.addr)) {
                let node = &node.description.hostname;
                let message =
                    format!("the subnet contains node {node}'s address: change or remove it");
                origin.error(diagnostics, message);
            }
            create.push(request.clone());
        }
    }
    // A network without a subnet must not take the addresses that another one names.
    create.sort_by_key(|request| request.ipam.is_none());
    create
}

fn subnet(ipam: Option<&Ipam>) -> Option<Subnet> {
    ipam?.config.first()?.subnet.parse().ok()
}

/// Whether a task can have the address in this network.
pub(crate) fn has_host(request: &NetworkCreate, address: &str) -> bool {
    let check = || {
        let pool = request.ipam.as_ref()?.config.first()?;
        let subnet: Subnet = pool.subnet.parse().ok()?;
        subnet.check_host(address.parse().ok()?, pool.gateway.parse().ok().or(subnet.nth(1))?).ok()
    };
    check().is_some()
}

/// Returns the setting that only a new network can have, or warns of lesser differences.
fn compare(
    network: &Network,
    existing: &NetworkResource,
    diagnostics: &mut Diagnostics,
) -> Option<&'static str> {
    let Network { origin, request, external } = network;
    let name = &request.name;
    if *external {
        if request.internal && !existing.internal {
            let message = Problem::new(format!("the external network {name:?} is not internal"))
                .about(name)
                .advise("create it again with --internal, or remove `internal`");
            origin.error(diagnostics, message);
        }
        return None;
    }
    let pool = request.ipam.as_ref().and_then(|ipam| ipam.config.first());
    let differs = |desired: &str, current: &str| !desired.is_empty() && desired != current;
    let pool_differs = pool.zip(existing.ipam.config.first()).is_some_and(|(desired, current)| {
        differs(&desired.subnet, &current.subnet)
            || differs(&desired.gateway, &current.gateway)
            || differs(&desired.ip_range, &current.ip_range)
    });
    if pool_differs || request.internal != existing.internal {
        return Some(if pool_differs { "addresses" } else { "`internal` setting" });
    }
    if stack_of(&existing.labels) != stack_of(&request.labels) {
        let message = format!(
            "network {name} exists outside this stack and is used as it is: set external: true"
        );
        origin.warning(diagnostics, message);
    } else if user_labels(&existing.labels).ne(user_labels(&request.labels))
        || existing.attachable != request.attachable
    {
        let message =
            format!("network {name} keeps its labels and `attachable` until it is removed");
        origin.warning(diagnostics, message);
    }
    None
}

/// Earlier releases and `stack deploy` give a network none of Compose's labels.
fn user_labels(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    labels.iter().filter(|(key, _)| !label::PROJECT.has_name(key) && !label::NETWORK.has_name(key))
}
