//! Tests the proxy's control socket: user-visible errors, daemon restarts, binary upgrades and
//! malformed packets.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use nix::sys::signal::{Signal, kill};
use skep_base::id::NetworkId;
use skep_host::dataplane::DataplaneError;
use skep_model::protocol::control::parts::changes;
use skep_model::protocol::control::{Hello, Message, PortFault, RefusalReason, Shutdown};
use skep_model::protocol::route::OverlayRoute;
use skep_os::seqpacket::{Channel, ControlError, Deadline};

use super::*;

#[test]
fn port_in_use_is_reported_and_opened_once_free() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        let held = TcpListener::bind("0.0.0.0:80").unwrap();
        let elsewhere = ListenKey { ip: Some("198.51.100.1".parse().unwrap()), ..tcp(81) };
        let routes: &[(ListenKey, &[SocketAddr])] =
            &[(tcp(80), &[server]), (elsewhere, &[server]), (tcp(82), &[server])];
        let applied = proxy.try_set_routes(routes);
        let faults: Vec<(ListenKey, PortFault)> =
            applied.errors.iter().map(|e| (e.key, e.fault)).collect();
        assert_eq!(faults, [(tcp(80), PortFault::InUse), (elsewhere, PortFault::NoSuchAddress)]);
        assert_eq!(
            applied.errors[0].to_string(),
            "port 80/tcp is already in use by another program; stop it or publish another port"
        );
        assert_eq!(name_at("127.0.0.1:82").unwrap(), "one");
        assert_eq!(
            proxy.try_set_routes(routes).errors.len(),
            2,
            "errors must be reported for each table"
        );
        drop(held);
        // A child that another test has just forked holds the socket until it execs.
        eventually("the port is free", || proxy.try_set_routes(routes).errors.len() == 1);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

#[test]
fn restarted_daemon_reconnects_without_disrupting_the_proxy() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let pid = proxy.pid();
        let mut open = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut open, 3).unwrap(), "one");
        proxy.dataplane = None;
        assert_eq!(
            name_at("127.0.0.1:80").unwrap(),
            "one",
            "the proxy must serve without a daemon"
        );
        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-1")).unwrap());
        assert_eq!(proxy.pid(), pid);
        proxy.set_routes(&[(tcp(80), &[server]), (tcp(81), &[server])]);
        assert_eq!(name_at("127.0.0.1:81").unwrap(), "one");
        open.write_all(b"yes").unwrap();
        assert_eq!(read_name(&mut open, 3).unwrap(), "yes");
        assert_eq!(
            proxy.dataplane().stats().unwrap().routes[0].total,
            2,
            "the listener is the same"
        );
    });
}

#[test]
fn a_proxy_that_died_is_replaced_and_gets_the_routes() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let pid = proxy.pid();
        let target = nix::unistd::Pid::from_raw(pid.try_into().unwrap());
        kill(target, Signal::SIGKILL).unwrap();
        eventually("the proxy dies", || !is_running(pid));
        let stats = proxy.dataplane().stats().unwrap();
        assert_ne!(proxy.pid(), pid);
        assert_eq!(stats.routes.len(), 1);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

#[test]
fn two_daemons_that_start_at_once_find_one_proxy() {
    in_namespace(|| {
        let proxy = ProxyFixture { root: temp_root(), dataplane: None };
        let spawn_daemon = || {
            let config = proxy.config("build-1");
            std::thread::spawn(|| {
                Dataplane::connect_or_spawn(config).unwrap().welcome().unwrap().pid
            })
        };
        let starters: Vec<_> = (0..4).map(|_| spawn_daemon()).collect();
        let mut pids: Vec<u32> = starters.into_iter().map(|s| s.join().unwrap()).collect();
        pids.dedup();
        assert_eq!(pids.len(), 1, "{pids:?}");
    });
}

#[test]
fn proxy_start_failure_is_reported() {
    in_namespace(|| {
        let proxy = ProxyFixture { root: temp_root(), dataplane: None };
        let mut config = proxy.config("build-1");
        config.binary = "/nonexistent/skep".into();
        let error = Dataplane::connect_or_spawn(config.clone()).unwrap_err();
        assert!(matches!(error, DataplaneError::Run { .. }), "{error}");
        config.binary = env!("CARGO_BIN_EXE_skep").into();
        config.cgroup_procs = vec!["/nonexistent/cgroup.procs".into()];
        let error = Dataplane::connect_or_spawn(config.clone()).unwrap_err();
        assert!(error.to_string().contains("/nonexistent/cgroup.procs"), "{error}");
        config.exec_root = config.exec_root.join("missing");
        let error = Dataplane::connect_or_spawn(config).unwrap_err();
        assert!(matches!(error, DataplaneError::Start(_)), "{error}");
    });
}

