//! Tests that the names of registries, proxies and managers resolve with name servers on which both
//! C libraries fail: glibc waits for the silent first server, and musl accepts the third.

use std::net::UdpSocket;
use std::time::{Duration, Instant};
use std::{fs, thread};

use skep_host::images::{ProxyConfig, RegistryConfig, host_platform};
use skep_model::image::reference::Reference;

use super::connect::start_proxy;
use super::mock_registry::{MockRegistry, MockResponse};
use super::registry::Registry;
use super::{TempDir, config, enter_network_of, enter_private_network, replace_file};
use crate::cluster::Cluster;
use crate::node::quoted_skep;
use crate::upgrades::install::script;

const RESOLV_CONF: &str = "nameserver 127.0.0.51\nnameserver 127.0.0.52\nnameserver 127.0.0.53\n\
                           search test\noptions timeout:30 edns0\n";

/// Starts the servers in this thread's network namespace. Only the second knows `hub.test`, and it
/// denies the name for IPv6. Returns the socket of the silent one.
fn start_name_servers(ip: [u8; 4]) -> UdpSocket {
    for (address, knows) in [("127.0.0.52:53", true), ("127.0.0.53:53", false)] {
        let (socket, mut query) = (UdpSocket::bind(address).unwrap(), [0; 512]);
        thread::spawn(move || {
            while let Ok((length, client)) = socket.recv_from(&mut query) {
                // Only a query with an OPT record gets a whole response, and TCP is closed.
                let has_edns = std::mem::take(&mut query[11]) == 1;
                let mut response = query[..length - if has_edns { 11 } else { 0 }].to_vec();
                response[2..4].copy_from_slice(&[if has_edns { 0x81 } else { 0x83 }, 0x83]);
                if knows && response.ends_with(b"\x03hub\x04test\0\0\x01\0\x01") {
                    (response[3], response[7]) = (0x80, 1);
                    response.extend(b"\xc0\x0c\0\x01\0\x01\0\0\0\x0a\0\x04".iter().chain(&ip));
                    thread::sleep(Duration::from_millis(50));
                }
                socket.send_to(&response, client).unwrap();
            }
        });
    }
    UdpSocket::bind("127.0.0.51:53").unwrap()
}

#[test]
fn registry_and_proxy_resolve_at_the_first_server_that_responds() {
    enter_private_network();
    let (dir, _silent) = (TempDir::new(), start_name_servers([127, 0, 0, 1]));
    replace_file(&dir, "/etc/resolv.conf", RESOLV_CONF);
    let port = MockRegistry::start(|_, _| MockResponse::new(404, b"")).address.port();
    let (address, targets) = start_proxy();
    let proxy = ProxyConfig::from_environment(&|name| {
        (name == "HTTPS_PROXY").then(|| format!("http://hub.test:{}", address.port()))
    });
    let config = RegistryConfig { proxy, insecure: vec!["hub".to_owned()], ..config() };
    let store = super::open_with(&dir.path("store"), host_platform(), config);
    let look_up = |host: &str| {
        let reference = Reference::parse(&format!("{host}/a:1")).unwrap();
        let start = Instant::now();
        let error = store.distribution(&reference, None, &|| false).unwrap_err();
        assert!(start.elapsed().as_secs() < 30, "{host} waited for the silent server's timeout");
        error.to_string()
    };
    let error = look_up(&format!("hub:{port}"));
    assert!(error.contains("manifest unknown"), "{error}");

    let proxied = Registry::start_at("10.99.0.1:0", "", "");
    let error = look_up(&proxied.address.to_string());
    assert_eq!(targets.try_recv(), Ok(proxied.address.to_string()), "{error}");
}

#[test]
fn join_resolves_at_the_first_server_that_responds() {
    let mut cluster = Cluster::new(2);
    let [manager, worker] = &mut cluster.nodes[..] else { panic!("two nodes") };
    let (file, program) = (worker.dir.join("resolv.conf"), worker.dir.join("daemon.sh"));
    fs::write(&file, RESOLV_CONF).unwrap();
    let mount = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let text = format!("exec unshare --mount sh -c '{mount}' {file:?} {} \"$@\"", quoted_skep());
    script(worker, &program, &text);
    worker.stop_daemon();
    worker.program = program;
    worker.start_daemon();
    enter_network_of(worker);
    let _silent = start_name_servers([10, 9, 0, 1]);
    manager.ok(&["init", "--advertise-addr", "10.9.0.1"]);
    worker.ok(&["join", "--token", &manager.ok(&["join-token", "-q", "worker"]), "hub"]);
    worker.ok(&["leave"]);
}
