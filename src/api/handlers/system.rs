//! System endpoints: `_ping`, `version`, `info`, `shutdown`.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_daemon::engine::membership::NodeAddresses;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_daemon::node_info::HostInfo;
use skep_logic::command::CommandError;
use skep_logic::view::View;
use skep_logic::volume_usage::problems;
use skep_model::engine::Labels;
use skep_model::engine::state::Membership;
use skep_model::engine::system::{
    Commit, Component, IndexConfig, Info, Peer, PlatformName, Plugins, RegistryConfig, Runtime,
    SwarmInfo, SystemVersion,
};
use skep_model::protocol::peer::ManagerAddress;

use super::container;
use crate::convert;
use crate::errors::ApiError;
use crate::query::Query;
use crate::request::ApiRequest;
use crate::respond::Reply;
use crate::version::{API_VERSION, API_VERSION_MIN};

/// The default registry for image names without a host.
const INDEX_SERVER: &str = "https://index.docker.io/v1/";

/// `GET` and `HEAD /_ping`: reports the daemon's API version and swarm state in headers.
pub(super) fn ping(engine: &dyn Engine, request: &ApiRequest<'_>) -> Reply {
    let swarm = match engine.swarm() {
        SwarmState::Inactive => "inactive",
        SwarmState::Active { manager: true, .. } => "active/manager",
        SwarmState::Active { manager: false, .. } => "active/worker",
        SwarmState::Locked => "locked",
    };
    let headers = [
        // 2 would tell clients to build through BuildKit.
        ("Builder-Version", "1"),
        ("Swarm", swarm),
        ("Cache-Control", "no-cache, no-store, must-revalidate"),
        ("Pragma", "no-cache"),
    ];
    Reply::Buffered {
        status: 200,
        content_type: "text/plain; charset=utf-8",
        headers: headers.map(|(name, value)| (name, value.to_owned())).into(),
        body: if request.method == "HEAD" { Vec::new() } else { b"OK".to_vec() },
    }
}

/// `GET /version`.
pub(super) fn version(engine: &dyn Engine) -> Reply {
    let host = engine.host_info();
    let skep = host.description.engine_version.clone();
    let details = Labels::from([
        ("ApiVersion".to_owned(), API_VERSION.to_string()),
        ("MinAPIVersion".to_owned(), API_VERSION_MIN.to_string()),
        ("Os".to_owned(), "linux".to_owned()),
        ("Arch".to_owned(), host.description.platform.arch.clone()),
        ("KernelVersion".to_owned(), host.kernel.clone()),
        ("Experimental".to_owned(), "false".to_owned()),
    ]);
    let component = |name: &str, version: &str, details: Labels| Component {
        name: name.to_owned(),
        version: version.to_owned(),
        details,
    };
    Reply::json(&SystemVersion {
        platform: PlatformName { name: "skep".to_owned() },
        components: vec![
            component("Engine", &skep, details),
            component("runc", &host.runc, Labels::new()),
        ],
        version: skep,
        api_version: API_VERSION.to_string(),
        min_api_version: API_VERSION_MIN.to_string(),
        os: "linux".to_owned(),
        arch: host.description.platform.arch.clone(),
        kernel_version: host.kernel.clone(),
        ..SystemVersion::default()
    })
}

/// `POST /skep/shutdown`: stops this node's tasks before the host shuts down.
pub(super) fn shutdown(engine: &dyn Engine) -> Result<Reply, ApiError> {
    engine.prepare_for_shutdown()?;
    Ok(Reply::empty(200))
}

/// Docker's warning, with its indentation.
const TWO_MANAGERS_WARNING: &str = "WARNING: Running Swarm in a two-manager configuration. This configuration provides\n         \
    no fault tolerance, and poses a high risk to lose control over the cluster.\n         \
    Add another manager, or demote one of the two.";

/// `GET /info`. Finding the holder of the floating IP can take seconds, so the client must ask for it.
/// The node's warnings need a run of `nft`, so the client may skip them.
pub(super) fn info(engine: &dyn Engine, query: &Query) -> Result<Reply, ApiError> {
    let host = engine.host_info();
    let mut info = base_info(host);
    engine.images().describe_registries(&mut info.registry_config);
    if engine.applies_apparmor() {
        info.security_options.insert(0, "name=apparmor".to_owned());
    }
    info.name = engine.hostname();
    info.debug = log::max_level() >= log::LevelFilter::Debug;
    info.images = engine.images().list().len() as u64;
    if !query.flag("skipNodeWarnings") {
        info.warnings.extend(engine.warnings().iter().map(|it| format!("WARNING: {}", it.text)));
    }
    count_containers(&mut info, engine);
    match engine.swarm() {
        SwarmState::Active { node, manager: true, .. } => {
            info.id = node.to_string();
            // The full response waits for a leader, and then explains why there is none.
            let no_leader = RequestError::Refused(CommandError::NotLeader { leader: None });
            let view = match query.flag("skipNodeWarnings") {
                true => engine.view_if_quorum().and_then(|view| view.ok_or(no_leader)),
                false => engine.view(),
            };
            match view {
                Ok(view) => {
                    info.swarm = swarm(engine, &view);
                    if query.flag("floatingIpHolder") {
                        info.swarm.floating_ip_holder = super::floating_ip::holder(engine, &view);
                    }
                    info.warnings.extend_from_slice(&info.swarm.warnings);
                    let problems = problems::lines(&view);
                    info.warnings.extend(problems.iter().map(|(_, it)| format!("WARNING: {it}")));
                }
                // There may be no leader. Still report the local information.
                Err(failure) => {
                    info.swarm = local_swarm_info(engine, node)?;
                    info.swarm.control_available = true;
                    info.swarm.error = failure.problem();
                }
            }
        }
        SwarmState::Active { node, manager: false, .. } => {
            info.id = node.to_string();
            info.swarm = local_swarm_info(engine, node)?;
        }
        SwarmState::Inactive => info.swarm.local_node_state = Membership::Inactive,
        SwarmState::Locked => info.swarm.local_node_state = Membership::Locked,
    }
    Ok(Reply::json(&info))
}

