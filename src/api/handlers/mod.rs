//! Dispatches requests to handlers, with one module per resource.

mod archive;
mod backup;
mod cluster_volume;
mod configuration;
pub(super) mod container;
mod deploy_plan;
mod detached_copy;
mod diagnosis;
mod disk_usage;
mod events;
mod exec;
mod floating_ip;
mod folder_result;
mod image;
mod image_filter;
mod image_layers;
mod image_save;
mod local;
mod logs;
mod network;
mod node;
mod payload;
pub(super) mod present_image;
mod project;
mod project_files;
mod project_record;
mod prune;
mod registry_auth;
mod rollout;
mod service;
mod service_adoption;
mod service_check;
mod service_data;
mod service_image;
mod service_plan;
mod shared_logs;
pub(super) mod standby;
mod stats;
mod swarm;
mod system;
mod task;
mod top;
mod upgrade;
pub(super) mod usage;
mod volume;
mod volume_archive;
mod volume_elsewhere;
mod volume_move;

use std::sync::Arc;

use skep_base::encoding::{OLDEST_LEVEL, OLDEST_RELEASE};

use super::Api;
use super::errors::ApiError;
use super::request::ApiRequest;
use super::respond::Reply;
use super::router::{Route, route};

/// Refuses skep's own CLI if it is below [`OLDEST_LEVEL`].
fn check_client(request: &ApiRequest<'_>, route: &Route<'_>) -> Result<(), ApiError> {
    // The old `skep upgrade` unlocks the new daemon and polls its state, to decide about a rollback.
    let is_exempt = match route {
        Route::Ping | Route::Version | Route::SwarmUnlock => true,
        Route::Upgrade => request.method == "GET",
        _ => false,
    };
    if is_exempt || !request.is_from_skep() || request.client_level() >= OLDEST_LEVEL {
        return Ok(());
    }
    Err(ApiError::invalid(format!(
        "this skep command is too old for the daemon, which needs {OLDEST_RELEASE} or later: install \
         skep {} on this machine",
        env!("CARGO_PKG_VERSION")
    )))
}