#[test]
fn shutdown_stops_the_proxy_and_drain_waits_for_connections() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let pid = proxy.pid();
        let mut open = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut open, 3).unwrap(), "one");
        proxy.dataplane.take().unwrap().shutdown(true).unwrap();
        let refused = || TcpStream::connect("127.0.0.1:80").is_err();
        eventually("the listener closes", refused);
        open.write_all(b"yes").unwrap();
        assert_eq!(read_name(&mut open, 3).unwrap(), "yes");
        assert!(is_running(pid));
        drop(open);
        eventually("the proxy exits", || !is_running(pid));
        assert!(!proxy.socket().exists());

        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-1")).unwrap());
        let pid = proxy.pid();
        proxy.dataplane.take().unwrap().shutdown(false).unwrap();
        eventually("the proxy exits", || !is_running(pid));
    });
}

/// Starts clients that send requests continuously until `stop` is set.
fn load(stop: &Arc<AtomicBool>, responses: &Arc<AtomicU64>) -> Vec<std::thread::JoinHandle<()>> {
    let client = |_| {
        let (stop, responses) = (Arc::clone(stop), Arc::clone(responses));
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let mut stream = connect("127.0.0.1:80");
                stream.write_all(b"hey").expect("cannot send the request");
                assert_eq!(read_name(&mut stream, 6).expect("no response"), "onehey");
                responses.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    (0..8).map(client).collect()
}

#[test]
fn a_new_binary_takes_over_under_load_without_one_error() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        // So many that their sockets do not fit into one packet.
        let keys: Vec<ListenKey> = (1_000..1_300).map(tcp).chain([tcp(80), udp(53)]).collect();
        let backends = [server];
        let routes: Vec<(ListenKey, &[SocketAddr])> =
            keys.iter().map(|key| (*key, &backends[..])).collect();
        proxy.set_routes(&routes);
        let first = proxy.pid();
        let mut old = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut old, 3).unwrap(), "one");
        let (stop, responses) = (Arc::default(), Arc::default());
        let clients = load(&stop, &responses);
        let mut pids = vec![first];
        for build in ["build-2", "build-3", "build-2", "build-1"] {
            let before = responses.load(Ordering::Relaxed);
            proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config(build)).unwrap());
            assert_eq!(proxy.dataplane().welcome().unwrap().build, build);
            pids.push(proxy.pid());
            eventually("clients are served", || responses.load(Ordering::Relaxed) > before + 100);
        }
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().expect("a client saw an error");
        }
        let intermediate = &pids[1..pids.len() - 1];
        eventually("proxies without connections exit", || {
            intermediate.iter().all(|pid| !is_running(*pid))
        });
        assert!(is_running(first), "the first proxy must still be draining");
        old.write_all(b"yes").unwrap();
        assert_eq!(read_name(&mut old, 3).unwrap(), "yes");
        assert_eq!(name_at("127.0.0.1:1234").unwrap(), "one");
        drop(old);
        eventually("the first proxy exits", || !is_running(first));
        proxy.set_routes(&routes);
        assert!(proxy.socket().exists());
    });
}

#[test]
fn table_larger_than_the_socket_buffer_is_handed_over() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        let mut table = table(&[(tcp(80), &[server])]);
        for number in 0..16_000 {
            let (network, addresses) = (NetworkId::new(1), vec![Ipv4Addr::from_bits(number)]);
            let name = format!("{number:0100}");
            table.insert_overlay(OverlayRoute::Name { network, name, addresses }).unwrap();
        }
        proxy.dataplane().set_routes(&table).unwrap();
        let pid = proxy.pid();
        let deadline = Deadline::after(TIMEOUT);
        let channel = Channel::connect(&proxy.socket()).unwrap();
        let hello = Hello { build: "build-2".to_owned() };
        channel.send(&Message::TakeOver(hello), deadline).unwrap();
        let mut message = channel.recv(deadline).unwrap().message;
        eventually("the proxy waits for its reader", || state(pid) == Some('S'));
        while !matches!(message, Message::SocketHandover(_)) {
            message = channel.recv(deadline).unwrap().message;
        }
    });
}

