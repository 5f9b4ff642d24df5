//! The `/swarm` endpoints: inspect, `init`, `join`, `update`, `unlock`, `unlockkey`, `leave`.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::time::Span;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_daemon::requests::{InitRequest, JoinRequest, LockChange, Tokens, TrustChange};
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_model::cluster::{BootstrapOptions, ClusterSpec, KEPT_MANAGERS_MAX};
use skep_model::dispatcher::{Dispatcher, HEARTBEAT_MIN, RESOURCE_KIND, RESOURCE_NAME};
use skep_model::engine::swarm as json;
use skep_model::network::{Subnet, SubnetError};
use skep_model::node::{Availability, Role};
use skep_model::security::unlock_key::BadUnlockKey;

use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Maximum attempts at a CA or token change that conflicts with the steps of a root rotation.
const TRUST_ATTEMPTS_MAX: u32 = 5;

/// `GET /swarm`.
pub(super) fn inspect(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let view = engine.view()?;
    let cluster = view.cluster.as_ref().ok_or(RequestError::NoSwarm)?;
    let tokens = engine.tokens()?;
    let base = convert::swarm::swarm(cluster, view.dispatcher);
    let swarm = with_trust(base, &tokens, engine.unlock_key()?.is_some());
    let join_tokens = json::JoinTokens { worker: tokens.worker, manager: tokens.manager };
    Ok(Reply::json(&json::Swarm { join_tokens: Some(join_tokens), ..swarm }))
}

/// Adds the CA details and the autolock setting to `swarm`.
pub(super) fn with_trust(mut swarm: json::Swarm, tokens: &Tokens, autolock: bool) -> json::Swarm {
    let expiry = &mut swarm.spec.ca_config.node_cert_expiry;
    *expiry = convert::swarm::written_duration(*expiry, Span::ZERO, tokens.validity);
    swarm.tls_info = convert::node::tls_info(tokens);
    swarm.root_rotation_in_progress = tokens.rotating;
    swarm.spec.encryption_config.auto_lock_managers = autolock;
    swarm
}

/// `POST /swarm/join`.
pub(super) fn join(
    engine: &dyn Engine,
    http_request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let body: json::JoinRequest = http_request.json()?;
    check_data_path(&body.data_path_addr, &body.advertise_addr, 0)?;
    let availability = convert::node::availability(&body.availability)?;
    let joined = engine.join(JoinRequest {
        managers: body.remote_addrs,
        token: body.join_token.clone(),
        advertise: body.advertise_addr,
        listen: body.listen_addr,
        availability,
        ..JoinRequest::default()
    });
    // Checked afterwards, because a daemon that is starting answers the join only once it has read
    // its state.
    if joined.is_err() && http_request.query.flag("ifAbsent") && engine.is_member(&body.join_token)
    {
        return Ok(Reply::json(&serde_json::json!({"AlreadyJoined": true})));
    }
    joined?;
    Ok(Reply::empty(200))
}

