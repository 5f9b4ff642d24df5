//! Services that select one platform of a loaded multi-platform archive. Both platforms have this
//! machine's busybox, and a different value in the environment variable `V`.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use super::layouts::{Layout, digest};
use crate::busybox::ARCHITECTURE as NATIVE;
use crate::cluster::Cluster;
use crate::compose::projects::Project;
use crate::node::{Node, run_checked};

/// The 32-bit architecture that this machine also runs.
const NARROW: &str = if cfg!(target_arch = "aarch64") { "arm" } else { "386" };

const IMAGE: &str = "127.0.0.1:5000/web:1";

/// Loads [`IMAGE`], and returns its name with the digest of the narrow platform's manifest. As in a
/// real build, that platform is a little newer than the native one.
fn load(node: &Node, version: u32) -> String {
    node.load_busybox("busybox:1");
    let mut layout = Layout::default();
    let [native, narrow] = [(NATIVE, "native", 1), (NARROW, "narrow", 2)].map(|platform| {
        let (architecture, name, second) = platform;
        let root = node.dir.join("busybox-root");
        fs::write(root.join("platform"), name).unwrap();
        let tar = run_checked(node.command("tar").arg("-cC").arg(&root).arg(".")).stdout;
        let layer = layout.blob("application/vnd.oci.image.layer.v1.tar", tar);
        let config = json!({
            "os": "linux", "architecture": architecture,
            "created": format!("202{version}-01-01T00:00:0{second}Z"),
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
            "config": {
                "Cmd": ["sleep", "999"], "StopSignal": "SIGKILL",
                "Env": ["PATH=/bin", format!("V={version} {name}")],
            },
        });
        let config =
            layout.blob("application/vnd.oci.image.config.v1+json", config.to_string().into());
        let mut manifest = layout.manifest(&config, &layer);
        manifest["platform"] = json!({"os": "linux", "architecture": architecture});
        manifest
    });
    let mut index = layout.index(&[&native, &narrow]);
    index["annotations"] = json!({"io.containerd.image.name": IMAGE});
    let path = node.dir.join("platforms.tar");
    fs::write(&path, layout.archive(&json!([index]), &[])).unwrap();
    node.ok(&["image", "load", "-i", path.to_str().unwrap()]);
    format!("{IMAGE}@{}", digest(&narrow))
}

/// Listens on the address of the image's registry, in the node's network namespace.
struct SilentRegistry(TcpListener);

