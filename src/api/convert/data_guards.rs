//! Decides which [`DataGuards`] a service gets. Clients neither send nor see them.
//!
//! A new service gets all guards. An existing one keeps those that it has, and gets the others with
//! the next update that changes its tasks. An update that changes nothing therefore stores nothing.

use skep_logic::view::View;
use skep_model::engine::service as json;
use skep_model::service::{DataGuards, Mode, Mount, ServiceSpec, TaskSpec};

use crate::version::API_VERSION;

const KEEP: &str = "keep";

/// The guards of `spec`, which a client has sent as `written`.
pub(super) fn choose(written: &json::ServiceSpec, spec: &ServiceSpec, view: &View) -> DataGuards {
    let is_supported =
        view.cluster.as_ref().is_some_and(|it| it.feature_level >= DataGuards::LEVEL);
    if !is_supported || !matches!(spec.mode, Mode::Replicated { .. }) {
        return DataGuards::default();
    }
    let has_default_policy = written.task_template.on_disconnect.is_empty();
    let Some(current) = view.services.iter().map(|it| &it.spec).find(|it| it.name == spec.name)
    else {
        return DataGuards { stays_with_volumes: true, fences_shared_storage: has_default_policy };
    };
    // A restart increments `force_update`, and is no change of the definition.
    let task = TaskSpec { force_update: current.task.force_update, ..spec.task.clone() };
    let changes_tasks = task != current.task;
    // Outside a stack, every replacement of a task would discard its image volumes.
    let replaces_tasks = spec.task != current.task || spec.endpoint != current.endpoint;
    let needs_volume_guard = changes_tasks || (replaces_tasks && !current.may_keep_image_volumes());
    let had_keep =
        || super::service::spec(current, API_VERSION).task_template.on_disconnect == KEEP;
    DataGuards {
        stays_with_volumes: current.data_guards.stays_with_volumes || needs_volume_guard,
        fences_shared_storage: has_default_policy
            && (current.data_guards.fences_shared_storage || changes_tasks || had_keep()),
    }
}

/// Reports `keep` for a writer to NFS or CIFS that has no guard, because that is not the default.
/// A client that sends the spec back then changes nothing, whereas a deploy sees a difference.
pub(super) fn report_missing_guard(spec: &ServiceSpec, policy: &mut String) {
    if policy.is_empty()
        && matches!(spec.mode, Mode::Replicated { .. })
        && !spec.data_guards.fences_shared_storage
        && spec.task.container.mounts.iter().any(Mount::writes_to_server)
    {
        KEEP.clone_into(policy);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use skep_model::cluster::Cluster;
    use skep_model::fixture;
    use skep_model::service::Service;

    use super::*;
    use crate::convert::{service, service_request};

    const ALL: DataGuards = DataGuards { stays_with_volumes: true, fences_shared_storage: true };

    fn nfs_writer(on_disconnect: &str) -> json::ServiceSpec {
        let driver = json!({"Options": {"type": "nfs", "device": ":/export", "o": "addr=nas"}});
        let options = json!({"DriverConfig": driver});
        let mount =
            json!({"Type": "volume", "Source": "nas", "Target": "/data", "VolumeOptions": options});
        let container = json!({"Image": "db", "Mounts": [mount]});
        let template = json!({"ContainerSpec": container, "OnDisconnect": on_disconnect});
        serde_json::from_value(json!({"Name": "db", "TaskTemplate": template})).unwrap()
    }

    fn store(level: u32, current: Option<&ServiceSpec>, sent: json::ServiceSpec) -> ServiceSpec {
        let cluster = Cluster { feature_level: level, ..fixture::cluster() };
        let service = current.map(|spec| Service { spec: spec.clone(), ..fixture::service() });
        let services = service.into_iter().map(Arc::new).collect();
        let view = View { cluster: Some(Arc::new(cluster)), services, ..View::default() };
        service_request::parse(sent, &view, &mut Vec::new()).unwrap().into_spec()
    }

    #[test]
    fn a_deploy_turns_the_guards_on_and_a_returned_spec_changes_nothing() {
        let old = store(13, None, nfs_writer(""));
        let new = store(14, None, nfs_writer(""));
        let kept = store(14, None, nfs_writer("keep"));
        assert_eq!((old.data_guards, new.data_guards), (DataGuards::default(), ALL));
        assert!(!kept.data_guards.fences_shared_storage);
        for spec in [&old, &new, &kept] {
            let returned = store(14, Some(spec), service::spec(spec, API_VERSION));
            assert_eq!((returned.data_guards, &returned.task), (spec.data_guards, &spec.task));
            let deployed = store(14, Some(spec), nfs_writer(""));
            assert!(deployed.data_guards.fences_shared_storage);
        }
    }
}