/// `POST /swarm/update`: rotates join tokens or the root CA, and sets the certificate lifetime,
/// autolock, labels, task history limit, floating IP and number of managers.
pub(super) fn update(
    engine: &dyn Engine,
    http_request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let version = http_request.query.text("version");
    let version = version.parse().map_err(|_not_a_number| {
        ApiError::new(400, format!("invalid swarm version '{version}': it must be a number"))
    })?;
    let mut roles = Vec::new();
    for (flag, role) in [("rotateWorkerToken", Role::Worker), ("rotateManagerToken", Role::Manager)]
    {
        if http_request.query.flag(flag) {
            roles.push(role);
        }
    }
    let rotate = http_request.query.flag("rotateManagerUnlockKey");
    let mut body: json::SwarmSpec = http_request.json()?;
    let view = engine.view()?;
    let cluster = view.cluster.as_ref().ok_or(RequestError::NoSwarm)?;
    reject_unsupported(&body)?;
    let dispatcher = dispatcher(&body, view.dispatcher)?;
    let current = engine.tokens()?.validity;
    let lifetime = parse_cert_lifetime(&body.ca_config)?.filter(|lifetime| *lifetime != current);
    // Clients send the stored counter back with every update, and change it to request a rotation.
    let rotations = convert::swarm::written_spec(cluster).ca_config.force_rotate;
    let requested = std::mem::replace(&mut body.ca_config.force_rotate, rotations);
    let new_root = ![0, rotations].contains(&requested);
    let warnings = body.warnings().into_iter().map(Into::into).collect();
    let mut spec = cluster.spec();
    spec.as_written = convert::swarm::record(cluster, &body);
    spec.labels = body.labels;
    if let Some(limit) = body.orchestration.task_history_retention_limit {
        spec.task_history_limit = limit;
    }
    spec.rebalance = body.orchestration.rebalance.unwrap_or(spec.rebalance);
    spec.floating_ip =
        super::floating_ip::resolve(engine, &view, cluster, body.floating_ip.as_deref())?;
    spec.managers = body.managers.map_or(Ok(spec.managers), kept_managers)?;
    // Always run this first. Its version check covers the whole request, including the autolock and
    // certificate changes, so the second of two concurrent updates is rejected.
    engine.command(Command::UpdateCluster { version, spec: Box::new(spec) })?;
    if let Some(command) = dispatcher {
        engine.command(command)?;
    }
    if !roles.is_empty() {
        change_trust(engine, &TrustChange::Tokens(roles))?;
    }
    if lifetime.is_some() || new_root {
        change_trust(engine, &TrustChange::Certificates { validity: lifetime, new_root })?;
    }
    if new_root {
        store_rotations(engine, requested)?;
    }
    engine.change_lock(match (rotate, body.encryption_config.auto_lock_managers) {
        (true, _) => LockChange::Rotate,
        (false, true) => LockChange::On,
        (false, false) => LockChange::Off,
    })?;
    // Barrier: after a read and one more round trip, this manager has applied the change too.
    engine.view()?;
    engine.unlock_key()?;
    Ok(Reply::warnings(warnings))
}

fn kept_managers(count: u64) -> Result<u8, ApiError> {
    u8::try_from(count).ok().filter(|count| *count <= KEPT_MANAGERS_MAX).ok_or_else(|| {
        ApiError::invalid(format!(
            "a cluster cannot keep {count} managers: choose 1 to {KEPT_MANAGERS_MAX}, or 0 for no \
             fixed number"
        ))
    })
}

/// Stores `ForceRotate`. This follows the start of the rotation, so that a client that repeats a
/// failed request still gets its rotation.
fn store_rotations(engine: &dyn Engine, rotations: u64) -> Result<(), ApiError> {
    let view = engine.view()?;
    let cluster = view.cluster.as_ref().ok_or(RequestError::NoSwarm)?;
    let (mut written, mut spec) = (convert::swarm::written_spec(cluster), cluster.spec());
    written.ca_config.force_rotate = rotations;
    spec.as_written = convert::swarm::record(cluster, &written);
    engine
        .command(Command::UpdateCluster { version: cluster.meta.version, spec: Box::new(spec) })?;
    Ok(())
}

/// Applies a CA or token change, retrying if a root rotation step wins the race.
fn change_trust(engine: &dyn Engine, change: &TrustChange) -> Result<(), ApiError> {
    let mut attempts = 1;
    loop {
        match engine.change_trust(change.clone()) {
            Err(RequestError::Refused(CommandError::OutOfSequence))
                if attempts < TRUST_ATTEMPTS_MAX =>
            {
                attempts += 1;
                // Barrier: after a read and one more round trip, this manager has the current
                // state.
                engine.view()?;
                engine.tokens()?;
            }
            result => return Ok(result?),
        }
    }
}

/// `POST /swarm/finalize-upgrade`: raises the cluster to this release's feature level.
pub(super) fn finalize_upgrade(engine: &dyn Engine) -> Result<Reply, ApiError> {
    engine.command(Command::FinalizeUpgrade(FEATURE_LEVEL))?;
    Ok(Reply::empty(200))
}

