//! Builds stacks and clusters from short texts.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::Wall;
use skep_model::cluster::Cluster;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployContext, DeployPlan, MountContext};
use skep_model::engine::volume::{DataStamp, DataStatus, DataVersion, Fingerprint};
use skep_model::label;
use skep_model::network::HOST;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{
    Device, Mode, Mount, MountKind, NetworkAttachment, Service, ServiceSpec,
};
use skep_model::status::Hold;
use skep_model::task::{Task, TaskState};
use skep_model::volume::NodeVolume;
use skep_model::volume_copy::Stamp;

use crate::data::deploy::{Planner, Statuses};
use crate::data::{Catalog, sample_task};
use crate::fixture;
use crate::view::View;

/// The last two were removed, and `old-n3` had the name `n3`.
const NODES: [&str; 5] = ["here", "n2", "n3", "gone", "old-n3"];

const JOB: Mode = Mode::ReplicatedJob { max_concurrent: 1, total: 1 };

fn node(name: &str) -> Node {
    let mut node = fixture::node(NODES.iter().position(|it| *it == name).unwrap() as u128 + 1);
    node.description.hostname = name.trim_start_matches("old-").into();
    node.description.feature_level = Some(FEATURE_LEVEL);
    node.description.devices.extend((name == "n3").then(|| "/dev/stick".into()));
    node
}

pub(super) fn node_name(id: &str) -> &'static str {
    NODES.into_iter().find(|name| node(name).id.to_string() == id).unwrap_or_default()
}

/// Parses `NAME WORD…`. `image:PATH` is an image volume, `listed:PATH` a declared bind, and
/// `subpath` and `device:PATH` change the last mount. A word that is not listed here is a [`mount`].
fn service(text: &str) -> (ServiceSpec, MountContext) {
    let (mut words, mut context) = (text.split(' '), MountContext::default());
    let name = words.next().unwrap();
    let mut spec = fixture::spec(name, &format!("{}:1", &name[..1]), 1);
    label::STACK.set(&mut spec.labels, "");
    for word in words {
        let container = &mut spec.task.container;
        match word.split(':').collect::<Vec<_>>()[..] {
            ["only", node] => {
                spec.task.placement.constraints.push(format!("node.hostname=={node}"))
            }
            ["replicas", count] => {
                spec.mode = Mode::Replicated { replicas: count.parse().unwrap() }
            }
            ["subpath", ref path @ ..] => match &mut container.mounts.last_mut().unwrap().kind {
                MountKind::Volume { subpath, .. } => *subpath = format!("sub{}", path.concat()),
                _ => panic!("only a volume has a subpath"),
            },
            ["device", path] => {
                let options = [("o".into(), "bind".into()), ("device".into(), path.into())];
                container.mounts.last_mut().unwrap().driver_options = options.into();
            }
            ["arg", arg] => container.args.push(arg.into()),
            ["compose"] => skep_model::fixture::mark_compose_service(&mut spec, "", "", false),
            ["gateway"] => container.hosts.push("host-gateway host".into()),
            ["host"] => spec.task.networks.push(NetworkAttachment {
                network: HOST,
                aliases: Vec::new(),
                address: None,
            }),
            ["stick"] => container.devices.push(Device {
                path_on_host: "/dev/stick".into(),
                path_in_container: String::new(),
                permissions: String::new(),
            }),
            ["once"] => skep_model::fixture::mark_compose_service(&mut spec, "True", "True", true),
            ["skipped"] => context.is_skipped = true,
            ["job"] => spec.mode = JOB,
            ["scheduled"] => (spec.mode, spec.schedule) = (JOB, fixture::schedule("@daily")),
            ["global"] => spec.mode = Mode::Global,
            ["shared"] => context.shared_binds = true,
            ["image", path] => context.image_volumes.push(path.into()),
            ["listed", path] => spec.deployment.data.binds = vec![path.into()],
            ["prefers", name] => spec.deployment.data.preferred_node = Some(node(name).id),
            ["pin", name] => spec.deployment.pinned_node = Some(node(name).id),
            [source, ref rest @ ..] => {
                context
                    .relative_paths
                    .extend(source.strip_prefix('.').map(|it| DataName::new(format!("/p{it}"))));
                container.mounts.push(mount(name, source, rest));
            }
            [] => unreachable!("a split has one part"),
        }
    }
    (spec, context)
}

