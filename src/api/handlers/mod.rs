//! Dispatches requests to handlers, with one module per resource.

mod cluster_volume;
mod exec;
mod image;
mod image_filter;
mod local;
mod logs;
mod metrics;
mod network;
mod node;
mod payload;
mod registry_auth;
mod service;
mod service_check;
mod service_image;
mod swarm;
mod system;
mod task;
mod volume;

use std::sync::Arc;

use super::Api;
use super::call::Call;
use super::errors::ApiError;
use super::respond::Reply;
use super::router::{Route, route};

/// Handles one request.
pub(super) fn handle(api: &Arc<Api>, call: &mut Call<'_>) -> Result<Reply, ApiError> {
    let path = call.path.clone();
    let engine = api.engine.as_ref();
    match route(&call.method, &path) {
        Route::Ping => Ok(system::ping(engine, call)),
        Route::Version => Ok(system::version(engine)),
        Route::Info => system::info(engine),
        Route::Metrics => metrics::tell(engine),
        Route::Auth => registry_auth::login(engine, call),
        Route::RegistryAuthUpdate => registry_auth::update(engine, call),
        Route::RegistryAuthRemove => registry_auth::remove(engine, call),
        Route::Plugins => Ok(Reply::json::<[(); 0]>(&[])),
        Route::Swarm => swarm::inspect(engine),
        Route::SwarmInit => swarm::init(engine, call),
        Route::SwarmJoin => swarm::join(engine, call),
        Route::SwarmUpdate => swarm::update(engine, call),
        Route::SwarmLeave => swarm::leave(engine, call),
        Route::SwarmUnlock => swarm::unlock(engine, call),
        Route::SwarmFinalizeUpgrade => swarm::finalize_upgrade(engine),
        Route::SwarmUnlockKey => swarm::unlock_key(engine),
        Route::Shutdown => system::shutdown(engine),
        Route::Nodes => node::list(engine, call),
        Route::Node(id) => node::inspect(engine, id),
        Route::NodeUpdate(id) => node::update(engine, id, call),
        Route::NodeRemove(id) => node::remove(engine, id, call),
        Route::Services => service::list(engine, call),
        Route::Service(id) => service::inspect(engine, id, call),
        Route::ServiceCreate => service::create(api, call),
        Route::ServiceUpdate(id) => service::update(api, id, call),
        Route::ServiceRemove(id) => service::remove(engine, id),
        Route::ServiceCheck => service_check::check(api, call),
        Route::MergedLogs => logs::of_services(api, call),
        Route::Tasks => task::list(engine, call),
        Route::LocalTasks => local::list(engine),
        Route::Task(id) => task::inspect(engine, id),
        Route::Container(name) => exec::container(engine, name),
        Route::ExecCreate(name) => exec::create(api, name, call),
        Route::Exec(id) => exec::inspect(api, id),
        Route::ExecResize(id) => exec::resize(api, id, call),
        Route::Networks => network::list(engine, call),
        Route::Network(id) => network::inspect(engine, id, call),
        Route::NetworkCreate => network::create(engine, call),
        Route::NetworkRemove(id) => network::remove(engine, id),
        Route::NetworksPrune => network::prune(engine, call),
        Route::Payloads(kind) => payload::list(engine, kind, call),
        Route::Payload(kind, id) => payload::inspect(engine, kind, id),
        Route::PayloadCreate(kind) => payload::create(engine, kind, call),
        Route::PayloadUpdate(kind, id) => payload::update(engine, kind, id, call),
        Route::PayloadRemove(kind, id) => payload::remove(engine, kind, id),
        Route::SecretCompare(id) => payload::compare(engine, id, call),
        Route::ServiceLogs(id) => logs::of_service(api, id, call),
        Route::TaskLogs(id) => logs::of_task(api, id, call),
        Route::Images => image::list(engine, call),
        Route::Image(name) => image::inspect(engine, name),
        Route::ImageRemove(name) => image::remove(engine, name, call),
        Route::ImagePull => image::pull(api, call),
        Route::ImageLoad => image::load(engine, call),
        Route::ImagesPrune => image::prune(engine, call),
        Route::Distribution(name) => image::distribution(api, name, call),
        Route::Volumes => volume::list(engine, call),
        Route::Volume(name) => volume::inspect(engine, name),
        Route::VolumeCreate => volume::create(engine, call),
        Route::VolumeRemove(name) => volume::remove(engine, name, call),
        Route::VolumesPrune => volume::prune(engine, call),
        Route::ClusterVolumes => cluster_volume::list(engine, call),
        Route::VolumeRelease(name) => cluster_volume::release(engine, name),
        Route::NotFound => Err(ApiError::page_not_found()),
        _ => Err(ApiError::unimplemented(&format!("{} {path}", call.method))),
    }
}