impl SilentRegistry {
    fn start(node: &Node) -> Self {
        let namespace = fs::File::open(format!("/run/netns/{}", node.netns)).unwrap();
        let bind = move || {
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            TcpListener::bind("127.0.0.1:5000").unwrap()
        };
        let listener = std::thread::spawn(bind).join().unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    #[track_caller]
    fn assert_unused(&self) {
        assert!(self.0.accept().is_err(), "the node has connected to the registry");
    }
}

fn narrow_service(keys: &str) -> String {
    format!("\n  web: {{image: '{IMAGE}', platform: linux/{NARROW}, {keys}}}")
}

#[track_caller]
fn up_without_warning(project: &Project<'_>) -> String {
    let errors = project.exits(0, "up -d").err;
    assert!(!errors.to_lowercase().contains("warning"), "{errors}");
    errors
}

fn version(project: &Project<'_>, service: &str) -> String {
    project.ok(&format!("exec -T {service} $ echo $V"))
}

#[test]
fn platform_selects_a_stored_platform_of_a_loaded_image() {
    let mut node = Node::swarm();
    let registry = SilentRegistry::start(&node);
    load(&node, 1);
    let platform = format!("--platform=linux/{NARROW}");
    let run = node.skep(&["run", "--rm", &platform, IMAGE, "cat", "/platform"]);
    assert_eq!((run.code, &*run.out), (0, "narrow"), "{}", run.err);
    assert!(!run.err.contains("WARNING"), "{}", run.err);
    assert_eq!(node.ok(&["run", "--rm", IMAGE, "cat", "/platform"]), "native");
    registry.assert_unused();

    let project = Project::new(&node, &narrow_service(""));
    up_without_warning(&project);
    assert_eq!(version(&project, "web"), "1 narrow");
    assert!(!up_without_warning(&project).contains("Updating"));
    load(&node, 2);
    up_without_warning(&project);
    assert_eq!(version(&project, "web"), "2 narrow");
    project.ok("down");

    node.stop_daemon();
    node.start_daemon();
    let project = Project { node: &node };
    up_without_warning(&project);
    assert_eq!(version(&project, "web"), "2 narrow");
    registry.assert_unused();
}

#[test]
fn a_service_that_is_pinned_to_a_loaded_platform_keeps_it_from_a_prune() {
    let node = Node::swarm();
    let registry = SilentRegistry::start(&node);
    let pinned = load(&node, 1);
    let create = node.skep(&["service", "create", "-qd", "--name=web", "--replicas=0", &pinned]);
    assert_eq!((create.code, &*create.err), (0, ""));
    load(&node, 2);
    node.ok(&["image", "prune", "-af"]);
    node.ok(&["service", "scale", "-d", "web=1"]);
    node.wait_running("web", 1);
    assert_eq!(node.ok(&["run", "--rm", &pinned, "sh", "-c", "echo $V"]), "1 narrow");
    registry.assert_unused();
}

#[test]
fn other_nodes_fetch_the_platform_from_the_node_that_has_loaded_it() {
    let cluster = Cluster::swarm(&["worker", "worker"]);
    let registries = Vec::from_iter(cluster.nodes.iter().map(SilentRegistry::start));
    let pinned = load(&cluster.nodes[0], 1);
    let keys = "volumes: ['data:/data'], deploy: {placement: {constraints: [node.labels.web==1]}}";
    let file = format!("{}\nvolumes: {{data: }}", narrow_service(keys));
    let project = Project::new(&cluster.nodes[0], &file);
    let allow = |n| project.node.ok(&["node", "update", "--label-add=web=1", &cluster.id(n)]);
    allow(2);
    up_without_warning(&project);
    assert_eq!(version(&project, "web"), "1 narrow");
    assert!(!up_without_warning(&project).contains("Updating"));

    allow(1);
    project.ok(&format!("standby add --node {}", cluster.id(1)));
    project.node.wait("the standby has the image", || {
        (cluster.nodes[1].skep(&["image", "inspect", &pinned]).code == 0).then_some(())
    });
    project.ok(&format!("move -f {}", cluster.id(1)));
    assert_eq!(version(&project, "web"), "1 narrow");
    registries.iter().for_each(SilentRegistry::assert_unused);
}

#[test]
fn platform_needs_an_image_that_some_manager_has_loaded() {
    let cluster = Cluster::swarm(&["manager", "worker"]);
    let project = Project::new(&cluster.nodes[0], &narrow_service(""));
    load(&cluster.nodes[2], 1);
    let errors = project.exits(1, "up -d").err;
    assert!(errors.contains(&format!("instead of linux/{NARROW}")), "{errors}");

    load(&cluster.nodes[1], 2);
    up_without_warning(&project);
    assert_eq!(version(&project, "web"), "2 narrow");
    assert!(!up_without_warning(&project).contains("Updating"));
}

#[test]
fn a_backup_restores_each_platform_of_a_loaded_image() {
    let (old, new) = (Node::swarm(), Node::swarm());
    let registries = [&old, &new].map(SilentRegistry::start);
    load(&old, 1);
    let file = format!("{}\n  native: {{image: '{IMAGE}'}}", narrow_service("scale: 0"));
    let project = Project::new(&old, &file);
    up_without_warning(&project);
    let backup = old.dir.join("backup").display().to_string();
    let errors = project.exits(0, &format!("backup --with-images {backup}")).err;
    assert!(!errors.contains("lacks the image"), "{errors}");

    let restored = Project { node: &new };
    fs::create_dir(restored.path("")).unwrap();
    restored.ok(&format!("restore {backup}"));
    restored.ok("up -d --scale web=1");
    assert_eq!(["web", "native"].map(|it| version(&restored, it)), ["1 narrow", "1 native"]);
    registries.iter().for_each(SilentRegistry::assert_unused);
}