/// The host information that does not depend on swarm membership.
fn base_info(host: &HostInfo) -> Info {
    let strings = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
    let description = &host.description;
    let index = IndexConfig {
        name: "docker.io".to_owned(),
        mirrors: Vec::new(),
        secure: true,
        official: true,
    };
    Info {
        driver: "overlayfs".to_owned(),
        plugins: Plugins {
            volume: strings(convert::node::VOLUME_DRIVERS),
            network: strings(convert::node::NETWORK_DRIVERS),
            authorization: Vec::new(),
            log: strings(convert::node::LOG_DRIVERS),
        },
        memory_limit: host.can_limit("memory"),
        swap_limit: host.can_limit("swap"),
        cpu_cfs_period: host.can_limit("cpu"),
        cpu_cfs_quota: host.can_limit("cpu"),
        cpu_shares: host.can_limit("cpu"),
        cpu_set: host.can_limit("cpuset"),
        pids_limit: host.can_limit("pids"),
        ipv4_forwarding: true,
        // skep does not use bridge netfilter, but clients print a warning if these are false.
        bridge_nf_iptables: true,
        bridge_nf_ip6tables: true,
        oom_kill_disable: host.cgroup_version == "1" && host.can_limit("memory"),
        logging_driver: "json-file".to_owned(),
        cgroup_driver: "cgroupfs".to_owned(),
        cgroup_version: host.cgroup_version.clone(),
        kernel_version: host.kernel.clone(),
        operating_system: host.os.clone(),
        os_type: "linux".to_owned(),
        architecture: host.machine.clone(),
        index_server_address: INDEX_SERVER.to_owned(),
        registry_config: RegistryConfig {
            insecure_registry_cidrs: strings(&["::1/128", "127.0.0.0/8"]),
            index_configs: BTreeMap::from([("docker.io".to_owned(), index)]),
            mirrors: Vec::new(),
        },
        ncpu: convert::int(description.nano_cpus / 1_000_000_000),
        mem_total: convert::int(description.memory_bytes),
        generic_resources: description.generic.iter().map(convert::node::generic).collect(),
        docker_root_dir: host.data_root.clone(),
        labels: description.engine_labels.iter().map(|(k, v)| format!("{k}={v}")).collect(),
        server_version: description.engine_version.clone(),
        runtimes: BTreeMap::from([("runc".to_owned(), Runtime { path: "runc".to_owned() })]),
        default_runtime: "runc".to_owned(),
        init_binary: "skep".to_owned(),
        // Clients report a mismatch between the two, and skep accepts any working runc.
        runc_commit: Commit { id: host.runc.clone(), expected: host.runc.clone() },
        security_options: strings(&["name=seccomp,profile=builtin"]),
        // Containers keep running while the daemon is stopped.
        live_restore_enabled: true,
        ..Info::default()
    }
}

fn count_containers(info: &mut Info, engine: &dyn Engine) {
    match container::list_local(engine).map(|all| container::listed(&all)) {
        Ok(containers) => {
            info.containers = containers.len() as u64;
            info.containers_running =
                containers.iter().filter(|it| it.pid.is_some()).count() as u64;
            info.containers_stopped = info.containers - info.containers_running;
        }
        Err(error) => info.warnings.push(format!("WARNING: {error}")),
    }
}

/// The swarm information that a node has without a manager.
fn local_swarm_info(engine: &dyn Engine, node: NodeId) -> Result<SwarmInfo, ApiError> {
    let NodeAddresses { address, managers } = engine.worker_addresses()?;
    let peer = |it: ManagerAddress| Peer { node_id: it.node.to_string(), addr: it.address };
    Ok(SwarmInfo {
        node_id: node.to_string(),
        node_addr: address,
        local_node_state: Membership::Active,
        remote_managers: managers.into_iter().map(peer).collect(),
        ..SwarmInfo::default()
    })
}

fn swarm(engine: &dyn Engine, view: &View) -> SwarmInfo {
    let cluster = view.cluster.as_ref().map(|cluster| {
        let swarm_json = convert::swarm::swarm(cluster, view.dispatcher);
        let trust = engine.tokens().and_then(|tokens| Ok((tokens, engine.unlock_key()?)));
        match trust {
            Ok((tokens, key)) => super::swarm::with_trust(swarm_json, &tokens, key.is_some()),
            // A manager that has just started has not loaded the CA state yet.
            Err(_) => swarm_json,
        }
    });
    let local_node = view.nodes.iter().find(|(node, _)| Some(node.id) == view.node);
    let managers: Vec<_> = view
        .nodes
        .iter()
        .filter_map(|(node, _)| {
            let addr = node.manager.clone()?;
            Some(Peer { node_id: node.id.to_string(), addr })
        })
        .collect();
    SwarmInfo {
        node_id: view.node.map(|id| id.to_string()).unwrap_or_default(),
        node_addr: local_node.map(|(node, _)| node.address.clone()).unwrap_or_default(),
        local_node_state: Membership::Active,
        control_available: true,
        error: Default::default(),
        nodes: view.nodes.len() as u64,
        managers: managers.len() as u64,
        // The client prints these below the host's warnings.
        warnings: if managers.len() == 2 {
            vec![TWO_MANAGERS_WARNING.to_owned()]
        } else {
            Vec::new()
        },
        remote_managers: managers,
        floating_ip_holder: String::new(),
        details: Vec::new(),
        cluster,
    }
}
