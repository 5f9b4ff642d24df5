//! Tests TCP proxying: data integrity, propagation of half-closes and resets, and failover between
//! backends.

use std::io::ErrorKind;
use std::net::Shutdown;
use std::os::fd::AsRawFd;

use skep_base::rng::Rng;

use super::*;

/// Returns bytes in which loss, duplication or reordering is detectable.
pub(super) fn pattern(length: usize) -> Vec<u8> {
    let mut state = 1u32;
    let step = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    };
    (0..length).map(step).collect()
}

/// Starts a mock task that echoes all its input after the client half-closes.
pub(super) fn echo_after_eof(at: &str) -> SocketAddr {
    task(at, |mut stream| {
        let mut all = Vec::new();
        if stream.read_to_end(&mut all).is_ok() {
            drop(stream.write_all(&all));
        }
    })
}

pub(super) fn reset(stream: TcpStream) {
    let linger = nix::libc::linger { l_onoff: 1, l_linger: 0 };
    nix::sys::socket::setsockopt(&stream, nix::sys::socket::sockopt::Linger, &linger).unwrap();
}

#[test]
fn bodies_pass_unchanged_over_ipv4_and_ipv6_through_a_half_close() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let (v4, v6) = (echo_after_eof("127.0.0.1:0"), echo_after_eof("[::1]:0"));
        let only = |ip: &str| ListenKey { ip: Some(ip.parse().unwrap()), ..tcp(82) };
        proxy.set_routes(&[
            (tcp(80), &[v4]),
            (tcp(81), &[v6]),
            (only("127.0.0.1"), &[v6]),
            (only("::1"), &[v4]),
        ]);
        let ports = [80, 81, 82].map(|port| [format!("127.0.0.1:{port}"), format!("[::1]:{port}")]);
        for (at, length) in ports.iter().flatten().zip([0, 1, 1_000, 32_768, 1 << 20, 9_000_000]) {
            let mut stream = connect(at);
            let sent = pattern(length);
            let mut writer = stream.try_clone().unwrap();
            let copy = sent.clone();
            let writing = std::thread::spawn(move || {
                writer.write_all(&copy).unwrap();
                writer.shutdown(Shutdown::Write).unwrap();
            });
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            writing.join().unwrap();
            assert!(received == sent, "{at}: {length} bytes became {}", received.len());
        }
        let stats = proxy.dataplane().stats().unwrap();
        assert_eq!(stats.routes.len(), 4);
        assert_eq!(stats.routes.iter().map(|r| r.total).sum::<u64>(), 6);
        let all: u64 = [0, 1, 1_000, 32_768, 1 << 20, 9_000_000].iter().sum();
        assert_eq!(stats.routes.iter().map(|r| r.bytes_in).sum::<u64>(), all);
        assert_eq!(stats.routes.iter().map(|r| r.bytes_out).sum::<u64>(), all);
        assert!(stats.totals.spliced > 0, "large bodies are spliced");
    });
}

#[test]
fn task_can_half_close_and_still_receive() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let (result_tx, result_rx) = std::sync::mpsc::sync_channel(1);
        let server = task("127.0.0.1:0", move |mut stream| {
            stream.write_all(b"bye").unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let mut rest = String::new();
            stream.read_to_string(&mut rest).unwrap();
            result_tx.send(rest).unwrap();
        });
        proxy.set_routes(&[(tcp(80), &[server])]);
        let mut stream = connect("127.0.0.1:80");
        let mut all = String::new();
        stream.read_to_string(&mut all).unwrap();
        assert_eq!(all, "bye");
        stream.write_all(b"still here").unwrap();
        drop(stream);
        assert_eq!(result_rx.recv_timeout(TIMEOUT).unwrap(), "still here");
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
    });
}

