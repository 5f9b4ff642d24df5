//! Network endpoints: list, inspect, create, remove, prune.

use crate::api::call::Call;
use crate::api::convert::network::{DRIVER, detailed, is_host, network};
use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::lookup::{Candidate, find};
use crate::api::respond::Reply;
use crate::daemon::handle::{Command, Reply as Done, SwarmState, View};
use crate::model::engine::network as json;
use crate::model::network::{BadSubnet, HOST, Network, NetworkSpec, PREDEFINED, Subnet};

const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];
const PRUNE_FILTERS: [&str; 3] = ["label", "label!", "until"];

/// Docker's built-in networks.
const BUILTIN: [&str; 3] = ["bridge", "host", "none"];

/// `GET /networks`.
pub(super) fn list(engine: &dyn Engine, call: &Call<'_>) -> Result<Reply, ApiError> {
    let filters = call.query.filters(&FILTERS)?;
    let dangling = filters.boolean("dangling")?;
    let view = view(engine)?;
    let mut shown = vec![local("bridge", "bridge"), host(), local("none", "null")];
    shown.extend(view.iter().flat_map(|view| &view.networks).map(|it| network(it)));
    shown.sort_by(|a, b| a.name.cmp(&b.name));
    shown.retain(|network| {
        let kind = if BUILTIN.contains(&network.name.as_str()) { "builtin" } else { "custom" };
        let is_used = || view.iter().any(|view| is_used(view, &network.id));
        filters.pattern("name", &network.name)
            && filters.prefix("id", &network.id)
            && filters.exact("driver", &network.driver)
            && filters.exact("scope", &network.scope)
            && filters.exact("type", kind)
            && filters.labels("label", &network.labels)
            && dangling.is_none_or(|wanted| wanted != (kind == "builtin" || is_used()))
    });
    Ok(Reply::json(&shown))
}

/// `GET /networks/{id}`.
pub(super) fn inspect(
    engine: &dyn Engine,
    typed: &str,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    match typed {
        typed if is_host(typed) => return Ok(Reply::json(&host())),
        "bridge" => return Ok(Reply::json(&local("bridge", "bridge"))),
        "none" => return Ok(Reply::json(&local("none", "null"))),
        _ => {}
    }
    let view = view(engine)?.unwrap_or_default();
    let network = lookup(&view, typed)?;
    Ok(Reply::json(&detailed(network, &view, call.query.flag("verbose"))))
}

/// `POST /networks/create`.
pub(super) fn create(engine: &dyn Engine, call: &mut Call<'_>) -> Result<Reply, ApiError> {
    let asked: json::NetworkCreate = call.json()?;
    if PREDEFINED.contains(&asked.name.as_str()) {
        let text = format!("operation is not permitted on predefined {} network", asked.name);
        return Err(ApiError::new(403, text));
    }
    check_kind(&asked)?;
    if let SwarmState::Active { manager: false, .. } = engine.swarm() {
        return Err(ApiError::new(
            403,
            "Cannot create a multi-host network from a worker node. Please create the network from a \
             manager node.",
        ));
    }
    let wanted = wanted(asked)?;
    let name = &wanted.name;
    if engine.view()?.networks.iter().any(|network| network.name == *name) {
        return Err(ApiError::new(409, format!("network with name {name} already exists")));
    }
    let warning = without_effect(&wanted);
    match engine.command(Command::CreateNetwork(Box::new(wanted)))? {
        Done::Created { id } => {
            let made = json::NetworkCreated { id: id.to_string(), warning };
            Ok(Reply::json_with(201, &made))
        }
        Done::Done | Done::View(_) => {
            Err(ApiError::new(500, "the manager did not return the network's ID"))
        }
    }
}

/// A warning that lists the options that have no effect; empty if there are none.
fn without_effect(wanted: &NetworkSpec) -> String {
    let idle = wanted.options.keys().filter(|option| *option != "encrypted");
    match &*idle.map(String::as_str).collect::<Vec<_>>().join(", ") {
        "" => String::new(),
        idle => format!("these options are stored but have no effect: {idle}"),
    }
}

/// `DELETE /networks/{id}`.
pub(super) fn remove(engine: &dyn Engine, typed: &str) -> Result<Reply, ApiError> {
    if PREDEFINED.contains(&typed) {
        let text = format!("{typed} is a pre-defined network and cannot be removed");
        return Err(ApiError::new(403, text));
    }
    let view = engine.view()?;
    let id = lookup(&view, typed)?.id;
    engine.command(Command::RemoveNetwork { id })?;
    Ok(Reply::empty(204))
}

/// `POST /networks/prune`: removes the networks that no service or task uses.
pub(super) fn prune(engine: &dyn Engine, call: &Call<'_>) -> Result<Reply, ApiError> {
    let filters = call.query.filters(&PRUNE_FILTERS)?;
    if !filters.values("until").is_empty() {
        return Err(ApiError::unimplemented("pruning networks by their age"));
    }
    let view = engine.view()?;
    let mut report = json::NetworksPruneReport::default();
    for network in &view.networks {
        let spared = !filters.labels("label", &network.labels)
            || (!filters.values("label!").is_empty() && filters.labels("label!", &network.labels));
        let made = !network.ingress && !PREDEFINED.contains(&network.name.as_str());
        if spared || !made || is_used(&view, &network.id.to_string()) {
            continue;
        }
        match engine.command(Command::RemoveNetwork { id: network.id }) {
            Ok(_) => report.networks_deleted.push(network.name.clone()),
            Err(error) => log::debug!("cannot prune network {}: {error}", network.name),
        }
    }
    Ok(Reply::json(&report))
}

