//! Where services are pinned, and which of them would lack their data.

use super::*;
use crate::cli::stack::data_checks;
use crate::cli::stack::services::container;
use crate::model::engine::node::Node;
use crate::model::engine::service::{ReplicatedService, Service};
use crate::model::engine::volume::ClusterVolume;

/// The nodes `here`, `n2` and `n3`, with claims written as `VOLUME@NODE`.
fn cluster(claims: &str) -> Cluster {
    let node = |id: &str| {
        let mut node = Node { id: id.to_owned(), ..Node::default() };
        node.description.hostname = id.to_owned();
        node.spec.availability = "active".to_owned();
        node.status.state = "ready".to_owned();
        node
    };
    let claim = |(name, node): (&str, &str)| ClusterVolume {
        name: name.to_owned(),
        node_id: node.to_owned(),
        node_name: node.to_owned(),
        claimed: true,
        ..ClusterVolume::default()
    };
    Cluster {
        local_node: "here".to_owned(),
        nodes: ["here", "n2", "n3"].map(node).into(),
        volumes: claims.split(' ').filter_map(|it| it.split_once('@')).map(claim).collect(),
        ..Cluster::default()
    }
}

/// Words: a volume (`ext` is external), `./relative`, `/absolute[:ro]`, `only:NODE`, `replicas:N`,
/// and `was:NODE:PATH` for an earlier pin.
fn service(description: &str) -> ServicePlan {
    let eligible_nodes = ["here", "n2", "n3"].map(str::to_owned).into();
    let mut plan = ServicePlan { eligible_nodes, ..ServicePlan::default() };
    description.clone_into(&mut plan.desired.spec.name);
    plan.desired.spec.mode.replicated = Some(ReplicatedService { replicas: Some(1) });
    let add = |spec: &mut ServiceSpec, source: &str| {
        let kind = if source.contains('/') { "bind" } else { "volume" };
        let mount = Mount { r#type: kind.into(), source: source.into(), ..Mount::default() };
        container(spec).mounts.push(mount);
    };
    for token in description.split(' ') {
        match token.split(':').collect::<Vec<_>>()[..] {
            ["only", node] => plan.eligible_nodes = vec![node.to_owned()],
            ["replicas", count] => {
                let replicas = count.parse().ok();
                plan.desired.spec.mode.replicated = Some(ReplicatedService { replicas });
            }
            [path, "ro"] => {
                add(&mut plan.desired.spec, path);
                let mount = container(&mut plan.desired.spec).mounts.last_mut().unwrap();
                mount.read_only = true;
                mount.bind_options.get_or_insert_default().create_mountpoint = true;
            }
            ["was", node, path] => {
                let current = plan.current.insert(Service::default());
                current.spec.labels.insert(LABEL_NODE.to_owned(), node.to_owned());
                add(&mut current.spec, path);
            }
            _ => {
                add(&mut plan.desired.spec, token);
                plan.desired.local_paths.extend(token.starts_with('.').then(|| token.into()));
            }
        }
    }
    plan
}

#[test]
fn services_are_pinned_to_their_data() {
    for (services, claims, pins, message) in [
        ("./a, v", "", "here -", ""),
        ("./a only:n2", "", "-", "the constraints exclude this node"),
        ("./a was:n2:./a", "", "n2", ""),
        ("./b was:n2:./a", "", "n2", "the service has its files on n2"),
        ("./a was:gone:./a", "", "-", "files on node gone, which was removed"),
        ("./a was:n2:./a only:here", "", "-", "files on node n2, which the constraints exclude"),
        ("./a v", "v@n2", "here", "volume v is on n2, but the service must run on here"),
        ("ext only:n3", "ext@n2", "-", "volume ext is on n2, but the service must run on n3"),
        ("ext", "ext@n2", "-", ""),
        ("ext replicas:2", "ext@n2", "-", "tasks on here, n3 will get an empty volume ext"),
        ("v, v replicas:2", "", "- -", "replicas on different nodes do not share it"),
        ("v, ./a v replicas:2", "", "here here", ""),
        ("v, v w", "", "- -", ""),
        ("./a v, v", "", "here here", ""),
        ("./a v, v only:n2", "", "here -", "no node suits them all"),
        ("v, w, v w, x", "", "here here here -", ""),
        ("v, w, v w", "w@n3", "n3 n3 n3", ""),
        ("v only:n2, w, v w", "", "n2 n2 n2", ""),
        ("v, w, v w", "v@n2 w@n3", "- - -", "no node suits them all"),
        ("/srv/a", "", "-", "the service writes to /srv/a"),
        ("/srv/a:ro /etc/localtime:ro", "", "-", "the service reads /srv/a"),
        ("/srv/a only:n2, /var/run/docker.sock", "", "- -", ""),
    ] {
        let mut plans: Vec<ServicePlan> = services.split(", ").map(service).collect();
        let mut diagnostics = Diagnostics::default();
        let notes = pin(&mut plans, &cluster(claims), &mut diagnostics);
        data_checks::check(&plans, &["ext".to_owned()].into(), &cluster(claims), &mut diagnostics);
        let node = |plan: &ServicePlan| {
            let placement = plan.desired.spec.task_template.placement.clone().unwrap_or_default();
            placement.constraints.first().map_or("-".to_owned(), |it| it.replace("node.id==", ""))
        };
        let found: Vec<String> = plans.iter().map(node).collect();
        assert_eq!(found.join(" "), pins, "{services} with {claims}");
        assert_eq!(notes.len(), found.iter().filter(|it| *it != "-").count());
        let all = [diagnostics.errors, diagnostics.warnings].concat();
        assert_eq!(all.len(), usize::from(!message.is_empty()), "{services}: {all:?}");
        assert!(all.iter().all(|it| it.message.contains(message)), "{services}: {all:?}");
    }
}