#[test]
fn reset_after_half_close_closes_both_sides() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        // This task half-closes, then resets once the client has seen the EOF.
        let server = task("127.0.0.1:0", |mut stream| {
            stream.shutdown(Shutdown::Write).unwrap();
            stream.read_exact(&mut [0]).unwrap();
            reset(stream);
        });
        // This task reads to EOF and sends nothing.
        let silent = task("127.0.0.1:0", |mut stream| {
            drop(stream.read_to_end(&mut Vec::new()));
            std::thread::sleep(TIMEOUT);
        });
        proxy.set_routes(&[(tcp(80), &[server]), (tcp(81), &[silent])]);
        let mut first = connect("127.0.0.1:80");
        assert_eq!(first.read(&mut [0]).unwrap(), 0);
        first.write_all(b"!").unwrap();
        // The FIN and the reset arrive together or separately.
        for pause in [Duration::ZERO, Duration::from_millis(50)] {
            let second = connect("127.0.0.1:81");
            second.shutdown(Shutdown::Write).unwrap();
            std::thread::sleep(pause);
            reset(second);
        }
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
        drop(first);
    });
}

#[test]
fn urgent_data_is_forwarded_inline() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = task("127.0.0.1:0", |stream| {
            drop(std::io::copy(&mut &stream, &mut &stream));
        });
        proxy.set_routes(&[(tcp(80), &[server])]);
        // The preceding data is copied in the first case and spliced in the second.
        for length in [3, 4 << 20] {
            let stream = connect("127.0.0.1:80");
            let sent = [pattern(length), b"!".to_vec(), pattern(length)].concat();
            let mut received = vec![0; sent.len()];
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    (&stream).write_all(&sent[..length]).unwrap();
                    let urgent = nix::sys::socket::MsgFlags::MSG_OOB;
                    nix::sys::socket::send(stream.as_raw_fd(), b"!", urgent).unwrap();
                    (&stream).write_all(&sent[length + 1..]).unwrap();
                });
                (&stream).read_exact(&mut received).unwrap();
            });
            assert!(received == sent, "{length}");
        }
    });
}

#[test]
fn resets_propagate() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let (result_tx, result_rx) = std::sync::mpsc::sync_channel(1);
        let server = task("127.0.0.1:0", move |mut stream| {
            let mut message = [0; 4];
            stream.read_exact(&mut message).unwrap();
            if message == *b"mine" {
                stream.write_all(b"last words").unwrap();
                reset(stream);
                return;
            }
            result_tx.send(stream.read(&mut message).map_err(|e| e.kind())).unwrap();
        });
        proxy.set_routes(&[(tcp(80), &[server])]);

        let mut stream = connect("127.0.0.1:80");
        stream.write_all(b"mine").unwrap();
        let mut buffer = [0; 10];
        stream.read_exact(&mut buffer).expect("data sent before the reset");
        assert_eq!(buffer, *b"last words");
        assert_eq!(stream.read(&mut buffer).unwrap_err().kind(), ErrorKind::ConnectionReset);

        let mut stream = connect("127.0.0.1:80");
        stream.write_all(b"your").unwrap();
        eventually("the data is forwarded", || {
            proxy.dataplane().stats().unwrap().routes[0].bytes_in == 8
        });
        reset(stream);
        assert_eq!(result_rx.recv_timeout(TIMEOUT).unwrap(), Err(ErrorKind::ConnectionReset));
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
    });
}

#[test]
fn slow_reader_gets_all_data_without_blocking_others() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        const LENGTH: usize = 24 << 20;
        let server = task("127.0.0.1:0", |mut stream| {
            let mut kind = [0];
            stream.read_exact(&mut kind).unwrap();
            if kind[0] == b'1' {
                stream.write_all(&pattern(LENGTH)).unwrap();
            } else {
                stream.write_all(b"quick").unwrap();
            }
        });
        proxy.set_routes(&[(tcp(80), &[server])]);
        let mut slow = connect("127.0.0.1:80");
        slow.write_all(b"1").unwrap();
        let bytes_out =
            |proxy: &mut ProxyFixture| proxy.dataplane().stats().unwrap().routes[0].bytes_out;
        let mut before = 0;
        eventually("the slow one is stuck", || {
            std::thread::sleep(Duration::from_millis(20));
            let now = bytes_out(&mut proxy);
            now > 0 && std::mem::replace(&mut before, now) == now
        });
        assert!(bytes_out(&mut proxy) < LENGTH as u64, "no backpressure");
        for _ in 0..20 {
            let mut quick = connect("127.0.0.1:80");
            quick.write_all(b"2").unwrap();
            let mut message = String::new();
            quick.read_to_string(&mut message).unwrap();
            assert_eq!(message, "quick");
        }
        let mut received = Vec::new();
        slow.read_to_end(&mut received).unwrap();
        assert!(received == pattern(LENGTH), "{} bytes", received.len());
    });
}