/// The cluster view; `None` unless this node is an active manager.
fn view(engine: &dyn Engine) -> Result<Option<std::sync::Arc<View>>, ApiError> {
    match engine.swarm() {
        SwarmState::Active { manager: true, .. } => Ok(Some(engine.view()?)),
        SwarmState::Active { manager: false, .. } | SwarmState::Inactive | SwarmState::Locked => {
            Ok(None)
        }
    }
}

fn lookup<'a>(view: &'a View, typed: &str) -> Result<&'a Network, ApiError> {
    let candidates = view.networks.iter().map(|network| Candidate {
        id: network.id.to_string(),
        name: network.name.clone(),
        object: network.as_ref(),
    });
    find("network", typed, candidates)
}

/// Whether a service references the network or an active task is attached to it.
fn is_used(view: &View, id: &str) -> bool {
    let named = view.services.iter().flat_map(|service| &service.spec.task.networks);
    let active = view.tasks.iter().filter(|task| task.is_active());
    named
        .map(|attachment| attachment.network)
        .chain(active.flat_map(|task| &task.addresses).map(|address| address.network))
        .any(|network| network.to_string() == id)
}

/// Rejects unsupported kinds of network.
fn check_kind(asked: &json::NetworkCreate) -> Result<(), ApiError> {
    match asked.driver.as_str() {
        "" | DRIVER => {}
        driver @ ("bridge" | "host" | "null") => {
            return Err(ApiError::unimplemented(&format!(
                "networks of driver {driver} (all containers are tasks of services: use --driver \
                 {DRIVER})"
            )));
        }
        other => return Err(ApiError::not_found(format!("plugin \"{other}\" not found"))),
    }
    let refused = [
        (!matches!(asked.scope.as_str(), "" | "swarm"), "network scopes other than swarm"),
        (asked.enable_ipv6 == Some(true), "networks with IPv6 addresses"),
        (asked.enable_ipv4 == Some(false), "networks without IPv4 addresses"),
        (asked.config_only, "config-only networks"),
        (
            asked.config_from.as_ref().is_some_and(|from| !from.network.is_empty()),
            "networks with --config-from",
        ),
    ];
    match refused.iter().find(|(is, _)| *is) {
        Some((_, what)) => Err(ApiError::unimplemented(what)),
        None => Ok(()),
    }
}

fn wanted(asked: json::NetworkCreate) -> Result<NetworkSpec, ApiError> {
    let ipam = asked.ipam.unwrap_or_default();
    if !matches!(ipam.driver.as_str(), "" | "default") || !ipam.options.is_empty() {
        return Err(ApiError::unimplemented("non-default IPAM drivers"));
    }
    let pool = match <[_; 1]>::try_from(ipam.config) {
        Ok([pool]) => pool,
        Err(pools) if pools.is_empty() => json::IpamConfig::default(),
        Err(_) => return Err(ApiError::unimplemented("networks with more than one subnet")),
    };
    if !pool.auxiliary_addresses.is_empty() {
        return Err(ApiError::unimplemented("auxiliary addresses (--ip-range keeps some free)"));
    }
    let wrong = |text: String| ApiError::invalid(format!("invalid network config: {text}"));
    let block = |text: &str| match text {
        "" => Ok(None),
        text => text.parse::<Subnet>().map(Some).map_err(|bad: BadSubnet| wrong(bad.to_string())),
    };
    let subnet = block(&pool.subnet)?;
    if subnet.is_none() && !(pool.gateway.is_empty() && pool.ip_range.is_empty()) {
        return Err(wrong("a gateway or an ip-range needs a subnet".to_owned()));
    }
    let gateway = match pool.gateway.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|_bad| wrong(format!("invalid gateway {text}")))?),
    };
    Ok(NetworkSpec {
        name: asked.name,
        labels: asked.labels,
        subnet,
        range: block(&pool.ip_range)?,
        gateway,
        ingress: asked.ingress,
        internal: asked.internal,
        attachable: asked.attachable,
        options: asked.options,
    })
}

/// The host network, which services may attach to.
fn host() -> json::NetworkResource {
    json::NetworkResource { id: HOST.to_string(), ..local("host", "host") }
}

/// Describes one of the built-in local networks.
fn local(name: &str, driver: &str) -> json::NetworkResource {
    json::NetworkResource {
        name: name.to_owned(),
        id: name.to_owned(),
        scope: "local".to_owned(),
        driver: driver.to_owned(),
        ipam: json::Ipam { driver: "default".to_owned(), ..json::Ipam::default() },
        created: "0001-01-01T00:00:00Z".to_owned(),
        ..json::NetworkResource::default()
    }
}