#[test]
fn a_shutdown_reaches_a_proxy_that_drains() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let first = proxy.pid();
        let mut open = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut open, 3).unwrap(), "one");
        // The second proxy has nothing to drain and exits. The third can still reach the first.
        for build in ["build-2", "build-3"] {
            let before = proxy.pid();
            proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config(build)).unwrap());
            assert_ne!(proxy.pid(), before);
            eventually("only the first one drains", || before == first || !is_running(before));
        }
        assert!(is_running(first));
        proxy.dataplane.take().unwrap().shutdown(false).unwrap();
        eventually("the first proxy exits", || !is_running(first));
        assert_eq!(open.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_graceful_shutdown_awaits_a_replaced_proxy_and_then_stops_it() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let first = proxy.pid();
        let mut open = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut open, 3).unwrap(), "one");
        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-2")).unwrap());
        let second = proxy.pid();
        let (grace, started) = (Duration::from_millis(500), Instant::now());
        Dataplane::shutdown_within(proxy.config("build-2"), grace).unwrap();
        assert!(started.elapsed() >= grace);
        eventually("both proxies exit", || !is_running(first) && !is_running(second));

        // Without connections, the shutdown does not use its grace period.
        for build in ["build-2", "build-3"] {
            proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config(build)).unwrap());
        }
        let started = Instant::now();
        Dataplane::shutdown_within(proxy.config("build-3"), TIMEOUT).unwrap();
        assert!(started.elapsed() < TIMEOUT);
    });
}

/// The successor may be of a release that expects all inherited sockets to listen.
#[test]
fn no_port_refuses_clients_during_a_takeover() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        proxy.set_routes(&[(tcp(80), &[])]);
        let deadline = Deadline::after(TIMEOUT);
        let channel = Channel::connect(&proxy.socket()).unwrap();
        channel.send(&Message::TakeOver(Hello { build: "build-2".to_owned() }), deadline).unwrap();
        while !matches!(channel.recv(deadline).unwrap().message, Message::SocketHandover(_)) {}
        proxy.set_routes(&[(tcp(80), &[]), (tcp(81), &[])]);
        assert_eq!(name_at("127.0.0.1:80").unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn takeover_completes_after_its_parent_is_killed() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let old = proxy.pid();
        let signal = |signal| {
            kill(nix::unistd::Pid::from_raw(old.try_into().unwrap()), signal).unwrap();
        };
        signal(Signal::SIGSTOP);
        let mut waiting = Command::new(env!("CARGO_BIN_EXE_skep"))
            .args(["proxy", "--detach", "--takeover", "--build", "build-2", "--control"])
            .arg(proxy.socket())
            .spawn()
            .unwrap();
        let children = format!("/proc/{0}/task/{0}/children", waiting.id());
        eventually("the takeover starts", || {
            !std::fs::read_to_string(&children).unwrap().is_empty()
        });
        waiting.kill().unwrap();
        waiting.wait().unwrap();
        signal(Signal::SIGCONT);
        eventually("the old proxy exits", || !is_running(old));
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        proxy.dataplane = Dataplane::connect(proxy.config("build-2")).unwrap();
        assert_eq!(proxy.dataplane().welcome().unwrap().build, "build-2");
    });
}

#[test]
fn aborted_takeover_changes_nothing() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let deadline = Deadline::after(TIMEOUT);
        let channel = Channel::connect(&proxy.socket()).unwrap();
        let take_over = Message::TakeOver(Hello { build: "build-2".to_owned() });
        channel.send(&take_over, deadline).unwrap();
        let change = channel.recv(deadline).unwrap();
        assert!(matches!(change.message, Message::Change(_)));
        let handed = channel.recv(deadline).unwrap();
        assert!(matches!(handed.message, Message::SocketHandover(_)));
        assert_eq!(handed.descriptors.len(), 2);
        let second = Channel::connect(&proxy.socket()).unwrap();
        second.send(&take_over, deadline).unwrap();
        let response = second.recv(deadline).unwrap().message;
        assert!(matches!(response, Message::Refused(r) if r.reason == RefusalReason::Draining));
        drop((channel, handed));
        let pid = proxy.pid();
        proxy.set_routes(&[(tcp(80), &[server]), (tcp(81), &[server])]);
        assert_eq!(name_at("127.0.0.1:81").unwrap(), "one");
        assert_eq!(proxy.pid(), pid);
        // A peer that did not receive the sockets cannot claim them.
        let channel = Channel::connect(&proxy.socket()).unwrap();
        channel.send(&Message::TakeOverDone, deadline).unwrap();
        assert!(matches!(channel.recv(deadline).unwrap().message, Message::Refused(_)));
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