/// `GET /swarm/unlockkey`.
pub(super) fn unlock_key(engine: &dyn Engine) -> Result<Reply, ApiError> {
    // Read barrier, so that a change made through another manager is visible.
    engine.view()?;
    let key = engine.unlock_key()?.map(|key| key.to_string()).unwrap_or_default();
    Ok(Reply::json(&json::UnlockKey { unlock_key: key }))
}

/// `POST /swarm/unlock`.
pub(super) fn unlock(
    engine: &dyn Engine,
    http_request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let body: json::UnlockKey = http_request.json()?;
    match body.unlock_key.parse() {
        Ok(key) => engine.unlock(key)?,
        // A malformed key is a wrong key, but a node that is not locked reports that first.
        Err(BadUnlockKey) => match engine.swarm() {
            SwarmState::Locked => return Err(RequestError::WrongKey.into()),
            SwarmState::Inactive => return Err(RequestError::NoSwarm.into()),
            SwarmState::Active { manager: true, .. } => return Err(RequestError::NotLocked.into()),
            SwarmState::Active { manager: false, .. } => {
                return Err(RequestError::NotManager.into());
            }
        },
    }
    Ok(Reply::empty(200))
}

/// Rejects the unsupported settings that affect security.
fn reject_unsupported(body: &json::SwarmSpec) -> Result<(), ApiError> {
    let ca = &body.ca_config;
    if !ca.external_cas.is_empty()
        || !ca.signing_ca_key.is_empty()
        || !ca.signing_ca_cert.is_empty()
    {
        return Err(ApiError::unimplemented("external certificate authorities"));
    }
    Ok(())
}

/// The command that stores the heartbeat period, if the request changes it.
fn dispatcher(body: &json::SwarmSpec, current: Dispatcher) -> Result<Option<Command>, ApiError> {
    let heartbeat = u64::try_from(body.dispatcher.heartbeat_period).map_err(|_negative| {
        ApiError::invalid("heartbeat time period cannot be a negative duration".to_owned())
    })?;
    let desired = Dispatcher { heartbeat: Span::from_nanos(heartbeat).max(HEARTBEAT_MIN) };
    if heartbeat == 0 || desired == current {
        return Ok(None);
    }
    let payload = desired.encode().map_err(|err| ApiError::new(500, err.to_string()))?;
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    Ok(Some(Command::SetResource { kind, name, payload }))
}

/// The requested certificate lifetime, if any.
fn parse_cert_lifetime(body: &json::CaConfig) -> Result<Option<Span>, ApiError> {
    match u64::try_from(body.node_cert_expiry) {
        Ok(0) => Ok(None),
        Ok(nanos) => Ok(Some(Span::from_nanos(nanos))),
        Err(_) => {
            Err(ApiError::new(400, "NodeCertExpiry: a duration cannot be negative".to_owned()))
        }
    }
}

/// `POST /swarm/init`.
pub(super) fn init(
    engine: &dyn Engine,
    http_request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let body: json::InitRequest = http_request.json()?;
    check_data_path(&body.data_path_addr, &body.advertise_addr, body.data_path_port)?;
    reject_unsupported(&body.spec)?;
    if body.spec.floating_ip.as_ref().is_some_and(|it| !it.is_empty()) {
        return Err(ApiError::invalid(
            "set the floating IP after init, with 'skep update --floating-ip'",
        ));
    }
    if body.spec.managers.is_some_and(|count| count > 0) {
        return Err(ApiError::invalid(
            "set the number of managers after init, with 'skep update --managers'",
        ));
    }
    let (pools, subnet_prefix) = pools(&body)?;
    let cert_lifetime = parse_cert_lifetime(&body.spec.ca_config)?;
    let dispatcher = dispatcher(&body.spec, Dispatcher::default())?;
    let init_request = InitRequest {
        certificate_validity: cert_lifetime,
        autolock: body.auto_lock_managers || body.spec.encryption_config.auto_lock_managers,
        advertise: body.advertise_addr,
        listen: body.listen_addr,
        bootstrap: BootstrapOptions {
            availability: availability(&body.availability)?,
            task_history_limit: body.spec.orchestration.task_history_retention_limit,
            rebalance: body.spec.orchestration.rebalance.unwrap_or_default(),
            pools,
            subnet_prefix,
        },
        force_new_cluster: body.force_new_cluster,
        provisional: None,
    };
    let node = engine.init(init_request)?;
    if let Some(command) = dispatcher {
        engine.command(command)?;
    }
    store_initial_spec(engine, body.spec)?;
    Ok(Reply::json(&node.to_string()))
}

