//! Tests that a command waits for a slow registry, unless it can use an image that a node has.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::compose::projects::Project;
use crate::net::in_netns;
use crate::node::Node;
use crate::test_registry::{Registry, noise_archive, push_archive};

/// Longer than the first attempt of a lookup waits.
const DELAY: Duration = Duration::from_secs(6);

/// A proxy on port 5001 for the node's registry on port 5000, which can delay requests.
struct SlowProxy {
    netns: PathBuf,
    delayed_requests: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
}

impl SlowProxy {
    fn start(node: &Node) -> Self {
        let netns = Path::new("/run/netns").join(&node.netns);
        let listener = in_netns(&netns, || TcpListener::bind("127.0.0.1:5001").unwrap());
        let proxy = Self { netns, delayed_requests: Arc::default(), is_stopped: Arc::default() };
        let (netns, delayed) = (proxy.netns.clone(), Arc::clone(&proxy.delayed_requests));
        let is_stopped = Arc::clone(&proxy.is_stopped);
        thread::spawn(move || {
            let is_running = |_: &_| !is_stopped.load(Ordering::SeqCst);
            for client in listener.incoming().map(Result::unwrap).take_while(is_running) {
                let server = in_netns(&netns, || TcpStream::connect("127.0.0.1:5000").unwrap());
                let delayed = Arc::clone(&delayed);
                thread::spawn(move || forward(&client, &server, &delayed));
            }
        });
        proxy
    }

    /// Delays the first request of the next `count` connections.
    fn delay(&self, count: usize) {
        self.delayed_requests.store(count, Ordering::SeqCst);
    }
}

impl Drop for SlowProxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        in_netns(&self.netns, || drop(TcpStream::connect("127.0.0.1:5001")));
    }
}

fn forward(client: &TcpStream, server: &TcpStream, delayed: &AtomicUsize) -> io::Result<()> {
    let mut first = [0];
    client.peek(&mut first)?;
    // A client tries TLS first, which the registry refuses.
    let is_http = first[0].is_ascii_uppercase();
    let take_one = |count: usize| count.checked_sub(1);
    if is_http && delayed.try_update(Ordering::SeqCst, Ordering::SeqCst, take_one).is_ok() {
        thread::sleep(DELAY);
    }
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Write))
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(server, client));
        copy(client, server)
    })
}

/// Pushes a new image as `NAME:1`.
fn push(node: &Node, name: &str, seed: u64) {
    let archive = noise_archive(node, "app:1", seed, 8);
    push_archive(node, &archive, &format!("127.0.0.1:5000/{name}:1"));
}

fn image_of(node: &Node, service: &str) -> String {
    let spec = &node.api(&format!("/services/{service}"))["Spec"];
    spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap().to_owned()
}

/// Creates a service without tasks. Returns the command's warnings.
fn create(node: &Node, name: &str, image: &str) -> String {
    let output = node.skep(&["service", "create", "-d", "--replicas=0", "--name", name, image]);
    assert_eq!(output.code, 0, "{output:?}");
    output.err
}

#[test]
fn compose_up_and_update_wait_for_a_slow_registry() {
    let node = Node::swarm();
    let (_registry, proxy) = (Registry::start(&node), SlowProxy::start(&node));
    push(&node, "web", 1);
    let project = Project { node: &node };
    project.write("\n  web: {<<: *box, image: '127.0.0.1:5001/web:1'}");
    proxy.delay(2);
    project.ok("up -d");
    let first = image_of(&node, "app_web");
    assert!(first.contains("@sha256:"), "{first}");

    // The node's image is of no use to an update.
    push(&node, "web", 2);
    proxy.delay(1);
    project.ok("update");
    assert_ne!(image_of(&node, "app_web"), first);
}

#[test]
fn only_an_image_that_no_node_has_waits_for_a_slow_registry() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let (_registry, proxy) = (Registry::start(manager), SlowProxy::start(manager));
    push(manager, "present", 1);
    push(manager, "absent", 2);
    worker.load_busybox("127.0.0.1:5001/present:1");
    proxy.delay(2);
    let warnings = create(manager, "present", "127.0.0.1:5001/present:1");
    assert!(warnings.contains("timeout") && warnings.contains("was loaded on"), "{warnings}");

    // The timeout of the previous lookup does not block this one.
    assert_eq!(create(manager, "absent", "127.0.0.1:5001/absent:1"), "");
    assert!(image_of(manager, "absent").contains("@sha256:"));
}