/// `SOURCE[:TARGET][:ro]`. The source `./a` is `/p/a`, `mem` is a tmpfs, `nfs` is NFS, `any` is
/// shareable, `ext` is external and `own` is named after the service.
fn mount(service: &str, source: &str, rest: &[&str]) -> Mount {
    let target = *rest.first().filter(|it| **it != "ro").unwrap_or(&"/mnt");
    let kind = match source {
        "own" => {
            fixture::volume(&format!("{service}_{}_{{{{.Task.Slot}}}}", &target[1..]), &[]).kind
        }
        "any" => fixture::volume(source, &[(label::SHAREABLE, true)]).kind,
        _ if !source.contains('/') => fixture::volume(source, &[]).kind,
        _ => MountKind::Bind {
            source: source.replace("./", "/p/"),
            propagation: <_>::default(),
            non_recursive: false,
        },
    };
    let driver = [("mem", "tmpfs"), ("nfs", "nfs")].into_iter().filter(|it| it.0 == source);
    Mount {
        create_source: true,
        driver_options: driver.map(|it| ("type".into(), it.1.into())).collect(),
        ..Mount::new(target.into(), rest.last() == Some(&"ro"), kind)
    }
}

#[derive(Default)]
struct World {
    view: View,
    unmerged: Vec<NodeId>,
    statuses: BTreeMap<String, Statuses>,
}

impl World {
    fn node(&mut self, name: &str) -> Option<&mut (Arc<Node>, NodeState)> {
        self.view.nodes.iter_mut().find(|it| it.0.id == node(name).id)
    }

    fn add_status(&mut self, kind: &str, name: &str, host: &str, version: &[&str]) {
        let version = version.first().map(|it| DataVersion {
            digest: (*it).into(),
            modified: it.parse().unwrap(),
            changed: it.parse().unwrap(),
            entries: [(String::new(), (*it).to_owned())].into(),
        });
        let (has_content, is_network) = (kind == "content" || version.is_some(), kind == "network");
        let status = DataStatus {
            exists: true,
            has_content,
            kind: kind.into(),
            is_network,
            version,
            ..<_>::default()
        };
        self.statuses.entry(name.into()).or_default().insert(node(host).id, status);
    }

    /// A service `NAME-other` is in another stack.
    fn add_fact(&mut self, fact: &str) {
        match fact.split(' ').collect::<Vec<_>>()[..] {
            ["" | "prune" | "update"] => {}
            ["level", level] => {
                let cluster =
                    Cluster { feature_level: level.parse().unwrap(), ..fixture::cluster(5) };
                self.view.cluster = Some(cluster.into());
            }
            ["down", name] => self.node(name).unwrap().1 = NodeState::Down,
            ["drained", name] => {
                Arc::make_mut(&mut self.node(name).unwrap().0).spec.availability =
                    Availability::Drain
            }
            ["outdated"] => {
                let record = self.view.volumes.get_mut("v").unwrap();
                record.issue_generation(node("n2").id, Stamp { id: 9, generation: 0 });
            }
            // The claim requires the stamp with ID 1 and generation 2.
            ["requires", name, host] => {
                let record = self.view.volumes.get_mut(name).unwrap();
                record.require_copy(node(host).id, Stamp { id: 1, generation: 2 }, 2);
            }
            // The stamp in the node's last report.
            ["reports", name, host, id, generation] => {
                let stamp =
                    Stamp { id: id.parse().unwrap(), generation: generation.parse().unwrap() };
                let copy = NodeVolume { name: name.into(), local: true, stamp, ..<_>::default() };
                let node = Arc::make_mut(&mut self.node(host).unwrap().0);
                node.description.volumes.get_or_insert_default().push(copy);
            }
            // The stamp in the node's response to the deploy.
            ["responds", name, host, id, generation] => {
                let stamp =
                    DataStamp { id: id.parse().unwrap(), generation: generation.parse().unwrap() };
                let statuses = self.statuses.entry(name.into()).or_default();
                statuses.entry(node(host).id).or_default().stamp = Some(stamp);
            }
            ["unmerged", name] => self.unmerged.push(node(name).id),
            ["held", _] => {
                Arc::make_mut(&mut self.view.services[0]).update_status =
                    Some(Hold::Changed.into_status(Wall(0)))
            }
            ["runs", name, ref words @ ..] => self.add_service(name, words),
            [
                kind @ ("claim" | "used" | "copy" | "released" | "image" | "stamped"),
                name,
                host,
                ref owners @ ..,
            ] => {
                self.add_copy(kind, name, host, owners);
            }
            [
                kind @ ("content" | "version" | "empty" | "file" | "socket" | "network"),
                name,
                host,
                ref version @ ..,
            ] => {
                self.add_status(kind, name, host, version);
            }
            ["unmounted", name, host] => {
                let status = DataStatus { is_on_other_disk: true, ..<_>::default() };
                self.statuses.entry(name.into()).or_default().insert(node(host).id, status);
            }
            ["baseline", name, digest] => {
                let status = self.statuses.get_mut(name).unwrap().get_mut(&node("here").id);
                status.unwrap().baseline = Some(Fingerprint {
                    digest: digest.into(),
                    entries: [(String::new(), digest.into())].into(),
                });
            }
            _ => panic!("unknown fact {fact}"),
        }
    }