#[test]
fn unresponsive_task_is_skipped_with_backoff() {
    in_namespace(|| {
        // Packets to this subnet are dropped.
        ip(&["link", "add", "lost", "type", "veth", "peer", "name", "found"]);
        ip(&["addr", "add", "10.9.0.1/24", "dev", "lost"]);
        ip(&["link", "set", "lost", "up"]);
        ip(&["link", "set", "found", "up"]);
        ip(&["neigh", "add", "10.9.0.2", "lladdr", "02:00:00:00:00:01", "dev", "lost"]);
        let mut proxy = ProxyFixture::new();
        let good = echo_task("127.0.0.1:0", "one");
        let refusing = addr("127.0.0.1:9");
        let (silent, unroutable) = (addr("10.9.0.2:80"), addr("203.0.113.1:80"));
        proxy.set_routes(&[(tcp(80), &[refusing, silent, unroutable, good])]);
        for _ in 0..60 {
            assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        }
        let route = proxy.dataplane().stats().unwrap().routes[0];
        // Without backoff, the three bad backends would fail more than once per connection.
        assert!((3..30).contains(&route.dial_failures), "{route:?}");
        assert_eq!(route.unserved, 0);
    });
}

#[test]
fn a_refusing_port_stays_bound_survives_a_takeover_and_reopens_by_itself() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let backend = addr("127.0.0.1:9");
        proxy.set_routes(&[(tcp(80), &[backend]), (tcp(81), &[])]);
        let is_refused = |at| name_at(at).unwrap_err().kind() == ErrorKind::ConnectionRefused;
        eventually("the port refuses", || is_refused("127.0.0.1:80"));
        for at in ["0.0.0.0:80", "127.0.0.1:81"] {
            let taken = TcpListener::bind(at).unwrap_err();
            assert_eq!(taken.kind(), ErrorKind::AddrInUse, "{at}");
        }

        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-2")).unwrap());
        assert!(is_refused("127.0.0.1:81"));
        eventually("the port refuses again", || is_refused("127.0.0.1:80"));
        echo_task("127.0.0.1:9", "one");
        eventually("the port reopens", || name_at("127.0.0.1:80").is_ok());
        proxy.set_routes(&[(tcp(81), &[backend])]);
        assert_eq!(name_at("127.0.0.1:81").unwrap(), "one");
    });
}

#[test]
fn client_is_reset_without_a_reachable_backend() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let (one, two) = (addr("127.0.0.1:8"), addr("127.0.0.1:9"));
        proxy.set_routes(&[(tcp(80), &[one, two]), (tcp(81), &[])]);
        for at in ["127.0.0.1:80", "[::1]:80"] {
            let error = name_at(at).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{at}");
        }
        let without_task = name_at("127.0.0.1:81").unwrap_err();
        assert_eq!(without_task.kind(), ErrorKind::ConnectionRefused);
        let stats = proxy.dataplane().stats().unwrap();
        assert_eq!(
            stats.routes.iter().map(|r| (r.active, r.unserved)).collect::<Vec<_>>(),
            [(0, 2), (0, 0)]
        );
        // A backend that starts listening is used despite its earlier failures.
        let one = echo_task("127.0.0.1:9", "two");
        proxy.set_routes(&[(tcp(80), &[one])]);
        eventually("the backend is used", || {
            name_at("127.0.0.1:80").is_ok_and(|name| name == "two")
        });
    });
}

