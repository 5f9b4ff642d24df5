//! A connection that a dying proxy cuts ends with a reset. A complete transfer arrives whole.

use std::io::ErrorKind;
use std::net::Shutdown;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use nix::unistd::Pid;

use super::tcp::pattern;
use super::*;

/// Connects to port 80, behind which `task` listens. Returns the client's and the task's socket.
pub(super) fn connect_through_proxy(task: &TcpListener) -> [TcpStream; 2] {
    let client = connect("127.0.0.1:80");
    let (server, _) = task.accept().unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    [client, server]
}

pub(super) fn kill_proxy(pid: u32) {
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).unwrap();
    eventually("the proxy has exited", || !is_running(pid));
}

/// Kills a proxy in the middle of a transfer in each direction. Both ends must see a reset.
///
/// The proxy has no unread data, because the kernel would reset such a socket in any case.
pub(super) fn assert_kill_resets([mut client, mut server]: [TcpStream; 2], pid: u32) {
    client.write_all(b"up").unwrap();
    assert_eq!(read_name(&mut server, 2).unwrap(), "up");
    server.write_all(b"down").unwrap();
    assert_eq!(read_name(&mut client, 4).unwrap(), "down");
    kill_proxy(pid);
    let ends = [client, server].map(|mut end| end.read(&mut [0]).map_err(|error| error.kind()));
    assert_eq!(ends, [Err(ErrorKind::ConnectionReset); 2], "the client's and the task's end");
}

/// A proxy that publishes port 80, and the listener of that port's task.
fn proxy_with_task() -> (ProxyFixture, TcpListener) {
    let (mut proxy, task) = (ProxyFixture::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    proxy.set_routes(&[(tcp(80), &[task.local_addr().unwrap()])]);
    (proxy, task)
}

/// Sends a body and EOF to a receiver that does not read yet. Most of the body then waits in the
/// send buffer of the proxy's socket.
fn send_to_slow_receiver(mut sender: &TcpStream, receiver: &TcpStream) -> Vec<u8> {
    setsockopt(receiver, sockopt::RcvBuf, &65_536).unwrap();
    let body = pattern(4 * getsockopt(receiver, sockopt::RcvBuf).unwrap());
    sender.write_all(&body).unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    body
}

fn assert_receives(mut receiver: &TcpStream, body: &[u8]) {
    let mut received = Vec::new();
    receiver.read_to_end(&mut received).unwrap();
    assert!(received == body, "{} bytes became {}", body.len(), received.len());
}

#[test]
fn a_killed_proxy_resets_both_ends() {
    in_namespace(|| {
        let (proxy, task) = proxy_with_task();
        assert_kill_resets(connect_through_proxy(&task), proxy.pid());
    });
}

#[test]
fn a_killed_proxy_resets_the_response_to_a_half_closed_client() {
    in_namespace(|| {
        let (proxy, task) = proxy_with_task();
        let [mut client, mut server] = connect_through_proxy(&task);
        client.shutdown(Shutdown::Write).unwrap();
        assert_receives(&server, b"");
        server.write_all(b"part").unwrap();
        assert_eq!(read_name(&mut client, 4).unwrap(), "part");
        kill_proxy(proxy.pid());
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn queued_data_arrives_after_a_replaced_proxy_has_exited() {
    in_namespace(|| {
        // The kernel must accept both bodies while their receivers do not read.
        std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 4194304 4194304").unwrap();
        let (mut proxy, task) = proxy_with_task();
        let [client, server] = connect_through_proxy(&task);
        let replaced = proxy.pid();
        proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-2")).unwrap());
        let upload = send_to_slow_receiver(&client, &server);
        let download = send_to_slow_receiver(&server, &client);
        eventually("the replaced proxy exits", || !is_running(replaced));
        assert_receives(&server, &upload);
        assert_receives(&client, &download);
    });
}
