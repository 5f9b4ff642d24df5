//! Small clusters for the tests of this module.

use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId};
use skep_model::image::digest::Digest;
use skep_model::image::inventory::{HeldImage, Inventory};
use skep_model::image::reference::Reference;
use skep_model::node::{NodeState, Platform};
use skep_model::task::TaskState;

use super::Survey;
use crate::fixture;
use crate::view::View;

pub(super) fn platform(arch: &str) -> Platform {
    Platform { os: "linux".to_owned(), arch: arch.to_owned(), variant: String::new() }
}

/// Nodes `n1`, `n2`, … with these architectures. `n1` and `n2` are managers; `n1` has the view.
pub(super) fn view(architectures: &[&str]) -> View {
    let nodes = (1..).zip(architectures).map(|(id, arch)| {
        let mut node = fixture::node(id);
        node.description.hostname = format!("n{id}");
        node.description.platform = platform(arch);
        (Arc::new(node), NodeState::Ready)
    });
    let voters = [NodeId::new(1), NodeId::new(2)].into();
    View { node: Some(NodeId::new(1)), voters, nodes: nodes.collect(), ..View::default() }
}

/// Adds a service with a running task on each of `nodes`.
pub(super) fn add_service(view: &mut View, id: u128, image: &str, nodes: &[u128]) {
    let mut service = skep_model::fixture::service();
    (service.id, service.spec) = (ServiceId::new(id), fixture::spec("app", image, 1));
    for node in nodes {
        let mut task = skep_model::fixture::task();
        (task.service, task.node) = (service.id, Some(NodeId::new(*node)));
        (task.desired, task.status.state) = (TaskState::Running, TaskState::Running);
        task.spec = service.spec.task.clone();
        view.tasks.push(Arc::new(task));
    }
    view.services.push(Arc::new(service));
}

/// A loaded amd64 image with the tag `app:1`. A higher version is newer.
pub(super) fn image(version: u8) -> HeldImage {
    HeldImage {
        digest: Digest([version; 32]),
        tags: vec![Reference::parse("app:1").unwrap().canonical()],
        platforms: vec![platform("amd64")],
        bytes: 100 << 20,
        loaded: true,
        original: true,
        created: Some(version.into()),
    }
}

/// Every node responds, has 10 GiB free and has the listed images.
pub(super) fn survey(view: &View, held: &[(u128, HeldImage)]) -> Survey {
    let inventory = |node: NodeId| {
        let images = held.iter().filter(|(id, _)| NodeId::new(*id) == node);
        Inventory { images: images.map(|(_, it)| it.clone()).collect(), free_bytes: 10 << 30 }
    };
    view.nodes.iter().map(|(node, _)| (node.id, inventory(node.id))).collect()
}
