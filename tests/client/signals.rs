//! Commands that wait for input and for signals, which macOS delivers differently.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::laptop::Laptop;

fn signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
}

#[track_caller]
fn wait_for(requests: &Receiver<String>, start: &str) {
    while !requests.recv_timeout(Duration::from_secs(30)).unwrap().starts_with(start) {}
}

#[test]
fn exec_forwards_input_and_the_terminals_size() {
    let laptop = Laptop::new();
    let (sender, requests) = channel();
    let host = laptop.serve(move |mut request| {
        sender.send(request.line.clone()).unwrap();
        if request.line != "POST /exec/e1/start" {
            return request.respond("", br#"{"Id": "e1", "ExitCode": 3}"#);
        }
        request.socket.get_mut().write_all(b"HTTP/1.1 101 UPGRADED\r\n\r\n").unwrap();
        let mut input = [0; 5];
        request.socket.read_exact(&mut input).unwrap();
        sender.send(format!("input {}", input.escape_ascii())).unwrap();
    });
    let size = Winsize { ws_row: 30, ws_col: 100, ws_xpixel: 0, ws_ypixel: 0 };
    let terminal = openpty(&size, None).unwrap();
    let stream = |end: &OwnedFd| Stdio::from(end.try_clone().unwrap());
    let mut exec = laptop.skep("exec -it web sh");
    exec.env("SKEP_HOST", host).stdin(stream(&terminal.slave)).stdout(stream(&terminal.slave));
    let mut exec = exec.spawn().unwrap();

    wait_for(&requests, "POST /exec/e1/start");
    signal(&exec, Signal::SIGWINCH);
    wait_for(&requests, "POST /exec/e1/resize?h=30&w=100");
    nix::unistd::write(&terminal.master, b"exit\n").unwrap();
    wait_for(&requests, "input exit\\n");
    assert_eq!(exec.wait().unwrap().code(), Some(3));
}

#[test]
fn ctrl_c_leaves_a_service_update_running() {
    let laptop = Laptop::new();
    let (sender, requests) = channel();
    let host = laptop.serve(move |request| {
        sender.send(request.line.clone()).unwrap();
        let service =
            br#"{"ID": "s1", "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 1}}}}"#;
        let is_list = ["GET /tasks", "GET /nodes"].iter().any(|it| request.line.starts_with(it));
        request.respond("", if is_list { b"[]" } else { service });
    });
    let mut scale = laptop.skep("service scale web=1");
    let scale = scale.env("SKEP_HOST", host).stdout(Stdio::piped()).spawn().unwrap();

    wait_for(&requests, "GET /tasks");
    signal(&scale, Signal::SIGINT);
    let output = scale.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130));
    assert!(String::from_utf8(output.stdout).unwrap().contains("continuing in background"));
}
