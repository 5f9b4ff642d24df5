//! This node's part of `skep upgrade --cluster`: reports its installation, and accepts a release.

use std::io::Read;
use std::path::Path;

use skep_base::error_chain;
use skep_host::install::installed::{self, InstalledError, RunningDaemon};
pub use skep_host::install::staging::ReleaseFile;
use skep_host::install::staging::{self, Staging};
use skep_host::install::upgrade;
use skep_model::engine::upgrade::NodeUpgrade;
use skep_model::image::digest::Digest;

use super::cluster::Cluster;
use super::containers::LocalContainers;
use super::membership::Membership;
use super::node::LocalNode;
use crate::config::{Config, daemon_flags};
use crate::error::RequestError;
use crate::handle::{Handle, SwarmState};

/// Upgrades this node for the API.
#[derive(Clone, Copy, Debug)]
pub struct Upgrader<'a>(pub(crate) &'a Handle);

impl<'a> Upgrader<'a> {
    pub fn status(self) -> Result<NodeUpgrade, RequestError> {
        let has_session = self.0.status().is_ok_and(|status| status.has_session);
        let is_connected =
            has_session && (!self.is_manager() || matches!(self.0.view_if_quorum(), Ok(Some(_))));
        let Some(error) = self.staging().last_error() else {
            return Ok(NodeUpgrade { is_busy: true, is_connected, ..NodeUpgrade::default() });
        };
        let binary = staging::digest_of_file(Path::new("/proc/self/exe"));
        let mut tasks = self.0.local_tasks()?;
        tasks.retain(|task| {
            task.stops_on_disconnect()
                && !task.has_extended_lease()
                && !task.status.state.is_terminal()
        });
        Ok(NodeUpgrade {
            is_busy: false,
            is_connected,
            target: target(std::env::consts::ARCH, &self.0.host_info().machine).to_owned(),
            binary: binary.map_err(RequestError::Host)?.to_string(),
            package_version: installed::package_version(self.staging().program).unwrap_or_default(),
            // Staging reports these errors, and so stops the upgrade of all nodes.
            refusal: self.refusal().ok().flatten().unwrap_or_default().to_owned(),
            error,
            short_leases: tasks.iter().map(|task| task.service_name.to_string()).collect(),
        })
    }

    pub fn stage(self, file: ReleaseFile<'_>, body: &mut dyn Read) -> Result<(), RequestError> {
        self.check_allowed()?;
        self.staging().stage(file, body).map_err(RequestError::Host)
    }

    pub fn start(self, binary: Digest) -> Result<(), RequestError> {
        self.check_allowed()?;
        let key = if self.is_manager() { self.0.unlock_key()? } else { None };
        log::info!("a manager is upgrading this node to the binary {binary}");
        let key = key.map(|key| key.to_string()).unwrap_or_default();
        self.staging().start(binary, &key).map_err(RequestError::Host)
    }

    pub fn discard(self) -> Result<(), RequestError> {
        self.staging().discard().map_err(RequestError::Host)
    }

    pub fn is_manager(self) -> bool {
        matches!(self.0.swarm(), SwarmState::Active { manager: true, .. })
    }

    fn check_allowed(self) -> Result<(), RequestError> {
        let refusal = self.refusal().map_err(RequestError::Host)?;
        refusal.map_or(Ok(()), |reason| Err(RequestError::Invalid(reason.into())))
    }

    /// Reads the configuration file again, so that opting out needs no restart.
    fn refusal(self) -> Result<Option<&'static str>, String> {
        let args: Vec<String> = std::env::args().collect();
        if !Config::load(daemon_flags(&args)).map_err(|(text, _)| text)?.allows_cluster_upgrade {
            return Ok(Some("its daemon.json has \"cluster-upgrade\": false"));
        }
        let staging = self.staging();
        if let Some(reason) = upgrade::root_obstacle(staging.program, staging.data_root) {
            return Ok(Some(reason));
        }
        match RunningDaemon::find(staging.data_root, |_| staging.exec_root.to_owned()) {
            Ok(_) => Ok(None),
            Err(InstalledError::Unmanaged { .. }) => Ok(Some(
                "its daemon runs under OpenRC, or was started by hand (then stop it first)",
            )),
            Err(error) => Err(error_chain::format(&error)),
        }
    }

    fn staging(self) -> Staging<'a> {
        let host = &self.0.shared.host;
        Staging {
            program: &host.proxy_config.binary,
            socket: &host.socket,
            data_root: host.data.path(),
            exec_root: &host.proxy_config.exec_root,
        }
    }
}

/// The release target for this binary's architecture and `uname -m`.
fn target(architecture: &'static str, machine: &str) -> &'static str {
    match (architecture, machine) {
        ("arm", "armv6l") => "armv6",
        ("arm", _) => "armv7",
        _ => architecture,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_32_bit_system_on_a_64_bit_kernel_keeps_its_target() {
        for (architecture, machine, expected) in [
            ("arm", "armv6l", "armv6"),
            ("arm", "armv7l", "armv7"),
            ("arm", "aarch64", "armv7"),
            ("aarch64", "aarch64", "aarch64"),
        ] {
            assert_eq!(super::target(architecture, machine), expected);
        }
    }
}