#[test]
fn connections_are_balanced_and_survive_backend_removal() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let one = echo_task("127.0.0.1:0", "one");
        let two = echo_task("127.0.0.1:0", "two");
        proxy.set_routes(&[(tcp(80), &[one, two])]);
        let mut open: Vec<TcpStream> = (0..10).map(|_| connect("127.0.0.1:80")).collect();
        let names: Vec<String> = open.iter_mut().map(|s| read_name(s, 3).unwrap()).collect();
        assert_eq!(names.iter().filter(|name| *name == "one").count(), 5);

        proxy.set_routes(&[(tcp(80), &[two])]);
        for _ in 0..10 {
            assert_eq!(name_at("127.0.0.1:80").unwrap(), "two");
        }
        for stream in &mut open {
            stream.write_all(b"hey").unwrap();
            assert_eq!(read_name(stream, 3).unwrap(), "hey");
        }
        // Without the listener, new connections are refused and open ones continue.
        proxy.set_routes(&[]);
        let refused = TcpStream::connect("127.0.0.1:80").unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        for stream in &mut open {
            stream.write_all(b"yes").unwrap();
            assert_eq!(read_name(stream, 3).unwrap(), "yes");
        }
        eventually("only the original flows are open", || {
            proxy.dataplane().stats().unwrap().totals.flows == 10
        });
        drop(open);
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
    });
}

#[test]
fn idle_connections_are_cheap_and_leak_nothing() {
    in_namespace(|| {
        const IDLE: usize = 2_000;
        let (_, hard) =
            nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).unwrap();
        nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, hard, hard)
            .unwrap();
        let mut proxy = ProxyFixture::new();
        // This backend accepts connections and keeps them open.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        std::thread::spawn(move || listener.incoming().flatten().collect::<Vec<_>>());
        let quick = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server]), (tcp(81), &[quick])]);
        let (before, private) = (descriptors(proxy.pid()), private_kib(proxy.pid()));
        let idle: Vec<TcpStream> = (0..IDLE).map(|_| connect("127.0.0.1:80")).collect();
        eventually("all are open", || {
            proxy.dataplane().stats().unwrap().totals.flows == IDLE as u64
        });
        assert_eq!(name_at("127.0.0.1:81").unwrap(), "one");
        let per_connection = private_kib(proxy.pid()).saturating_sub(private) * 1_024 / IDLE;
        println!("{per_connection} bytes for each idle connection");
        assert!(per_connection <= 2_048, "{per_connection} bytes for each idle connection");
        for stream in idle {
            reset(stream);
        }
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
        assert_eq!(descriptors(proxy.pid()), before);
    });
}

#[test]
fn at_its_limit_the_proxy_lets_clients_wait_and_serves_them_later() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::with_arguments(&["--max-flows", "20"]);
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let mut first: Vec<TcpStream> = (0..20).map(|_| connect("127.0.0.1:80")).collect();
        for stream in &mut first {
            assert_eq!(read_name(stream, 3).unwrap(), "one");
        }
        let mut later: Vec<TcpStream> = (0..30).map(|_| connect("127.0.0.1:80")).collect();
        eventually("accept is paused", || proxy.dataplane().stats().unwrap().totals.pauses > 0);
        let warning = skep_host::net::connection_limits::warnings(&proxy.root).next().unwrap();
        assert!(warning.to_string().contains("proxy carries 20 connections"), "{warning}");
        assert_eq!(proxy.dataplane().stats().unwrap().totals.flows, 20);
        later[0].set_nonblocking(true).unwrap();
        assert_eq!(later[0].read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        later[0].set_nonblocking(false).unwrap();
        drop(first);
        for mut stream in later {
            assert_eq!(read_name(&mut stream, 3).unwrap(), "one");
        }
    });
}

#[test]
fn a_proxy_that_stays_at_its_limit_closes_its_ports_until_it_has_room() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::with_arguments(&["--max-flows", "4"]);
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server]), (tcp(81), &[server])]);
        let mut open: Vec<TcpStream> = (0..4).map(|_| connect("127.0.0.1:80")).collect();
        open.iter_mut().for_each(|stream| assert_eq!(read_name(stream, 3).unwrap(), "one"));
        assert_eq!(name_at("127.0.0.1:80").unwrap_err().kind(), ErrorKind::ConnectionReset);
        // The proxy closes its ports in turn, so this connection may still be queued, and then reset.
        name_at("127.0.0.1:81").unwrap_err();
        assert_eq!(name_at("127.0.0.1:81").unwrap_err().kind(), ErrorKind::ConnectionRefused);
        open.pop();
        eventually("the ports reopen", || name_at("127.0.0.1:81").is_ok());
    });
}

