//! Describes this node: its host, its problems and its counters.

use std::sync::Arc;
use std::time::Duration;

use skep_host::dataplane::{Dataplane, DataplaneConfig};
use skep_host::install::prerequisites;
use skep_host::net::Net;
use skep_host::net::{address, connection_limits};
use skep_host::pki::Credentials;
use skep_host::{floating_ip, usage};
use skep_logic::image_gc;
use skep_logic::worker::io::RefusedPort;
use skep_model::engine::diagnosis::{
    KIND_CLONE, KIND_DAMAGED_DATA, KIND_DISK, KIND_KILL_SWITCH, KIND_MEMORY_LIMIT, KIND_NETWORK,
    KIND_NO_MANAGER, KIND_OTHER, KIND_OUTDATED_COPY, KIND_PORT, KIND_SITE, KIND_STALLED, Warning,
};
use skep_model::engine::usage::Usage;
use skep_model::node::Role;
use skep_model::problem::Problem;
use skep_model::protocol::control::DataplaneStats;
use skep_model::protocol::route::ListenKey;
pub use skep_os::time_zone::zone_rule;

use super::containers::LocalContainers;
use super::diagnosis::Diagnosis;
use super::images::Images;
use super::membership::Membership;
use super::upgrade::Upgrader;
use crate::defects;
use crate::error::RequestError;
use crate::event_log::EventLog;
use crate::handle::{Handle, SwarmState};
use crate::node_info::HostInfo;
use crate::requests::Request;
use crate::status::NodeStatus;
use crate::storage::identity::Identity;

/// Timeout for each source of metrics. Together they stay below Prometheus's default of 10 s.
const METRICS_TIMEOUT_SECS: u64 = 2;

/// How long the warnings wait for the list of tasks. Clients wait 2 s for them.
const TASKS_TIMEOUT_SECS: u64 = 1;

/// A container that stays paused for longer is reported.
const PAUSE_MINUTES_MAX: u64 = 5;

/// This node, whether or not it is in a swarm.
pub trait LocalNode {
    /// Information about this host and daemon.
    fn host_info(&self) -> &HostInfo;

    /// The current name of this host.
    fn hostname(&self) -> String {
        self.host_info().description.hostname.clone()
    }

    /// Whether new containers get the default AppArmor profile.
    fn applies_apparmor(&self) -> bool;

    /// Current warnings about this node.
    fn warnings(&self) -> Vec<Warning>;

    /// Diagnoses this node for a manager. `None` if the engine has no host.
    fn diagnosis(&self) -> Option<Diagnosis<'_>>;

    /// Upgrades this node for a manager. `None` if the engine has no host.
    fn upgrader(&self) -> Option<Upgrader<'_>>;

    /// The local state of this node's worker and manager, for metrics.
    ///
    /// # Errors
    /// If this node is in no swarm, or the event loop does not respond promptly.
    fn status(&self) -> Result<NodeStatus, RequestError>;

    /// The counters of this node's proxy; `None` if no proxy is needed.
    ///
    /// # Errors
    /// If the proxy does not respond.
    fn proxy_stats(&self) -> Result<Option<DataplaneStats>, RequestError>;

    /// The recent events of this node.
    fn events(&self) -> &Arc<EventLog>;

    /// The images of this node.
    fn images(&self) -> Images<'_>;

    /// The host's resource usage, without containers.
    fn usage(&self) -> Usage {
        usage::node::usage(self.host_info().data_root.as_ref())
    }
}

impl Handle {
    /// Why no other node can connect, if this host has lost the address of its cluster ports.
    fn missing_listen_address(&self) -> Option<Problem> {
        let identity = Identity::read(self.shared.host.data.path()).ok()??;
        let ip = identity.listen_ip().filter(|ip| !address::can_bind(*ip))?;
        let problem = Problem::new(format!(
            "the cluster's ports listen on {ip}, but this host does not have that address"
        ));
        Some(match identity.new_listen_address() {
            Some(new) => {
                problem.mention(format!("to listen on {}, run", new.ip()), "systemctl restart skep")
            }
            None => problem
                .mention("bring its interface up, or run", "skep leave --force")
                .advise(" and join again"),
        })
    }

    fn storage_warnings(&self) -> Vec<Warning> {
        let SwarmState::Active { node, manager, .. } = self.swarm() else {
            return defects::warnings(&self.shared.host, None, &[]);
        };
        let request = |reply_tx| Request::LocalTasks { reply_tx };
        let tasks = self.send_request_with_timeout(TASKS_TIMEOUT_SECS, request).unwrap_or_default();
        let role = if manager { Role::Manager } else { Role::Worker };
        defects::warnings(&self.shared.host, Some((node, role)), &tasks)
    }

    /// Describes the containers that stay paused, and the pulls that hang.
    fn stalls(&self) -> Vec<Problem> {
        let paused = self.runtime().paused_for(Duration::from_secs(PAUSE_MINUTES_MAX * 60));
        let tasks = if paused.is_empty() { Ok(Vec::new()) } else { self.local_tasks() };
        let paused = tasks.into_iter().flatten().filter(|it| paused.contains(&it.id)).map(|task| {
            let name = task.display_name();
            Problem::new(format!(
                "container {name} has been paused for over {PAUSE_MINUTES_MAX} minutes"
            ))
            .about(&task.service_name)
            .mention("resume it with", format!("skep unpause {name}"))
            .advise(", or stop it")
        });
        let pulls = self.shared.host.images.stalled_pulls().into_iter().map(|image| {
            Problem::new(format!(
                "the pull of {image} makes no progress: check this node's network and the registry"
            ))
        });
        paused.chain(pulls).collect()
    }
}