#[test]
fn hostile_packets_are_refused_and_change_nothing() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let deadline = Deadline::after(TIMEOUT);
        let before = descriptors(proxy.pid());
        let good = Message::Shutdown(Shutdown { drain: false }).encode().unwrap();
        let mut packets: Vec<Vec<u8>> = (1..good.len()).map(|end| good[..end].to_vec()).collect();
        packets.extend([vec![0xff; 60_000], vec![0; 65_537]]);
        // The version byte with an unknown layout, and with an unknown feature level.
        packets.extend([0x07, 0xf9].map(|version| vec![8, version, 1, 0, 0, 0, 0]));
        packets.push(Message::Exiting.encode().unwrap());
        for packet in &packets {
            let channel = Channel::connect(&proxy.socket()).unwrap();
            let raw = std::os::fd::AsRawFd::as_raw_fd(&channel.as_fd());
            let flags = nix::sys::socket::MsgFlags::empty();
            nix::sys::socket::send(raw, packet, flags).unwrap();
            let response = channel.recv(deadline).unwrap().message;
            let malformed =
                matches!(&response, Message::Refused(r) if r.reason == RefusalReason::Malformed);
            assert!(malformed, "{:?} {response:?}", packet.first());
            assert!(matches!(channel.recv(deadline), Err(ControlError::Disconnected)));
        }
        // Unexpected descriptors are closed.
        let channel = Channel::connect(&proxy.socket()).unwrap();
        let null = std::fs::File::open("/dev/null").unwrap();
        let many = [null.as_fd(); 200];
        channel.send_with_fds(&Message::Query, &many, deadline).unwrap();
        assert!(matches!(channel.recv(deadline).unwrap().message, Message::Stats(_)));
        // A delta against a version that is not current.
        let delta = table(&[]).delta_from(&table(&[(tcp(80), &[server])]));
        let change = changes(false, 77, 78, delta).remove(0);
        channel.send(&Message::Change(change), deadline).unwrap();
        let response = channel.recv(deadline).unwrap().message;
        assert!(
            matches!(response, Message::Refused(r) if r.reason == RefusalReason::VersionMismatch)
        );
        drop(channel);
        // Exceed the connection limit.
        let channels: Vec<Channel> =
            (0..20).map(|_| Channel::connect(&proxy.socket()).unwrap()).collect();
        let busy = channels[19].recv(deadline).unwrap().message;
        assert!(matches!(busy, Message::Refused(r) if r.reason == RefusalReason::Busy));
        drop(channels);
        eventually("all descriptors are closed", || descriptors(proxy.pid()) == before);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        assert!(proxy.dataplane().stats().unwrap().totals.refused >= packets.len() as u64);
    });
}

#[test]
fn control_socket_is_owner_only() {
    in_namespace(|| {
        let proxy = ProxyFixture::new();
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(proxy.socket()).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
    });
}

#[test]
fn a_thousand_ports_open_and_close() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        let before = descriptors(proxy.pid());
        let keys: Vec<ListenKey> = (10_000..11_000).map(tcp).collect();
        let backends = [server];
        let routes: Vec<(ListenKey, &[SocketAddr])> =
            keys.iter().map(|key| (*key, &backends[..])).collect();
        proxy.set_routes(&routes);
        assert_eq!(name_at("127.0.0.1:10999").unwrap(), "one");
        assert_eq!(proxy.dataplane().stats().unwrap().routes.len(), 1_000);
        proxy.set_routes(&routes[..1]);
        eventually("the others are closed", || descriptors(proxy.pid()) == before + 1);
        let refused = TcpStream::connect("127.0.0.1:10999").unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    });
}
