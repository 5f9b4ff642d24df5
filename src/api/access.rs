//! Which routes the clients of each socket may use.

use super::errors::ApiError;
use super::router::Route;

/// The rights of a socket's clients. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// Proxies and monitors. They get no credentials, no files and no control.
    ReadOnly,
    /// Requests that a manager forwards. They also control this node's containers and volumes, and
    /// can upgrade it.
    Peer,
    Full,
}

impl Access {
    /// The part of a limit that these clients may use. The rest is reserved for higher levels.
    pub(crate) const fn share_of(self, limit: usize) -> usize {
        match self {
            Self::ReadOnly => limit - limit / 4,
            Self::Peer => limit - limit / 8,
            Self::Full => limit,
        }
    }

    /// Fails with 403 if these clients may not use the route.
    pub(crate) fn check(self, method: &str, path: &str, route: &Route<'_>) -> Result<(), ApiError> {
        if self >= required(route) {
            return Ok(());
        }
        let text = match self {
            Self::ReadOnly => "on the read-only socket: mount /var/run/docker.sock for full access",
            Self::Peer | Self::Full => "from another node: run the command on this node",
        };
        Err(ApiError::new(403, format!("{method} {path} is not allowed {text}")))
    }
}

/// The match has no wildcard, so that every new route gets a decision.
#[expect(clippy::too_many_lines, reason = "one line per route")]
const fn required(route: &Route<'_>) -> Access {
    match route {
        Route::Ping
        | Route::Version
        | Route::Info
        | Route::Metrics
        | Route::Events
        | Route::DiskUsage
        | Route::Plugins
        | Route::Plugin(_)
        | Route::Nodes
        | Route::Node(_)
        | Route::Services
        | Route::Service(_)
        | Route::ServiceLogs(_)
        | Route::MergedLogs
        | Route::Tasks
        | Route::LocalTasks
        | Route::Pulls
        | Route::Task(_)
        | Route::TaskLogs(_)
        | Route::Containers
        | Route::Container(_)
        | Route::ContainerLogs(_)
        | Route::ContainerStats(_)
        | Route::ContainerTop(_)
        | Route::Usage
        | Route::Warnings
        | Route::CheckMembers
        | Route::Networks
        | Route::Network(_)
        | Route::Images
        | Route::Image(_)
        | Route::Volumes
        | Route::Volume(_)
        | Route::ClusterVolumes
        | Route::VolumeMoves
        | Route::Standbys
        | Route::RestorePoints
        | Route::DetachedCopies
        | Route::NotFound => Access::ReadOnly,

        // Only current managers reach this socket, and Raft replicates the store to them anyway.
        Route::Store
        | Route::ArchiveGet(_)
        | Route::ArchivePut(_)
        | Route::CheckProbes
        | Route::Upgrade
        | Route::DataStatus
        | Route::VolumeRemove(_)
        | Route::VolumeTransfer
        | Route::RestorePointCopy
        | Route::DetachedCopyChange
        | Route::VolumeExport(_)
        | Route::VolumeImport(_)
        | Route::ContainerStart(_)
        | Route::ContainerStop(_)
        | Route::ContainerRestart(_)
        | Route::ContainerPause(_)
        | Route::ContainerUnpause(_)
        | Route::ContainerWait(_)
        | Route::ContainerKill(_) => Access::Peer,

        // `GET /swarm` has the join tokens, and `/distribution` uses the cluster's credentials.
        Route::Swarm
        | Route::SwarmUnlockKey
        | Route::Backup
        | Route::Restore
        | Route::RestoreStatus
        | Route::TakeoverPlan
        | Route::ProjectFiles
        | Route::ProjectFilesUpdate
        | Route::Distribution(_)
        | Route::Payloads(_)
        | Route::Payload(..)
        | Route::Auth
        | Route::SwarmInit
        | Route::SwarmJoin
        | Route::SwarmUpdate
        | Route::SwarmLeave
        | Route::SwarmUnlock
        | Route::SwarmFinalizeUpgrade
        | Route::Shutdown
        | Route::NodeUpdate(_)
        | Route::NodeRemove(_)
        | Route::ServiceCreate
        | Route::ServiceUpdate(_)
        | Route::ServiceRemove(_)
        | Route::ServiceCheck
        | Route::DeployPlan
        | Route::ExecCreate(_)
        | Route::Exec(_)
        | Route::ExecResize(_)
        | Route::NetworkCreate
        | Route::NetworksPrune
        | Route::NetworkRemove(_)
        | Route::PayloadCreate(_)
        | Route::PayloadUpdate(..)
        | Route::PayloadRemove(..)
        | Route::SecretCompare(_)
        | Route::RegistryAuthUpdate
        | Route::RegistryAuthRemove
        | Route::ImagePull
        | Route::ImageLoad
        | Route::ImageSave(_)
        | Route::ImageHistory(_)
        | Route::ImageTag(_)
        | Route::ImagesPrune
        | Route::ContainersPrune
        | Route::BuildPrune
        | Route::ImageRemove(_)
        | Route::VolumeCreate
        | Route::VolumesPrune
        | Route::BindClaim
        | Route::VolumeRelease(_)
        | Route::StandbyAdd
        | Route::StandbyRemove(_)
        | Route::StandbyPromote(_)
        | Route::StandbyRestore(_)
        | Route::VolumeMoveStart
        | Route::VolumeMoveCancel(_)
        | Route::Unimplemented => Access::Full,
    }
}
