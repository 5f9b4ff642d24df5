//! Maps a method and path to an API route. No I/O.

use skep_model::payload::PayloadKind::{self, Config, Secret};

use super::access::Access;

/// Declares [`Route`] from rows of `Variant: access`, so that every route has an access level.
macro_rules! routes {
    ($($(#[$doc:meta])* $name:ident $(($($field:ty),+))?: $access:ident,)*) => {
        /// An API endpoint, with the decoded name or ID from its path.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub(crate) enum Route<'a> {
            $($(#[$doc])* $name $(($($field),+))?,)*
        }

        impl Route<'_> {
            /// The lowest access level whose clients may use this route.
            pub(crate) const fn required_access(&self) -> Access {
                match self {
                    $(Self::$name { .. } => Access::$access,)*
                }
            }
        }
    };
}

routes! {
    /// `/_ping`
    Ping: ReadOnly,
    /// `/version`
    Version: ReadOnly,
    /// `/info`
    Info: ReadOnly,
    /// `/metrics`, which Docker has on a port of its own
    Metrics: ReadOnly,
    /// `/auth`
    Auth: Full,
    /// `/events`
    Events: ReadOnly,
    /// `/system/df`
    DiskUsage: ReadOnly,
    /// `/containers/prune`
    ContainersPrune: Full,
    /// `/build/prune`
    BuildPrune: Full,
    /// `/plugins`
    Plugins: ReadOnly,
    /// `GET /plugins/{name}/json`
    Plugin(&'a str): ReadOnly,
    /// `GET /swarm`
    // The response has the join tokens.
    Swarm: Full,
    /// `/swarm/init`
    SwarmInit: Full,
    /// `/swarm/join`
    SwarmJoin: Full,
    /// `/swarm/update`
    SwarmUpdate: Full,
    /// `/swarm/leave`
    SwarmLeave: Full,
    /// `/swarm/unlock`
    SwarmUnlock: Full,
    /// `GET /swarm/unlockkey`
    SwarmUnlockKey: Full,
    /// `GET /skep/backup`
    Backup: Full,
    /// `GET /skep/store`
    // Only current managers reach the peer socket, and Raft replicates the store to them anyway.
    Store: Peer,
    /// `POST /skep/restore`
    Restore: Full,
    /// `GET /skep/restore`
    RestoreStatus: Full,
    /// `POST /swarm/finalize-upgrade`
    SwarmFinalizeUpgrade: Full,
    /// `/skep/shutdown`, which Docker does not have
    Shutdown: Full,
    /// `/skep/upgrade`, which Docker does not have
    Upgrade: Peer,
    /// `GET /nodes`
    Nodes: ReadOnly,
    /// `GET /nodes/{id}`
    Node(&'a str): ReadOnly,
    /// `POST /nodes/{id}/update`
    NodeUpdate(&'a str): Full,
    /// `DELETE /nodes/{id}`
    NodeRemove(&'a str): Full,
    /// `GET /services`
    Services: ReadOnly,
    /// `/services/create`
    ServiceCreate: Full,
    /// `GET /services/{id}`
    Service(&'a str): ReadOnly,
    /// `/services/{id}/update`
    ServiceUpdate(&'a str): Full,
    /// `DELETE /services/{id}`
    ServiceRemove(&'a str): Full,
    /// `/services/{id}/logs`
    ServiceLogs(&'a str): ReadOnly,
    /// `POST /skep/services/check`, which Docker does not have
    ServiceCheck: Full,
    /// `POST /skep/deploy-plan`, which Docker does not have
    DeployPlan: Full,
    /// `GET /skep/logs`, which Docker does not have
    MergedLogs: ReadOnly,
    /// `GET /tasks`
    Tasks: ReadOnly,
    /// `GET /skep/tasks`, which Docker does not have
    LocalTasks: ReadOnly,
    /// `GET /skep/pulls`, which Docker does not have
    Pulls: ReadOnly,
    /// `GET /tasks/{id}`
    Task(&'a str): ReadOnly,
    /// `/tasks/{id}/logs`
    TaskLogs(&'a str): ReadOnly,
    /// `GET /containers/json`
    Containers: ReadOnly,
    /// `GET /containers/{name}/json`
    Container(&'a str): ReadOnly,
    /// `GET /containers/{name}/logs`
    ContainerLogs(&'a str): ReadOnly,
    /// `POST /containers/{name}/start`
    ContainerStart(&'a str): Peer,
    /// `POST /containers/{name}/stop`
    ContainerStop(&'a str): Peer,
    /// `POST /containers/{name}/restart`
    ContainerRestart(&'a str): Peer,
    /// `POST /containers/{name}/kill`
    ContainerKill(&'a str): Peer,
    /// `POST /containers/{name}/pause`
    ContainerPause(&'a str): Peer,
    /// `POST /containers/{name}/unpause`
    ContainerUnpause(&'a str): Peer,
    /// `POST /containers/{name}/wait`
    ContainerWait(&'a str): Peer,
    /// `GET /containers/{name}/stats`
    ContainerStats(&'a str): ReadOnly,
    /// `GET /containers/{name}/top`
    // The command line of a process often contains the values of its variables.
    ContainerTop(&'a str): Peer,
    /// `GET /skep/usage`, which Docker does not have
    Usage: ReadOnly,
    /// `GET /skep/warnings`, which Docker does not have
    Warnings: ReadOnly,
    /// `GET /skep/check`, which Docker does not have
    CheckMembers: ReadOnly,
    /// `POST /skep/check`
    CheckProbes: Peer,
    /// `GET` or `HEAD /containers/{name}/archive`
    ArchiveGet(&'a str): Peer,
    /// `PUT /containers/{name}/archive`
    ArchivePut(&'a str): Peer,
    /// `POST /containers/{name}/exec`
    ExecCreate(&'a str): Full,
    /// `GET /exec/{id}/json`
    Exec(&'a str): Full,
    /// `POST /exec/{id}/resize`
    ExecResize(&'a str): Full,
    /// `GET /networks`
    Networks: ReadOnly,
    /// `GET /networks/{id}`
    Network(&'a str): ReadOnly,
    /// `/networks/create`
    NetworkCreate: Full,
    /// `/networks/prune`
    NetworksPrune: Full,
    /// `DELETE /networks/{id}`
    NetworkRemove(&'a str): Full,
    /// `GET /secrets`, `GET /configs`
    Payloads(PayloadKind): Full,
    /// `GET /secrets/{id}`, `GET /configs/{id}`
    Payload(PayloadKind, &'a str): Full,
    /// `/secrets/create`, `/configs/create`
    PayloadCreate(PayloadKind): Full,
    /// `/secrets/{id}/update`, `/configs/{id}/update`
    PayloadUpdate(PayloadKind, &'a str): Full,
    /// `DELETE /secrets/{id}`, `DELETE /configs/{id}`
    PayloadRemove(PayloadKind, &'a str): Full,
    /// `/skep/secrets/{id}/compare`, which Docker does not have
    SecretCompare(&'a str): Full,
    /// `POST /skep/registry-auth`, which Docker does not have
    RegistryAuthUpdate: Full,
    /// `DELETE /skep/registry-auth`, which Docker does not have
    RegistryAuthRemove: Full,
    /// `/images/json`
    Images: ReadOnly,
    /// `/images/create`
    ImagePull: Full,
    /// `/images/load`
    ImageLoad: Full,
    /// `POST /skep/layers`, which Docker does not have
    LayerQuery: Full,
    /// `/images/prune`
    ImagesPrune: Full,
    /// `/images/{name}/json`
    Image(&'a str): ReadOnly,
    /// `/images/{name}/history`
    ImageHistory(&'a str): Full,
    /// `/images/{name}/tag`
    ImageTag(&'a str): Full,
    /// `POST /skep/pinned-tag`, which Docker does not have
    PinnedTag: Peer,
    /// `/images/{name}/get`, or `/images/get`
    ImageSave(Option<&'a str>): Peer,
    /// `DELETE /images/{name}`
    ImageRemove(&'a str): Peer,
    /// `/distribution/{name}/json`
    // The lookup uses the cluster's credentials.
    Distribution(&'a str): Full,
    /// `GET /skep/image-variants`, which Docker does not have
    ImageVariants: Full,
    /// `GET /volumes`
    Volumes: ReadOnly,
    /// `/volumes/create`
    VolumeCreate: Full,
    /// `/volumes/prune`
    VolumesPrune: Full,
    /// `GET /volumes/{name}`
    Volume(&'a str): ReadOnly,
    /// `DELETE /volumes/{name}`
    VolumeRemove(&'a str): Peer,
    /// `GET /skep/volumes/{name}/archive`, which Docker does not have
    VolumeExport(&'a str): Peer,
    /// `PUT /skep/volumes/{name}/archive`, which Docker does not have
    VolumeImport(&'a str): Peer,
    /// `GET /skep/volumes`, which Docker does not have
    ClusterVolumes: ReadOnly,
    /// `/skep/volumes/{name}/release`, which Docker does not have
    VolumeRelease(&'a str): Full,
    /// `GET /skep/data`, which Docker does not have
    DataStatus: Peer,
    /// `POST /skep/accept-disk`, which Docker does not have
    DiskAccept: Peer,
    /// `PUT /skep/configuration`, which Docker does not have
    ConfigurationMerge: Peer,
    /// `POST /skep/configuration`
    ConfigurationBaseline: Peer,
    /// `POST /skep/bind-claims`, which Docker does not have
    BindClaim: Full,
    /// `POST /skep/volume-transfer`, which managers use to move a volume
    VolumeTransfer: Peer,
    /// `GET /skep/volume-moves`, which Docker does not have
    VolumeMoves: ReadOnly,
    /// `POST /skep/volume-moves`
    VolumeMoveStart: Full,
    /// `DELETE /skep/volume-moves/{volume}`
    VolumeMoveCancel(&'a str): Full,
    /// `GET /skep/standbys`, which Docker does not have
    Standbys: ReadOnly,
    /// `POST /skep/standbys`
    StandbyAdd: Full,
    /// `DELETE /skep/standbys/{id}`
    StandbyRemove(&'a str): Full,
    /// `/skep/standbys/{id}/promote`
    StandbyPromote(&'a str): Full,
    /// `/skep/standbys/{id}/restore`
    StandbyRestore(&'a str): Full,
    /// `GET /skep/restore-points`, which Docker does not have
    RestorePoints: ReadOnly,
    /// `POST /skep/restore-points`
    RestorePointCopy: Peer,
    /// `POST /skep/clear-alarm`, which Docker does not have
    AlarmClear: Peer,
    /// `GET /skep/detached-copies`, which Docker does not have
    DetachedCopies: ReadOnly,
    /// `POST /skep/detached-copies`
    DetachedCopyChange: Peer,
    /// `POST /skep/takeover-plan`, which Docker does not have
    TakeoverPlan: Full,
    /// `GET /skep/project-files`, which Docker does not have
    ProjectFiles: Full,
    /// `POST /skep/project-files`
    ProjectFilesUpdate: Full,
    /// `GET /skep/removed-services`, which Docker does not have
    RemovedServices: Full,
    /// `DELETE /skep/removed-services`
    RemovedServicesForget: Full,
    /// `GET /skep/project`, which Docker does not have
    Project: Full,
    /// `POST /skep/project`
    ProjectUpdate: Full,
    /// `GET /skep/rollout`, which Docker does not have
    Rollout: Full,
    /// `POST /skep/rollout`
    RolloutStart: Full,
    /// `POST /skep/rollout-action`, which Docker does not have
    RolloutAction: Full,
    /// `GET /skep/folder-result`, which Docker does not have
    FolderResult: Full,
    /// `POST /skep/folder-result`
    FolderResultUpdate: Full,
    /// `POST /skep/standby-round`, which Docker does not have
    StandbyRound: Full,
    /// `POST /skep/project-standby`, which Docker does not have
    ProjectStandbyAdd: Full,
    /// A Docker endpoint that skep does not implement.
    Unimplemented: Full,
    /// An unknown path.
    NotFound: ReadOnly,
}

/// First path segments under which Docker has more endpoints than [`Route`] covers.
const DOCKER_PREFIXES: [&str; 16] = [
    "auth",
    "build",
    "commit",
    "containers",
    "distribution",
    "exec",
    "grpc",
    "images",
    "networks",
    "nodes",
    "plugins",
    "services",
    "session",
    "swarm",
    "system",
    "volumes",
];

/// Finds the route of a decoded path without version.
#[must_use]
pub(crate) fn route<'a>(method: &str, path: &'a str) -> Route<'a> {
    let path = path.trim_prefix('/');
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    let archived_volume =
        path.strip_prefix("skep/volumes/").and_then(|rest| name_before(rest, "archive"));
    let found = match method {
        _ if first == "containers" && rest.contains('/') => container(method, rest),
        _ if path == "skep/upgrade" => Some(Route::Upgrade),
        "GET" if archived_volume.is_some() => archived_volume.map(Route::VolumeExport),
        "PUT" if archived_volume.is_some() => archived_volume.map(Route::VolumeImport),
        "PUT" if path == "skep/configuration" => Some(Route::ConfigurationMerge),
        "GET" | "HEAD" => get(method, first, rest),
        "POST" => post(first, rest),
        "DELETE" => delete(first, rest),
        _ => None,
    };
    found.unwrap_or(
        if DOCKER_PREFIXES.contains(&first) && path.len() > first.len() + 1
            || matches!(first, "build" | "commit" | "session" | "grpc")
        {
            Route::Unimplemented
        } else {
            Route::NotFound
        },
    )
}

fn get<'a>(method: &str, first: &str, rest: &'a str) -> Option<Route<'a>> {
    let route = match (first, rest) {
        ("_ping", "") => Route::Ping,
        _ if method == "HEAD" => return None,
        ("version", "") => Route::Version,
        ("info", "") => Route::Info,
        ("metrics", "") => Route::Metrics,
        ("events", "") => Route::Events,
        ("system", "df") => Route::DiskUsage,
        ("plugins", "") => Route::Plugins,
        ("swarm", "") => Route::Swarm,
        ("swarm", "unlockkey") => Route::SwarmUnlockKey,
        ("skep", "backup") => Route::Backup,
        ("skep", "store") => Route::Store,
        ("skep", "restore") => Route::RestoreStatus,
        ("nodes", "") => Route::Nodes,
        ("services", "") => Route::Services,
        ("tasks", "") => Route::Tasks,
        ("skep", "logs") => Route::MergedLogs,
        ("skep", "tasks") => Route::LocalTasks,
        ("skep", "pulls") => Route::Pulls,
        ("skep", "usage") => Route::Usage,
        ("skep", "warnings") => Route::Warnings,
        ("skep", "check") => Route::CheckMembers,
        ("networks", "") => Route::Networks,
        ("volumes", "") => Route::Volumes,
        ("skep", "data") => Route::DataStatus,
        ("skep", "volumes") => Route::ClusterVolumes,
        ("skep", "volume-moves") => Route::VolumeMoves,
        ("skep", "standbys") => Route::Standbys,
        ("skep", "restore-points") => Route::RestorePoints,
        ("skep", "detached-copies") => Route::DetachedCopies,
        ("skep", "project") => Route::Project,
        ("skep", "rollout") => Route::Rollout,
        ("skep", "folder-result") => Route::FolderResult,
        ("skep", "project-files") => Route::ProjectFiles,
        ("skep", "image-variants") => Route::ImageVariants,
        ("skep", "removed-services") => Route::RemovedServices,
        ("images", "json") => Route::Images,
        ("secrets", "") => Route::Payloads(Secret),
        ("configs", "") => Route::Payloads(Config),
        ("secrets", id) => Route::Payload(Secret, id),
        ("configs", id) => Route::Payload(Config, id),
        ("nodes", id) => Route::Node(id),
        ("networks", id) => Route::Network(id),
        ("volumes", name) => Route::Volume(name),
        ("services", rest) => {
            name_before(rest, "logs").map_or(Route::Service(rest), Route::ServiceLogs)
        }
        ("tasks", rest) => name_before(rest, "logs").map_or(Route::Task(rest), Route::TaskLogs),
        ("images", "get") => Route::ImageSave(None),
        ("images", rest) => match rest.rsplit_once('/').filter(|(name, _)| !name.is_empty())? {
            (name, "json") => Route::Image(name),
            (name, "history") => Route::ImageHistory(name),
            (name, "get") => Route::ImageSave(Some(name)),
            _ => return None,
        },
        ("plugins", rest) => Route::Plugin(name_before(rest, "json")?),
        ("containers", "json") => Route::Containers,
        ("exec", rest) => Route::Exec(name_before(rest, "json")?),
        ("distribution", rest) => Route::Distribution(name_before(rest, "json")?),
        _ => return None,
    };
    Some(route)
}

fn post<'a>(first: &str, rest: &'a str) -> Option<Route<'a>> {
    let route = match (first, rest) {
        ("auth", "") => Route::Auth,
        ("swarm", "init") => Route::SwarmInit,
        ("swarm", "join") => Route::SwarmJoin,
        ("swarm", "update") => Route::SwarmUpdate,
        ("swarm", "leave") => Route::SwarmLeave,
        ("swarm", "finalize-upgrade") => Route::SwarmFinalizeUpgrade,
        ("swarm", "unlock") => Route::SwarmUnlock,
        ("skep", "restore") => Route::Restore,
        ("skep", "shutdown") => Route::Shutdown,
        ("skep", "volume-transfer") => Route::VolumeTransfer,
        ("skep", "check") => Route::CheckProbes,
        ("skep", "services/check") => Route::ServiceCheck,
        ("skep", "deploy-plan") => Route::DeployPlan,
        ("services", "create") => Route::ServiceCreate,
        ("images", "create") => Route::ImagePull,
        ("images", "load") => Route::ImageLoad,
        ("build", "prune") => Route::BuildPrune,
        ("containers", "prune") => Route::ContainersPrune,
        ("images", "prune") => Route::ImagesPrune,
        ("images", rest) => Route::ImageTag(name_before(rest, "tag")?),
        ("networks", "create") => Route::NetworkCreate,
        ("networks", "prune") => Route::NetworksPrune,
        ("volumes", "create") => Route::VolumeCreate,
        ("volumes", "prune") => Route::VolumesPrune,
        ("secrets", "create") => Route::PayloadCreate(Secret),
        ("configs", "create") => Route::PayloadCreate(Config),
        ("secrets", rest) => Route::PayloadUpdate(Secret, name_before(rest, "update")?),
        ("configs", rest) => Route::PayloadUpdate(Config, name_before(rest, "update")?),
        ("skep", "registry-auth") => Route::RegistryAuthUpdate,
        ("skep", "accept-disk") => Route::DiskAccept,
        ("skep", "bind-claims") => Route::BindClaim,
        ("skep", "configuration") => Route::ConfigurationBaseline,
        ("skep", "volume-moves") => Route::VolumeMoveStart,
        ("skep", "standbys") => Route::StandbyAdd,
        ("skep", "restore-points") => Route::RestorePointCopy,
        ("skep", "clear-alarm") => Route::AlarmClear,
        ("skep", "detached-copies") => Route::DetachedCopyChange,
        ("skep", "project") => Route::ProjectUpdate,
        ("skep", "rollout") => Route::RolloutStart,
        ("skep", "rollout-action") => Route::RolloutAction,
        ("skep", "folder-result") => Route::FolderResultUpdate,
        ("skep", "standby-round") => Route::StandbyRound,
        ("skep", "project-standby") => Route::ProjectStandbyAdd,
        ("skep", "project-files") => Route::ProjectFilesUpdate,
        ("skep", "layers") => Route::LayerQuery,
        ("skep", "pinned-tag") => Route::PinnedTag,
        ("skep", "takeover-plan") => Route::TakeoverPlan,
        ("skep", rest) if rest.starts_with("standbys/") => {
            match rest.strip_prefix("standbys/")?.split_once('/')? {
                (id, "promote") => Route::StandbyPromote(id),
                (id, "restore") => Route::StandbyRestore(id),
                _ => return None,
            }
        }
        ("skep", rest) if rest.starts_with("secrets/") => {
            Route::SecretCompare(name_before(rest.strip_prefix("secrets/")?, "compare")?)
        }
        ("skep", rest) => {
            Route::VolumeRelease(name_before(rest.strip_prefix("volumes/")?, "release")?)
        }
        ("services", rest) => Route::ServiceUpdate(name_before(rest, "update")?),
        ("nodes", rest) => Route::NodeUpdate(name_before(rest, "update")?),
        ("exec", rest) => Route::ExecResize(name_before(rest, "resize")?),
        _ => return None,
    };
    Some(route)
}

/// The routes of one container. `rest` is `NAME/ACTION`.
fn container<'a>(method: &str, rest: &'a str) -> Option<Route<'a>> {
    let (name, action) = rest.rsplit_once('/').filter(|(name, _)| !name.is_empty())?;
    let route = match (method, action) {
        ("GET", "json") => Route::Container(name),
        ("GET", "logs") => Route::ContainerLogs(name),
        ("GET", "stats") => Route::ContainerStats(name),
        ("GET", "top") => Route::ContainerTop(name),
        ("GET" | "HEAD", "archive") => Route::ArchiveGet(name),
        ("PUT", "archive") => Route::ArchivePut(name),
        ("POST", "exec") => Route::ExecCreate(name),
        ("POST", "start") => Route::ContainerStart(name),
        ("POST", "stop") => Route::ContainerStop(name),
        ("POST", "restart") => Route::ContainerRestart(name),
        ("POST", "pause") => Route::ContainerPause(name),
        ("POST", "unpause") => Route::ContainerUnpause(name),
        ("POST", "wait") => Route::ContainerWait(name),
        ("POST", "kill") => Route::ContainerKill(name),
        _ => return None,
    };
    Some(route)
}

fn delete<'a>(first: &str, rest: &'a str) -> Option<Route<'a>> {
    let route = match (first, rest) {
        (_, "") => return None,
        ("services", id) => Route::ServiceRemove(id),
        ("nodes", id) => Route::NodeRemove(id),
        ("networks", id) => Route::NetworkRemove(id),
        ("secrets", id) => Route::PayloadRemove(Secret, id),
        ("configs", id) => Route::PayloadRemove(Config, id),
        ("skep", "registry-auth") => Route::RegistryAuthRemove,
        ("skep", "removed-services") => Route::RemovedServicesForget,
        ("skep", rest) if rest.starts_with("volume-moves/") => {
            Route::VolumeMoveCancel(rest.strip_prefix("volume-moves/")?)
        }
        ("skep", rest) => Route::StandbyRemove(rest.strip_prefix("standbys/")?),
        ("volumes", name) => Route::VolumeRemove(name),
        ("images", name) => Route::ImageRemove(name),
        _ => return None,
    };
    Some(route)
}

/// The part before `/LAST`. It may contain slashes, as image names do; for other objects such a
/// name produces a "not found" error.
fn name_before<'a>(rest: &'a str, last: &str) -> Option<&'a str> {
    rest.strip_suffix(last)?.strip_suffix('/').filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn routes() {
        for (method, path, expected) in [
            ("HEAD", "/_ping", Route::Ping),
            ("GET", "/_ping", Route::Ping),
            ("HEAD", "/info", Route::NotFound),
            ("GET", "/metrics", Route::Metrics),
            ("GET", "/services", Route::Services),
            ("GET", "/services/web", Route::Service("web")),
            ("GET", "/services/a/b", Route::Service("a/b")),
            ("DELETE", "/services/a/b", Route::ServiceRemove("a/b")),
            ("DELETE", "/services/", Route::NotFound),
            ("POST", "/services/a/b/update", Route::ServiceUpdate("a/b")),
            ("GET", "/services/create", Route::Service("create")),
            ("POST", "/services/create", Route::ServiceCreate),
            ("POST", "/skep/shutdown", Route::Shutdown),
            ("GET", "/skep/shutdown", Route::NotFound),
            ("GET", "/skep/volumes", Route::ClusterVolumes),
            ("POST", "/skep/volumes/data/release", Route::VolumeRelease("data")),
            ("POST", "/skep/volumes//srv/a/release", Route::VolumeRelease("/srv/a")),
            ("POST", "/skep/volumes//release", Route::NotFound),
            ("GET", "/swarm/unlockkey", Route::SwarmUnlockKey),
            ("POST", "/swarm/unlock", Route::SwarmUnlock),
            ("POST", "/services/web/update", Route::ServiceUpdate("web")),
            ("GET", "/services/web/logs", Route::ServiceLogs("web")),
            ("POST", "/networks/create", Route::NetworkCreate),
            ("POST", "/networks/front/connect", Route::Unimplemented),
            ("DELETE", "/networks/front", Route::NetworkRemove("front")),
            ("GET", "/images/json", Route::Images),
            ("GET", "/images/localhost:5000/a/b:1/json", Route::Image("localhost:5000/a/b:1")),
            ("GET", "/images/get", Route::ImageSave(None)),
            ("GET", "/images/a/get/get", Route::ImageSave(Some("a/get"))),
            ("GET", "/images/a/b/history", Route::ImageHistory("a/b")),
            ("POST", "/images/a/b/tag", Route::ImageTag("a/b")),
            ("DELETE", "/images/a/b", Route::ImageRemove("a/b")),
            ("GET", "/distribution/a/b/json", Route::Distribution("a/b")),
            ("POST", "/containers/x/attach", Route::Unimplemented),
            ("GET", "/containers/json", Route::Containers),
            ("POST", "/containers//web.1/kill", Route::ContainerKill("/web.1")),
            ("GET", "/containers/web.1/kill", Route::Unimplemented),
            ("GET", "/containers/web.1.x/json", Route::Container("web.1.x")),
            ("POST", "/containers/web.1/exec", Route::ExecCreate("web.1")),
            ("GET", "/exec/ab/json", Route::Exec("ab")),
            ("POST", "/exec/ab/resize", Route::ExecResize("ab")),
            ("GET", "/secrets", Route::Payloads(Secret)),
            ("POST", "/configs/create/update", Route::PayloadUpdate(Config, "create")),
            ("POST", "/skep/secrets/key/compare", Route::SecretCompare("key")),
            ("GET", "/services/", Route::Services),
            ("PUT", "/nope", Route::NotFound),
            ("GET", "/nope", Route::NotFound),
            ("GET", "", Route::NotFound),
            ("GET", "//", Route::NotFound),
        ] {
            assert_eq!(route(method, path), expected, "{method} {path}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_paths_do_not_panic(method in "GET|POST|DELETE|HEAD|[A-Z]{0,5}", path in ".{0,80}") {
            for path in [path.clone(), format!("/services/{path}"), format!("/images/{path}/json")] {
                prop_assert_eq!(route(&method, &path), route(&method, &path));
            }
        }
    }
}