/// Handles one request.
#[expect(clippy::too_many_lines, reason = "one line per route")]
pub(super) fn handle(api: &Arc<Api>, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let path = request.path.clone();
    let engine = api.engine.as_ref();
    let route = route(&request.method, &path);
    check_client(request, &route)?;
    match route {
        Route::Ping => Ok(system::ping(engine, request)),
        Route::Version => Ok(system::version(engine)),
        Route::Info => system::info(engine, &request.query),
        Route::Metrics => Ok(super::metrics::get(engine)),
        Route::Auth => registry_auth::login(engine, request),
        Route::RegistryAuthUpdate => registry_auth::update(engine, request),
        Route::RegistryAuthRemove => registry_auth::remove(engine, request),
        Route::DiskUsage => disk_usage::get(engine, request),
        Route::ContainersPrune => prune::containers(engine, request),
        Route::BuildPrune => Ok(prune::build_cache()),
        Route::Events => events::stream(api, request),
        Route::Plugins => Ok(Reply::json::<[(); 0]>(&[])),
        Route::Plugin(name) => Err(ApiError::not_found(format!("plugin \"{name}\" not found"))),
        Route::Swarm => swarm::inspect(engine),
        Route::SwarmInit => swarm::init(engine, request),
        Route::SwarmJoin => swarm::join(engine, request),
        Route::SwarmUpdate => swarm::update(engine, request),
        Route::SwarmLeave => swarm::leave(engine, request),
        Route::SwarmUnlock => swarm::unlock(engine, request),
        Route::SwarmFinalizeUpgrade => swarm::finalize_upgrade(engine),
        Route::SwarmUnlockKey => swarm::unlock_key(engine),
        Route::Backup => backup::get(engine),
        Route::Store => backup::store(engine),
        Route::Restore => backup::restore(engine, request),
        Route::RestoreStatus => backup::status(engine),
        Route::TakeoverPlan => backup::plan_takeover(engine, request),
        Route::ProjectFiles => project_files::get(engine, request),
        Route::Project => project::state(engine, request),
        Route::ProjectUpdate => project::update(engine, request),
        Route::Rollout => rollout::status(engine, request),
        Route::RolloutStart => rollout::start(engine, request),
        Route::RolloutAction => rollout::act(engine, request),
        Route::FolderResult => folder_result::projects(engine, request),
        Route::FolderResultUpdate => folder_result::report(engine, request),
        Route::StandbyRound => standby::request_round(engine, request),
        Route::ProjectStandbyAdd => project::add_standby(engine, request),
        Route::RemovedServices => project_record::list(engine, request),
        Route::RemovedServicesForget => project_record::forget(engine, request),
        Route::ProjectFilesUpdate => project_files::set(engine, request),
        Route::DetachedCopies => detached_copy::list(engine),
        Route::DetachedCopyChange => detached_copy::change(engine, request),
        Route::Shutdown => system::shutdown(engine),
        Route::Upgrade => upgrade::handle(engine, request),
        Route::Nodes => node::list(engine, request),
        Route::Node(id) => node::inspect(engine, id),
        Route::NodeUpdate(id) => node::update(engine, id, request),
        Route::NodeRemove(id) => node::remove(engine, id, request),
        Route::Services => service::list(engine, request),
        Route::Service(id) => service::inspect(engine, id, request),
        Route::ServiceCreate => service::create(api, request),
        Route::ServiceUpdate(id) => service::update(api, id, request),
        Route::ServiceRemove(id) => service::remove(engine, id),
        Route::DeployPlan => deploy_plan::plan(engine, request),
        Route::ServiceCheck => service_check::check(api, request),
        Route::MergedLogs => logs::merged_logs(api, request),
        Route::Tasks => task::list(api, request),
        Route::LocalTasks => local::list(api),
        Route::Pulls => Ok(Reply::json(&engine.images().active_pulls())),
        Route::Task(id) => task::inspect(api, id),
        Route::Containers => container::list::get(api, request),
        Route::Container(name) => container::inspect::get(engine, name),
        Route::ContainerLogs(name) => logs::container_logs(api, name, request),
        Route::ContainerStart(name) => container::lifecycle::start(api, name, request),
        Route::ContainerStop(name) => container::lifecycle::stop(api, name, request),
        Route::ContainerRestart(name) => container::lifecycle::restart(api, name, request),
        Route::ContainerKill(name) => container::lifecycle::kill(api, name, request),
        Route::ContainerPause(name) => container::lifecycle::set_paused(api, name, true),
        Route::ContainerUnpause(name) => container::lifecycle::set_paused(api, name, false),
        Route::ContainerWait(name) => container::lifecycle::wait(api, name, request),
        Route::ContainerStats(name) => stats::get(api, name, request),
        Route::ContainerTop(name) => top::get(engine, name, request),
        Route::Usage => usage::get(engine, request),
        Route::Warnings => diagnosis::warnings(engine, request),
        Route::CheckMembers => diagnosis::membership(engine),
        Route::CheckProbes => diagnosis::probe(engine),
        Route::ArchiveGet(name) => archive::get(engine, name, request),
        Route::ArchivePut(name) => archive::put(engine, name, request),
        Route::ExecCreate(name) => exec::create(api, name, request),
        Route::Exec(id) => exec::inspect(api, id),
        Route::ExecResize(id) => exec::resize(api, id, request),
        Route::Networks => network::list(engine, request),
        Route::Network(id) => network::inspect(engine, id, request),
        Route::NetworkCreate => network::create(engine, request),
        Route::NetworkRemove(id) => network::remove(engine, id),
        Route::NetworksPrune => network::prune(engine, request),
        Route::Payloads(kind) => payload::list(engine, kind, request),
        Route::Payload(kind, id) => payload::inspect(engine, kind, id),
        Route::PayloadCreate(kind) => payload::create(engine, kind, request),
        Route::PayloadUpdate(kind, id) => payload::update(engine, kind, id, request),
        Route::PayloadRemove(kind, id) => payload::remove(engine, kind, id),
        Route::SecretCompare(id) => payload::compare(engine, id, request),
        Route::ServiceLogs(id) => logs::service_logs(api, id, request),
        Route::TaskLogs(id) => logs::task_logs(api, id, request),
        Route::Images => image::list(engine, request),
        Route::Image(name) => image::inspect(engine, name),
        Route::ImageRemove(name) => image::remove(engine, name, request),
        Route::ImageHistory(name) => image::history(engine, name, request),
        Route::ImageTag(name) => image::tag(engine, name, request),
        Route::ImageSave(name) => image_save::save(engine, name, request),
        Route::ImageVariants => image::variants(api, request),
        Route::PinnedTag => image::follow_pin(engine, request),
        Route::ImagePull => image::pull(api, request),
        Route::ImageLoad => image::load(engine, request),
        Route::LayerQuery => image_layers::query(engine, request),
        Route::ImagesPrune => image::prune(engine, request),
        Route::Distribution(name) => image::distribution(api, name, request),
        Route::Volumes => volume::list(engine, request),
        Route::Volume(name) => volume::inspect(engine, &name.into(), request),
        Route::VolumeCreate => volume::create(engine, request),
        Route::VolumeRemove(name) => volume::remove(engine, &name.into(), request),
        Route::VolumeExport(name) => volume_archive::export(api, &name.into(), request),
        Route::VolumeImport(name) => volume_archive::import(engine, &name.into(), request),
        Route::VolumesPrune => volume::prune(engine, request),
        Route::ClusterVolumes => cluster_volume::list(engine, request),
        Route::VolumeRelease(name) => cluster_volume::release(engine, &name.into(), request),
        Route::BindClaim => cluster_volume::claim_bind(engine, request),
        Route::DataStatus => volume::data_status(engine, request),
        Route::DiskAccept => volume::accept_disk(engine, request),
        Route::ConfigurationMerge => configuration::merge(engine, request),
        Route::ConfigurationBaseline => configuration::set_baseline(engine, request),
        Route::VolumeTransfer => Err(ApiError::invalid("this route needs a connection upgrade")),
        Route::Standbys => standby::list(engine, request),
        Route::StandbyAdd => standby::add(engine, request),
        Route::StandbyRemove(id) => standby::remove(engine, id, request),
        Route::StandbyPromote(id) => standby::promote(engine, id, request),
        Route::StandbyRestore(id) => standby::restore(engine, id, request),
        Route::RestorePoints => standby::points(engine, request),
        Route::AlarmClear => standby::clear_alarm(engine, request),
        Route::RestorePointCopy => standby::restore_into(engine, request),
        Route::VolumeMoves => volume_move::list(api),
        Route::VolumeMoveStart => volume_move::start(api, request),
        Route::VolumeMoveCancel(name) => volume_move::cancel(engine, &name.into()),
        Route::NotFound => Err(ApiError::page_not_found()),
        _ => Err(unimplemented(&request.method, &path)),
    }
}

/// The error for a Docker route that skep lacks, with the alternative if there is one.
pub(super) fn unimplemented(method: &str, path: &str) -> ApiError {
    let remedy = match path {
        "/containers/create" => ": use `skep run`, `skep compose up` or `service create`",
        "/build" | "/session" | "/grpc" | "/commit" => {
            ": skep does not build images; build on another machine, then push the image to a \
             registry or copy it with `save` and `load`"
        }
        _ if method == "DELETE" && path.starts_with("/containers/") => {
            ": use `skep rm`, `skep compose down`, `service scale` or `service rm`"
        }
        _ => "",
    };
    ApiError::unimplemented(&format!("{method} {path}{remedy}"))
}