    fn add_service(&mut self, name: &str, words: &[&str]) {
        let id = self.view.services.len() as u128 + 1;
        let service = Service { spec: service(&words.join(" ")).0, ..fixture::service(id, "a") };
        let mut task =
            Task { id: TaskId::new(id), node: Some(node(name).id), ..sample_task(&service, 1) };
        task.status.state =
            if words.contains(&"scheduled") { TaskState::Complete } else { TaskState::Running };
        self.view.services.push(service.into());
        self.view.tasks.push(task.into());
    }

    fn add_copy(&mut self, kind: &str, name: &str, host: &str, owners: &[&str]) {
        let (record, holder) = (self.view.volumes.entry(name.into()).or_default(), node(host));
        let image_path = if kind == "image" { "/data" } else { "" }.into();
        let stamp = Stamp { id: 1, generation: 0 };
        let copy =
            NodeVolume { name: name.into(), local: name != "nfs", stamp, image_path, inode: 0 };
        owners.iter().for_each(|owner| record.claim(owner, &holder, None));
        match kind {
            "used" => record.require_path(holder.id),
            "released" => record.release(holder.id),
            "image" if !owners.is_empty() => record.follow_report(&holder, Some(&copy)),
            _ => {}
        }
        if let Some((node, _)) =
            self.node(host).filter(|_| !copy.name.is_bind() || kind == "stamped")
        {
            Arc::make_mut(node).description.volumes.get_or_insert_default().push(copy);
        }
    }

    fn inspect(&self, name: &DataName) -> Statuses {
        let ready = self.view.nodes.iter().filter(|it| it.1 == NodeState::Ready);
        let mut statuses: Statuses = ready.map(|it| (it.0.id, DataStatus::default())).collect();
        statuses.extend(self.statuses.get(name.as_str()).cloned().unwrap_or_default());
        statuses
    }
}

#[derive(Default)]
pub(super) struct Outcome {
    pub plan: DeployPlan,
    pub notes: Vec<String>,
    /// Errors start with `E`, and warnings with `W`.
    pub messages: Vec<String>,
}

/// Both arguments are lists with commas. The fact `update` selects `service update`.
pub(super) fn deploy(file: &str, facts: &str) -> Outcome {
    let mut world = World::default();
    world.view.nodes = NODES[..3].iter().map(|it| (node(it).into(), NodeState::Ready)).collect();
    format!("level {FEATURE_LEVEL}, {facts}").split(", ").for_each(|fact| world.add_fact(fact));
    let specs = Vec::from_iter(file.split(", ").map(service));
    let mut orphans = Vec::from_iter(world.view.services.iter().map(|it| it.spec.name.to_string()));
    orphans
        .retain(|old| !old.ends_with("-other") && specs.iter().all(|it| it.0.name.as_str() != old));
    let context = DeployContext {
        orphans,
        prune: facts.contains("prune"),
        external_volumes: vec!["ext".into()],
        ..DeployContext::default()
    };
    let inspect = |name: &DataName, _| world.inspect(name);
    Catalog::with_view(&world.view, |catalog| {
        let planner = Planner::new(catalog, node("here").id, world.unmerged.clone(), &inspect);
        if facts.starts_with("update") {
            let messages = planner.update(&specs[0].0).iter().map(|it| format!("W {it}")).collect();
            return Outcome { messages, ..Outcome::default() };
        }
        let plan = planner.deploy(specs, context);
        let errors = plan.services.iter().flat_map(|it| &it.errors).map(|it| format!("E {it}"));
        let warnings = plan.services.iter().flat_map(|it| &it.warnings).map(|it| format!("W {it}"));
        let notes = plan.services.iter().map(|it| it.note.to_string()).filter(|it| !it.is_empty());
        Outcome { notes: notes.collect(), messages: errors.chain(warnings).collect(), plan }
    })
}