fn port_warning(RefusedPort { key, reason, .. }: RefusedPort) -> Warning {
    let text = format!("port {key} is not published on this node: {reason}");
    let port = ListenKey::any(key.port, key.protocol).to_string();
    Warning { port, reason, ..Warning::new(KIND_PORT, text) }
}

fn kill_switch_warning(service: String) -> Warning {
    let cause = format!(
        "the kill switch of service {service} blocks the containers that share its network, and it \
         has had no tunnel so far"
    );
    let problem = Problem::new(cause)
        .about(&service)
        .mention("check", format!("skep service logs {service}"))
        .advise(", or if it is no VPN client, deploy it with 'x-skep: {kill_switch: false}'")
        .advise(" (for 'skep run': --label skep.kill-switch=false)");
    Warning { service, ..Warning::new(KIND_KILL_SWITCH, problem) }
}

impl LocalNode for Handle {
    fn host_info(&self) -> &HostInfo {
        &self.shared.host.info
    }

    fn hostname(&self) -> String {
        skep_os::hostname::read()
    }

    fn applies_apparmor(&self) -> bool {
        self.runtime().applies_apparmor()
    }

    fn warnings(&self) -> Vec<Warning> {
        let refused = self.shared.refused_ports.read().clone();
        // The user may just have freed a port.
        let rebind = self.shared.host.rebind.lock().clone().filter(|_| !refused.is_empty());
        let refused = rebind.and_then(|rebind| rebind()).unwrap_or(refused);
        let ports = refused.into_iter().map(port_warning);
        let refusal = self.shared.session_rejection.read().clone();
        let disk = self.shared.host.images.disk_space().ok().and_then(image_gc::warning);
        let network = self.shared.host.net.warnings();
        let floating_ip = floating_ip::read_warning(&self.shared.host.proxy_config.exec_root);
        let network =
            network.into_iter().chain(floating_ip).map(|text| Warning::new(KIND_NETWORK, text));
        let config = self.shared.host.config_warnings.iter().cloned();
        let other = refusal.into_iter().chain(self.runtime().apparmor_warning()).chain(config);
        let other = other.map(|text| Warning::new(KIND_OTHER, text));
        let outdated = self.data_store().volumes().set_superseded_aside(self.runtime()).into_iter();
        let other = other.chain(outdated.map(|text| Warning::new(KIND_OUTDATED_COPY, text)));
        let damaged = self.data_store().standbys().background_verifier().alarms().into_iter();
        let other = other.chain(damaged.map(|problem| Warning::new(KIND_DAMAGED_DATA, problem)));
        let disk = disk.map(|text| Warning::new(KIND_DISK, text));
        let memory = (!self.host_info().can_limit("memory"))
            .then(|| Warning::new(KIND_MEMORY_LIMIT, prerequisites::memory_warning()));
        let blocked =
            self.shared.host.net.owners_without_tunnel().into_iter().map(kill_switch_warning);
        let stalled = self.stalls().into_iter().map(|text| Warning::new(KIND_STALLED, text));
        let limits = connection_limits::warnings(&self.shared.host.proxy_config.exec_root);
        let limits = limits.chain(self.missing_listen_address());
        let outage = self.shared.host.outage.problem().map(|it| Warning::new(KIND_NO_MANAGER, it));
        let clones = self.shared.clones().into_iter().map(|it| Warning::new(KIND_CLONE, it));
        self.storage_warnings()
            .into_iter()
            .chain(self.shared.site_problem().map(|it| Warning::new(KIND_SITE, it)))
            .chain(outage)
            .chain(clones)
            .chain(network)
            .chain(limits.map(|problem| Warning::new(KIND_OTHER, problem)))
            .chain(ports)
            .chain(blocked)
            .chain(stalled)
            .chain(other)
            .chain(disk)
            .chain(memory)
            .collect()
    }

    fn diagnosis(&self) -> Option<Diagnosis<'_>> {
        Some(Diagnosis(self))
    }

    fn upgrader(&self) -> Option<Upgrader<'_>> {
        Some(Upgrader(self))
    }

    fn status(&self) -> Result<NodeStatus, RequestError> {
        let request = |reply_tx| Request::Status { reply_tx };
        let status = self.send_request_with_timeout(METRICS_TIMEOUT_SECS, request)?;
        let credentials =
            Credentials::read_summary(self.shared.host.data.path()).map_err(RequestError::host)?;
        let certificate_expiry = credentials.map(|it| it.verified.validity.not_after);
        Ok(NodeStatus { certificate_expiry, ..status })
    }

    fn proxy_stats(&self) -> Result<Option<DataplaneStats>, RequestError> {
        let timeout = Duration::from_secs(METRICS_TIMEOUT_SECS);
        let config = DataplaneConfig { timeout, ..self.shared.host.proxy_config.clone() };
        let mut stats = Dataplane::read_stats(config).map_err(RequestError::host)?;
        if let Some(DataplaneStats { totals, .. }) = &mut stats {
            // The kernel may lack `nf_conntrack_netlink`. The other metrics are still of use.
            let warn = |err: &_| log::debug!("the metrics omit the direct path: {err}");
            let (tcp, udp) = Net::count_direct_flows().inspect_err(warn).unwrap_or_default();
            (totals.flows, totals.sessions) = (totals.flows + tcp, totals.sessions + udp);
        }
        Ok(stats)
    }

    fn events(&self) -> &Arc<EventLog> {
        &self.shared.host.event_log
    }

    fn images(&self) -> Images<'_> {
        Images { store: &self.shared.host.images, node: Some(self) }
    }
}
