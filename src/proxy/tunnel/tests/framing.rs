//! Tests frames that arrive together or incomplete, backpressure, and yielding to other events on
//! an established tunnel.

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::sys::socket::{Shutdown, recv, shutdown};
use skep_model::protocol::tunnel::{ControlFrame, data_header};

use super::*;
use crate::net::pump::{Pump, Step};

/// A DATA frame.
fn data(bytes: &[u8]) -> Vec<u8> {
    [&data_header(bytes.len())[..], bytes].concat()
}

#[test]
fn reset_and_next_open_may_arrive_together() {
    let (mut client, mut server) = tunnel_pair();
    let (sink, _task) = socket::pair().unwrap();
    let next = ControlFrame::Open(None);
    send_frames(&mut client, &[data(b"abc"), ControlFrame::Reset.encode(), next.encode()]);
    server.readable = true;
    let mut pump = Pump::default();
    let step = server.receive_into(&mut pump, &mut buffers(), sink.as_fd());
    assert_eq!((step, server.failed, pump.bytes), (Step::SourceFailed, false, 3));
    assert_eq!(server.frames, [next]);
}

#[test]
fn task_data_may_arrive_behind_a_ping_response() {
    let (client, mut server) = tunnel_pair();
    let mut proxy = Proxy::new();
    let (key, user) = proxy.add_stream(client, State::Opening);
    send_frames(
        &mut server,
        &[ControlFrame::Ping.encode(), ControlFrame::OpenOk.encode(), data(b"abc")],
    );
    proxy.event(key, READ_ALL);
    assert_eq!(recv(user.as_raw_fd(), &mut [0; 8], MsgFlags::empty()), Ok(3));
}

#[test]
fn small_datagrams_yield_to_other_events() {
    const COUNT: usize = 100;
    const BYTES: u64 = 2 * COUNT as u64;
    let (mut client, _server) = tunnel_pair();
    let (source, user) = socket::pair().unwrap();
    client.datagrams = true;
    (0..COUNT).for_each(|_| write(&user, b"hi"));
    let mut pump = Pump::default();
    pump.readable = true;
    assert_eq!(client.send_from(&mut pump, &mut buffers(), source.as_fd()), Step::Yield);
    assert!(pump.bytes < BYTES, "all datagrams were sent without yielding");

    let (mut client, mut server) = tunnel_pair();
    server.datagrams = true;
    send_frames(&mut client, &[data(&[2, 0, b'h', b'i'].repeat(COUNT))]);
    server.readable = true;
    let (mut pump, mut buffers) = (Pump::default(), buffers());
    assert_eq!(server.receive_into(&mut pump, &mut buffers, user.as_fd()), Step::Yield);
    assert!((1..BYTES).contains(&pump.bytes), "all datagrams were delivered without yielding");
    assert_eq!(server.receive_into(&mut pump, &mut buffers, user.as_fd()), Step::Wait);
    assert_eq!(pump.bytes, BYTES);
}

#[test]
fn data_after_stream_end_yields_to_other_events() {
    let (mut client, server) = tunnel_pair();
    let mut proxy = Proxy::new();
    let key = proxy.add_tunnel(server, State::Closing);
    for _ in 0..=READS_MAX {
        send_frames(&mut client, &[data(b"more")]);
    }
    proxy.event(key, READ_ALL);
    assert_eq!(proxy.tunnels.yielded(), 1);
    proxy.tunnels.run_next_yielded(&mut proxy.cx);
    assert_eq!(proxy.tunnels.yielded(), 0);
}

#[test]
fn peer_that_does_not_read_responses_gets_backpressure() {
    let (mut client, server) = tunnel_pair();
    let mut proxy = Proxy::new();
    let key = proxy.add_tunnel(server, State::Idle);
    let requests = ControlFrame::Open(None).encode().repeat(32);
    let blocked = (0..10_000).any(|_| {
        let record = encrypt(&mut client, &requests);
        let sent = send(client.fd.as_raw_fd(), &record, MsgFlags::empty());
        proxy.event(key, READ_ALL);
        sent == Err(Errno::EAGAIN)
    });
    assert!(blocked, "responses are buffered without limit");
}

/// A FIN after a failed local socket would make truncated data look complete to the peer.
#[test]
fn failed_source_sends_no_fin() {
    for dead in [false, true] {
        let ((mut client, mut server), (source, task)) = (tunnel_pair(), socket::pair().unwrap());
        write(&task, b"half a response");
        shutdown(task.as_raw_fd(), Shutdown::Write).unwrap();
        let mut pump = Pump::default();
        (pump.readable, pump.hung_up, pump.dead) = (true, true, dead);
        client.send_from(&mut pump, &mut buffers(), source.as_fd());
        read_once(&mut server);
        assert_eq!((server.has_data(), server.frames.contains(&ControlFrame::Fin)), (true, !dead));
    }
}
