//! Network endpoints: list, inspect, create, remove, prune.

use skep_daemon::engine::Engine;
use skep_daemon::handle::SwarmState;
use skep_logic::command::Command;
use skep_logic::command::Reply as Done;
use skep_logic::view::View;
use skep_model::engine::network as json;
use skep_model::error_code::ErrorCode;
use skep_model::event::Kind;
use skep_model::network::{HOST, Network, NetworkSpec, PREDEFINED, Subnet, SubnetError};
use skep_model::network_options::check_driver_option;
use skep_model::problem::Problem;

use super::prune::{self, PruneFilter};
use crate::convert::as_written;
use crate::convert::network::{DRIVER, Written, detailed, network};
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];

/// Docker's built-in networks.
const BUILTIN: [&str; 3] = ["bridge", "host", "none"];

/// `GET /networks`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let dangling = filters.boolean("dangling")?;
    let view = view(engine)?;
    let mut networks = vec![local("bridge", "bridge"), host(), local("none", "null")];
    networks.extend(view.iter().flat_map(|view| &view.networks).map(|it| network(it)));
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    networks.retain(|network| {
        let kind = if BUILTIN.contains(&network.name.as_str()) { "builtin" } else { "custom" };
        let is_used = || view.iter().any(|view| is_used(view, &network.id));
        filters.pattern("name", &network.name)
            && filters.prefix("id", &network.id)
            && filters.exact("driver", &network.driver)
            && filters.exact("scope", &network.scope)
            && filters.exact("type", kind)
            && filters.labels("label", &network.labels)
            && dangling.is_none_or(|expected| expected != (kind == "builtin" || is_used()))
    });
    Ok(Reply::json(&networks))
}

/// `GET /networks/{id}`.
pub(super) fn inspect(
    engine: &dyn Engine,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    // `network ls` prints twelve characters of an ID.
    let is_meant = |it: &json::NetworkResource| {
        it.name == name_or_id || (name_or_id.len() >= 12 && it.id.starts_with(name_or_id))
    };
    if let Some(found) =
        [local("bridge", "bridge"), host(), local("none", "null")].into_iter().find(is_meant)
    {
        return Ok(Reply::json(&found));
    }
    let view = view(engine)?.unwrap_or_default();
    let network = lookup(&view, name_or_id)?;
    Ok(Reply::json(&detailed(network, &view, request.query.flag("verbose"))))
}

/// `POST /networks/create`.
pub(super) fn create(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let body: json::NetworkCreate = request.json()?;
    if PREDEFINED.contains(&body.name.as_str()) {
        let text = format!("operation is not permitted on predefined {} network", body.name);
        return Err(ApiError::new(403, text));
    }
    check_kind(&body)?;
    for (key, value) in &body.options {
        check_driver_option(key, value).map_err(ApiError::invalid)?;
    }
    if let SwarmState::Active { manager: false, .. } = engine.swarm() {
        return Err(ApiError::new(
            403,
            "Cannot create a multi-host network from a worker node. Please create the network from a \
             manager node.",
        ));
    }
    let options = body.ipam.as_ref().map(|ipam| ipam.options.clone()).unwrap_or_default();
    let has_ipv6 =
        body.enable_ipv6 == Some(true) || body.ipam.iter().flat_map(|it| &it.config).any(is_ipv6);
    let is_bridge = body.driver == "bridge";
    let mut spec = parse_spec(body)?;
    let (name, view) = (&spec.name, engine.view()?);
    if view.networks.iter().any(|network| network.name == *name) {
        let message = format!("network with name {name} already exists");
        return Err(ApiError::new(409, message).about(name).with_code(ErrorCode::AlreadyExists));
    }
    let ipam_warning = (!options.is_empty()).then(|| "IPAM options have no effect".to_owned());
    let mut warnings = Vec::from_iter(ipam_warning.map(Problem::new));
    warnings.extend(ignored_options_warning(&spec).map(Problem::new));
    warnings
        .extend(has_ipv6.then(|| "containers have IPv4 only, so no IPv6 setting applies".into()));
    let warning = Problem::join(warnings, "; ").to_string();
    let written = Written { options, is_bridge };
    spec.as_written = as_written::record(&written, &Written::default());
    match engine.command(Command::CreateNetwork(Box::new(spec)))? {
        Done::Created { id } => {
            let response = json::NetworkCreated { id: id.to_string(), warning };
            Ok(Reply::json_with(201, &response))
        }
        Done::Done | Done::View(_) => {
            Err(ApiError::new(500, "the manager did not return the network's ID"))
        }
    }
}

/// A warning that lists the options that have no effect.
fn ignored_options_warning(spec: &NetworkSpec) -> Option<String> {
    let ignored = spec.options.keys().filter(|option| *option != "encrypted");
    match &*ignored.map(String::as_str).collect::<Vec<_>>().join(", ") {
        "" => None,
        ignored => Some(format!("these options are stored but have no effect: {ignored}")),
    }
}

/// `DELETE /networks/{id}`.
pub(super) fn remove(engine: &dyn Engine, name_or_id: &str) -> Result<Reply, ApiError> {
    if PREDEFINED.contains(&name_or_id) {
        let text = format!("{name_or_id} is a pre-defined network and cannot be removed");
        return Err(ApiError::new(403, text));
    }
    let view = engine.view()?;
    let id = lookup(&view, name_or_id)?.id;
    engine.command(Command::RemoveNetwork { id })?;
    Ok(Reply::empty(204))
}