#[test]
fn proxy_recovers_from_descriptor_exhaustion() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let limit = descriptors(proxy.pid()) + 9;
        let status = Command::new("prlimit")
            .arg(format!("--pid={}", proxy.pid()))
            .arg(format!("--nofile={limit}:{limit}"))
            .status();
        assert!(status.unwrap().success());
        let open: Vec<TcpStream> = (0..8).map(|_| connect("127.0.0.1:80")).collect();
        eventually("accept is paused", || proxy.dataplane().stats().unwrap().totals.pauses > 0);
        let mut served = 0;
        for mut stream in open {
            // Some are reset for lack of a descriptor for the backend, but none hangs.
            served += u32::from(read_name(&mut stream, 3).is_ok());
        }
        assert!(served > 0);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

/// Writes `body` in chunks of random size.
fn write_in_chunks(stream: &mut TcpStream, body: &[u8], rng: &mut Rng) -> std::io::Result<()> {
    let mut rest = body;
    while !rest.is_empty() {
        let max = [10, 1_500, 40_000, 300_000][usize::try_from(rng.below(4)).unwrap()];
        let length = usize::try_from(rng.below(max) + 1).unwrap().min(rest.len());
        stream.write_all(&rest[..length])?;
        rest = &rest[length..];
    }
    stream.shutdown(Shutdown::Write)
}

#[test]
fn many_clients_that_behave_at_random_get_their_own_bytes_back() {
    const CLIENTS: u64 = 60;
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    in_namespace(move || {
        let mut proxy = ProxyFixture::new();
        let echo = task("127.0.0.1:0", |mut stream| {
            let mut buffer = vec![0; 50_000];
            while let Ok(n @ 1..) = stream.read(&mut buffer) {
                if stream.write_all(&buffer[..n]).is_err() {
                    return;
                }
            }
        });
        proxy.set_routes(&[(tcp(80), &[echo])]);
        let client = |number| {
            std::thread::spawn(move || {
                let mut rng = Rng::new(seed + number);
                let length = [1, 5_000, 70_000, 900_000][usize::try_from(rng.below(4)).unwrap()];
                let body = pattern(usize::try_from(rng.below(length)).unwrap());
                let mut stream = connect("127.0.0.1:80");
                if rng.one_in(5) {
                    // Send half of the body, then reset.
                    drop(stream.write_all(&body[..body.len() / 2]));
                    reset(stream);
                    return;
                }
                let mut writer = stream.try_clone().unwrap();
                let copy = body.clone();
                let writing = std::thread::spawn(move || {
                    write_in_chunks(&mut writer, &copy, &mut rng).unwrap();
                });
                let mut received = Vec::new();
                stream.read_to_end(&mut received).unwrap();
                writing.join().unwrap();
                assert!(received == body, "{} bytes became {}", body.len(), received.len());
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        for client in clients {
            client.join().expect("a client saw an error");
        }
        eventually("no flow is left", || proxy.dataplane().stats().unwrap().totals.flows == 0);
        let routes = proxy.dataplane().stats().unwrap().routes;
        assert_eq!((routes[0].total, routes[0].active, routes[0].unserved), (CLIENTS, 0, 0));
    });
}

/// TCP keepalive detects a vanished peer on either side.
#[test]
fn long_lived_connections_have_keepalive_on_both_sides() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = echo_task("127.0.0.1:0", "a");
        proxy.set_routes(&[(tcp(80), &[server])]);
        let mut stream = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut stream, 1).unwrap(), "a");
        let ends = ["sport = :80".to_owned(), format!("dport = :{}", server.port())];
        let deadline = Instant::now() + TIMEOUT;
        while !ends.iter().all(|end| {
            let output = Command::new("ss").args(["-Htno", end]).output().unwrap().stdout;
            String::from_utf8_lossy(&output).contains("timer:(keepalive")
        }) {
            assert!(Instant::now() < deadline, "no keepalive");
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}
