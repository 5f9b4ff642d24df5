//! Why services wait for the user: they are held, or their data is missing or outdated. Every
//! command and page that reports this uses these texts.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::NodeId;
use crate::logic::manager::io::View;
use crate::logic::restore::hold_reason;
use crate::logic::volumes::{copy_problem, local_data};
use crate::model::service::Service;
use crate::model::volume_copy::MESSAGE_AWAITS_DATA;

/// Why no task may use the claimed copy of a volume on a node, with the remedy.
#[must_use]
pub(crate) fn of_copy(view: &View, name: &str, node: NodeId) -> Option<String> {
    // The target of a move may not have reported its copy yet.
    let mut moves = view.volume_moves.iter().filter(|it| !it.phase.is_finished());
    if moves.any(|it| it.to == node && it.volumes.iter().any(|it| it == name)) {
        return None;
    }
    let nodes = || view.nodes.iter().map(|(node, _)| node.as_ref());
    copy_problem(name, view.volumes.get(name)?, nodes().find(|it| it.id == node)?, nodes())
}

/// The causes and remedies for each service that has any, by the service's name.
#[must_use]
pub(crate) fn by_service(view: &View) -> BTreeMap<&str, Vec<String>> {
    let mut found = BTreeMap::<&str, BTreeSet<String>>::new();
    let service_named = |name: &str| view.services.iter().find(|it| it.spec.name.as_str() == name);
    for (name, record) in &view.volumes {
        for claim in &record.claims {
            if let Some(text) = of_copy(view, name, claim.node)
                && let Some(service) = service_named(&claim.service)
                && needs_data(view, service, name)
            {
                found.entry(service.spec.name.as_str()).or_default().insert(text);
            }
        }
    }
    // Only its node knows that a bind source is missing.
    let waiting = view.tasks.iter().filter(|it| it.status.message == MESSAGE_AWAITS_DATA);
    for task in waiting.filter(|it| it.is_active()) {
        found.entry(task.service_name.as_str()).or_insert_with(|| [task.status.err.clone()].into());
    }
    let mut found: BTreeMap<_, Vec<_>> =
        found.into_iter().map(|(name, texts)| (name, texts.into_iter().collect())).collect();
    for service in &view.services {
        let (name, Some(reason)) = (service.spec.name.as_str(), hold_reason(service)) else {
            continue;
        };
        found.entry(name).or_default().push(format!(
            "it is held, so its tasks are not replaced: {reason}. Deploy or update it with its \
             current definition, or accept what 'skep service inspect {name}' shows with 'skep \
             service update --force {name}'"
        ));
    }
    found
}

/// One line for each problem, with the name of its service.
#[must_use]
pub(crate) fn lines(view: &View) -> Vec<String> {
    let mut lines = Vec::new();
    for (service, texts) in by_service(view) {
        lines.extend(texts.iter().map(|text| format!("service {service}: {text}")));
    }
    lines
}

/// A claim outlives the mount, and a service may be scaled to zero. A held one may have no task.
fn needs_data(view: &View, service: &Service, name: &str) -> bool {
    let mut tasks = view.tasks.iter().filter(|task| task.service == service.id);
    hold_reason(service).is_some()
        || tasks.any(|task| {
            task.is_active() && local_data(&service.spec, task).iter().any(|it| it.name == name)
        })
}