/// `POST /networks/prune`: removes the networks that no service or task uses. All of them belong to
/// the cluster, so only a manager removes any.
pub(super) fn prune(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&prune::FILTERS)?;
    let filter = PruneFilter::parse(&filters, jiff::Timestamp::now())?;
    let view = match engine.swarm() {
        SwarmState::Inactive | SwarmState::Active { manager: false, .. } => Default::default(),
        SwarmState::Locked | SwarmState::Active { manager: true, .. } => engine.view()?,
    };
    let mut report = json::NetworksPruneReport::default();
    for network in &view.networks {
        let is_excluded = !filter.selects(&network.labels, prune::timestamp(network.meta.created));
        let is_user_defined = !network.ingress && !PREDEFINED.contains(&network.name.as_str());
        if is_excluded || !is_user_defined || is_used(&view, &network.id.to_string()) {
            continue;
        }
        match engine.command(Command::RemoveNetwork { id: network.id }) {
            Ok(_) => report.networks_deleted.push(network.name.clone()),
            Err(error) => log::debug!("cannot prune network {}: {error}", network.name),
        }
    }
    prune::publish(engine, Kind::Network, 0);
    Ok(Reply::json(&report))
}

/// The cluster view on a manager. On a worker, its tasks and the networks that they are attached to.
fn view(engine: &dyn Engine) -> Result<Option<std::sync::Arc<View>>, ApiError> {
    match engine.swarm() {
        SwarmState::Active { manager: true, .. } => Ok(Some(engine.view()?)),
        SwarmState::Active { manager: false, .. } => {
            let mut view = super::local::view(engine)?;
            view.networks = engine.containers()?.networks;
            Ok(Some(view.into()))
        }
        SwarmState::Inactive | SwarmState::Locked => Ok(None),
    }
}

fn lookup<'a>(view: &'a View, name_or_id: &str) -> Result<&'a Network, ApiError> {
    let candidates = view.networks.iter().map(|it| Candidate::new(&it.id, &it.name, it.as_ref()));
    find("network", name_or_id, candidates)
}

/// Whether a service references the network, or would after a rollback, or an active task is
/// attached to it.
fn is_used(view: &View, id: &str) -> bool {
    let specs = view.services.iter().flat_map(|it| [Some(&it.spec), it.previous_spec.as_deref()]);
    let referenced = specs.flatten().flat_map(|spec| &spec.task.networks);
    let active = view.tasks.iter().filter(|task| task.is_active());
    referenced
        .map(|attachment| attachment.network)
        .chain(active.flat_map(|task| &task.addresses).map(|address| address.network))
        .any(|network| network.to_string() == id)
}

/// Rejects unsupported kinds of network.
fn check_kind(body: &json::NetworkCreate) -> Result<(), ApiError> {
    match body.driver.as_str() {
        // As in a Compose file, a bridge spans all nodes.
        "" | "bridge" | DRIVER => {}
        driver @ ("host" | "null") => {
            return Err(ApiError::unimplemented(&format!(
                "networks of driver {driver} (all containers are tasks of services: use --driver \
                 {DRIVER})"
            )));
        }
        other => return Err(ApiError::not_found(format!("plugin \"{other}\" not found"))),
    }
    let unsupported = [
        (!matches!(body.scope.as_str(), "" | "swarm"), "network scopes other than swarm"),
        (body.enable_ipv4 == Some(false), "networks without IPv4 addresses"),
        (body.config_only, "config-only networks"),
        (
            body.config_from.as_ref().is_some_and(|from| !from.network.is_empty()),
            "networks with --config-from",
        ),
    ];
    match unsupported.iter().find(|(is, _)| *is) {
        Some((_, what)) => Err(ApiError::unimplemented(what)),
        None => Ok(()),
    }
}

fn is_ipv6(pool: &json::IpamConfig) -> bool {
    pool.subnet.contains(':')
}

fn parse_spec(body: json::NetworkCreate) -> Result<NetworkSpec, ApiError> {
    let mut ipam = body.ipam.unwrap_or_default();
    ipam.config.retain(|it| !is_ipv6(it));
    if !matches!(ipam.driver.as_str(), "" | "default") {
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
    let invalid_config =
        |text: String| ApiError::invalid(format!("invalid network config: {text}"));
    let parse_subnet = |text: &str| match text {
        "" => Ok(None),
        text => text
            .parse::<Subnet>()
            .map(Some)
            .map_err(|bad: SubnetError| invalid_config(bad.to_string())),
    };
    let subnet = parse_subnet(&pool.subnet)?;
    if subnet.is_none() && !(pool.gateway.is_empty() && pool.ip_range.is_empty()) {
        return Err(invalid_config("a gateway or an ip-range needs a subnet".to_owned()));
    }
    let gateway = match pool.gateway.as_str() {
        "" => None,
        text => {
            Some(text.parse().map_err(|_bad| invalid_config(format!("invalid gateway {text}")))?)
        }
    };
    Ok(NetworkSpec {
        name: body.name,
        labels: body.labels,
        subnet,
        range: parse_subnet(&pool.ip_range)?,
        gateway,
        ingress: body.ingress,
        internal: body.internal,
        attachable: body.attachable,
        options: body.options,
        as_written: Default::default(),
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
