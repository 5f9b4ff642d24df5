//! Tests how connections reach a registry: with a broken IPv6 route, and through a proxy.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use skep_base::error_chain;
use skep_host::images::{ProxyConfig, RegistryConfig, host_platform};
use skep_model::image::reference::Reference;

use super::pull::{certificates, pull};
use super::registry::Registry;
use super::{TempDir, config, enter_private_network, replace_file, run};
use crate::node::WAIT_TIMEOUT;

#[test]
fn silent_ipv6_addresses_do_not_stall_a_pull() {
    enter_private_network();
    // Without neighbour discovery, the link drops every packet and reports nothing.
    let commands = "ip link add dead arp off up type veth peer name far && ip link set far up && \
                    ip address add 2001:db8::1/64 dev dead nodad";
    run("sh", &["-c", commands]);
    let dir = TempDir::new();
    let hosts: String = (2..10).map(|n| format!("2001:db8::{n} hub.test\n")).collect();
    replace_file(&dir, "/etc/hosts", &(hosts + "10.99.0.1 hub.test\n"));
    let registry = Registry::start_at("10.99.0.1:0", "", "");
    let host = format!("hub.test:{}", registry.address.port());
    let first = host.to_socket_addrs().unwrap().next().unwrap();
    let silent = TcpStream::connect_timeout(&first, Duration::from_millis(50)).unwrap_err();
    assert_eq!(silent.kind(), ErrorKind::TimedOut, "{first}");

    let (insecure, connect_timeout) = (vec![host.clone()], WAIT_TIMEOUT * 4);
    let config = RegistryConfig { insecure, connect_timeout, ..config() };
    let store = super::open_with(&dir.path("store"), host_platform(), config);
    let (sender, result) = mpsc::channel();
    thread::spawn(move || sender.send(pull(&store, &format!("{host}/a:1")).0.unwrap_err()));
    let error = result.recv_timeout(WAIT_TIMEOUT).expect("the pull does not wait for IPv6");
    assert!(error.contains("manifest unknown"), "{error}");
}

#[test]
fn a_plain_http_registry_is_refused_with_the_setting_that_allows_it() {
    enter_private_network();
    let (dir, registry) = (TempDir::new(), Registry::start_at("10.99.0.1:0", "", ""));
    let store = super::open_with(&dir.path("store"), host_platform(), config());
    let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    let error = error_chain::format(&store.distribution(&reference, None, &|| false).unwrap_err());
    assert!(error.contains("insecure-registries"), "{error}");
}

/// Starts a CONNECT proxy that reports the target of each tunnel.
pub(super) fn start_proxy() -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, targets)) = (listener.local_addr().unwrap(), mpsc::channel());
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&client).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let target = head[0].split(' ').nth(1).unwrap();
            let server = TcpStream::connect(target).unwrap();
            sender.send(target.to_owned()).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (address, targets)
}

#[test]
fn https_uses_the_proxy_unless_no_proxy_matches() {
    enter_private_network();
    let dir = TempDir::new();
    let registry = Registry::start_at("10.99.0.1:0", "", &certificates(&dir));
    let (address, targets) = start_proxy();
    for (no_proxy, is_proxied) in [("10.98.0.0/16", true), ("lan, 10.99.0.0/16", false)] {
        let proxy = ProxyConfig::from_environment(&|name| match name {
            "HTTPS_PROXY" => Some(format!("http://{address}")),
            "ALL_PROXY" => Some("http://127.0.0.1:1".to_owned()),
            "NO_PROXY" => Some(no_proxy.to_owned()),
            _ => None,
        });
        let config = RegistryConfig { proxy, ca_files: vec![dir.path("ca.pem")], ..config() };
        let store = super::open_with(&dir.path("store"), host_platform(), config);
        let error = pull(&store, &registry.name("a:1")).0.unwrap_err();
        assert!(error.contains("manifest unknown"), "{error}");
        let expected = is_proxied.then(|| registry.address.to_string());
        assert_eq!(targets.try_iter().last(), expected, "{no_proxy}");
    }
}