/// Stores the labels and the written values, which bootstrapping does not cover.
fn store_initial_spec(engine: &dyn Engine, request: json::SwarmSpec) -> Result<(), ApiError> {
    if request == json::SwarmSpec::default() {
        return Ok(());
    }
    let view = engine.view()?;
    let cluster = view.cluster.as_ref().ok_or(RequestError::NoSwarm)?;
    // The response is only the node's ID, so it cannot carry the warnings.
    for warning in request.warnings() {
        log::warn!("{warning}");
    }
    let as_written = convert::swarm::record(cluster, &request);
    let mut spec = ClusterSpec { as_written, ..cluster.spec() };
    if !request.labels.is_empty() {
        spec.labels = request.labels;
    }
    if spec != cluster.spec() {
        let (version, spec) = (cluster.meta.version, Box::new(spec));
        engine.command(Command::UpdateCluster { version, spec })?;
    }
    Ok(())
}

/// Rejects a custom data path: task traffic always uses the advertised addresses and one fixed
/// port.
fn check_data_path(address: &str, advertised: &str, port: u32) -> Result<(), ApiError> {
    if !address.is_empty() && address != advertised {
        return Err(ApiError::unimplemented("a data path address other than --advertise-addr"));
    }
    match port {
        0 | convert::swarm::DATA_PATH_PORT => Ok(()),
        _ => Err(ApiError::unimplemented("a custom data path port")),
    }
}

/// Parses the default address pools and the subnet size. The daemon chooses whatever is unset.
fn pools(body: &json::InitRequest) -> Result<(Vec<Subnet>, Option<u8>), ApiError> {
    let invalid_pool =
        |text: String| ApiError::invalid(format!("invalid default address pool: {text}"));
    let mut pools: Vec<Subnet> = Vec::new();
    for text in &body.default_addr_pool {
        let pool: Subnet =
            text.parse().map_err(|bad: SubnetError| invalid_pool(bad.to_string()))?;
        if let Some(other) = pools.iter().find(|other| other.overlaps(pool)) {
            return Err(invalid_pool(format!("{pool} overlaps {other}")));
        }
        pools.push(pool);
    }
    let prefix = match body.subnet_size {
        0 => None,
        size => Some(u8::try_from(size).ok().filter(|size| (16..=29).contains(size)).ok_or_else(
            || {
                invalid_pool(format!(
                    "subnet size {size}: the length of the mask must be from 16 to 29"
                ))
            },
        )?),
    };
    let size = prefix.unwrap_or(24);
    // Two networks are allocated at init. The daemon makes the final check, because it knows the
    // host's routes.
    match pools.iter().find(|pool| pool.prefix > size) {
        Some(pool) => {
            Err(invalid_pool(format!("{pool} is smaller than one subnet of length {size}")))
        }
        None => Ok((pools, prefix)),
    }
}

fn availability(text: &str) -> Result<Availability, ApiError> {
    Availability::from_field(text)
        .ok_or_else(|| ApiError::invalid(format!("invalid availability {text:?}")))
}

/// `POST /swarm/leave`.
pub(super) fn leave(engine: &dyn Engine, http_request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    engine.leave(http_request.query.flag("force"))?;
    Ok(Reply::empty(200))
}
