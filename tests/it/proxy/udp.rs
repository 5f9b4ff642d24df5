//! Tests UDP proxying: clients stick to one task, and responses come from the address that the
//! client sent to.

use std::net::UdpSocket;

use super::*;

/// Starts a mock task that replies with its name and the payload.
fn udp_task(at: &str, name: &'static str) -> SocketAddr {
    let socket = UdpSocket::bind(at).unwrap();
    let addr = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok((n, from)) = socket.recv_from(&mut buffer) {
            let response = [name.as_bytes(), &buffer[..n]].concat();
            drop(socket.send_to(&response, from));
        }
    });
    addr
}

fn client(at: &str) -> UdpSocket {
    let socket = UdpSocket::bind(at).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn request(socket: &UdpSocket, to: &str, text: &str) -> (String, SocketAddr) {
    socket.send_to(text.as_bytes(), to).unwrap();
    let mut buffer = vec![0; 65_536];
    let (n, from) = socket.recv_from(&mut buffer).unwrap();
    (String::from_utf8(buffer[..n].to_vec()).unwrap(), from)
}

#[test]
fn responses_come_from_the_requested_address() {
    in_namespace(|| {
        ip(&["addr", "add", "192.0.2.7/32", "dev", "lo"]);
        ip(&["addr", "add", "2001:db8::7/128", "dev", "lo"]);
        let mut proxy = ProxyFixture::new();
        let (v4, v6) = (udp_task("127.0.0.1:0", "4:"), udp_task("[::1]:0", "6:"));
        let only = ListenKey { ip: Some("192.0.2.7".parse().unwrap()), ..udp(55) };
        proxy.set_routes(&[(udp(53), &[v4]), (udp(54), &[v6]), (only, &[v4])]);
        let (from4, from6) = (client("127.0.0.1:0"), client("[::1]:0"));
        for (socket, to, name) in [
            (&from4, "127.0.0.1:53", "4:"),
            (&from4, "192.0.2.7:53", "4:"),
            (&from4, "127.0.0.9:54", "6:"),
            (&from6, "[::1]:53", "4:"),
            (&from6, "[2001:db8::7]:54", "6:"),
            (&from4, "192.0.2.7:55", "4:"),
        ] {
            assert_eq!(request(socket, to, "who"), (format!("{name}who"), addr(to)));
        }
        let large = "x".repeat(60_000);
        assert_eq!(request(&from4, "127.0.0.1:53", &large).0, format!("4:{large}"));
        assert_eq!(proxy.dataplane().stats().unwrap().totals.sessions, 6);
    });
}

/// Programs use broadcasts for discovery on a LAN.
#[test]
fn broadcasts_are_answered() {
    in_namespace(|| {
        ip(&["link", "add", "lan0", "type", "veth", "peer", "name", "lan1"]);
        ip(&["link", "set", "lan1", "up"]);
        ip(&["addr", "add", "192.0.2.7/24", "brd", "+", "dev", "lan0"]);
        ip(&["link", "set", "lan0", "up"]);
        let mut proxy = ProxyFixture::new();
        proxy.set_routes(&[(udp(53), &[udp_task("127.0.0.1:0", "me:")])]);
        let client = client("192.0.2.7:0");
        client.set_broadcast(true).unwrap();
        for to in ["192.0.2.255:53", "255.255.255.255:53"] {
            assert_eq!(request(&client, to, "who"), ("me:who".to_owned(), addr("192.0.2.7:53")));
        }
    });
}

#[test]
fn a_client_stays_with_its_task_until_that_is_removed() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let (one, two) = (udp_task("127.0.0.1:0", "one"), udp_task("127.0.0.1:0", "two"));
        proxy.set_routes(&[(udp(53), &[one, two])]);
        let clients: Vec<UdpSocket> = (0..6).map(|_| client("127.0.0.1:0")).collect();
        let request_all = || -> Vec<String> {
            clients.iter().map(|c| request(c, "127.0.0.1:53", "").0).collect()
        };
        let names = request_all();
        assert_eq!(names.iter().filter(|name| *name == "one").count(), 3);
        assert_eq!(request_all(), names);
        proxy.set_routes(&[(udp(53), &[two])]);
        assert!(request_all().iter().all(|name| name == "two"));
        assert_eq!(proxy.dataplane().stats().unwrap().totals.sessions, 6);
        proxy.set_routes(&[]);
        assert_eq!(proxy.dataplane().stats().unwrap().totals.sessions, 0);
    });
}

#[test]
fn unreachable_backend_fails_over() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let good = udp_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(udp(53), &[addr("127.0.0.1:9"), good])]);
        let socket = client("127.0.0.1:0");
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let mut buffer = [0; 16];
        eventually("the healthy backend responds", || {
            socket.send_to(b"?", "127.0.0.1:53").unwrap();
            socket.recv(&mut buffer).is_ok_and(|n| &buffer[..n] == b"one?")
        });
    });
}

#[test]
fn sessions_are_evicted_at_the_limit() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::with_arguments(&["--max-sessions", "3"]);
        let server = udp_task("127.0.0.1:0", "one");
        proxy.set_routes(&[(udp(53), &[server])]);
        let before = descriptors(proxy.pid());
        // Bind all clients first, because a closed client's port could be reused by the next.
        let clients: Vec<UdpSocket> = (0..20).map(|_| client("127.0.0.1:0")).collect();
        for sender in &clients {
            assert_eq!(request(sender, "127.0.0.1:53", "").0, "one");
        }
        let stats = proxy.dataplane().stats().unwrap();
        assert_eq!((stats.totals.sessions, stats.routes[0].total), (3, 20));
        assert_eq!(descriptors(proxy.pid()), before + 3);
    });
}

#[test]
fn host_with_many_clients_evicts_its_own_sessions() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::with_arguments(&["--max-sessions", "8"]);
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        proxy.set_routes(&[(udp(53), &[server.local_addr().unwrap()])]);
        let session_address = |sender: &UdpSocket| {
            sender.send_to(b"?", "127.0.0.1:53").unwrap();
            server.recv_from(&mut [0; 16]).unwrap().1
        };
        let quiet = client("127.0.0.2:0");
        let session = session_address(&quiet);
        let busy_clients: Vec<UdpSocket> = (0..20).map(|_| client("127.0.0.1:0")).collect();
        for sender in &busy_clients {
            session_address(sender);
        }
        assert_eq!(session_address(&quiet), session, "the other host's session was evicted");
        assert_eq!(proxy.dataplane().stats().unwrap().totals.sessions, 8);
    });
}

#[test]
fn response_after_a_takeover_is_delivered() {
    in_namespace(|| {
        let mut proxy = ProxyFixture::new();
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        proxy.set_routes(&[(udp(53), &[server.local_addr().unwrap()])]);
        let sender = client("127.0.0.1:0");
        sender.send_to(b"first", "127.0.0.1:53").unwrap();
        let mut buffer = [0; 16];
        let (_, old) = server.recv_from(&mut buffer).unwrap();
        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-2")).unwrap());
        sender.send_to(b"second", "127.0.0.1:53").unwrap();
        let (n, new) = server.recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..n], b"second");
        assert_ne!(old, new, "the new proxy has a session of its own");
        for from in [old, new] {
            server.send_to(b"answer", from).unwrap();
            let (n, via) = sender.recv_from(&mut buffer).unwrap();
            assert_eq!((&buffer[..n], via), (&b"answer"[..], addr("127.0.0.1:53")));
        }
    });
}
