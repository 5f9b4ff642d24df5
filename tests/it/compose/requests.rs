//! The requests that `skep compose` sends, which decide how long a command without work takes.

use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc::{Sender, channel};

use super::projects::Project;
use crate::node::Node;

const SERVICES: usize = 4;

/// Forwards one connection to the daemon, and reports the method and path of its request.
fn forward(mut client: UnixStream, daemon: &Path, requests: &Sender<String>) -> io::Result<()> {
    let mut daemon = UnixStream::connect(daemon)?;
    let (mut reader, mut line) = (BufReader::new(client.try_clone()?), String::new());
    reader.read_line(&mut line)?;
    let request = line.replace("/v1.51", "").replace(" HTTP/1.1\r\n", "");
    requests.send(request.split('?').next().unwrap().to_owned()).unwrap();
    daemon.write_all(line.as_bytes())?;
    let mut to_daemon = daemon.try_clone()?;
    std::thread::spawn(move || io::copy(&mut reader, &mut to_daemon));
    io::copy(&mut daemon, &mut client)?;
    client.shutdown(Shutdown::Both)
}

/// Runs a command, which must exit with `code`, and returns its requests.
pub(crate) fn requests_of(node: &Node, command: Command, code: i32) -> Vec<String> {
    let (requests, output) = requests_and_output(node, command);
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    requests
}

pub(crate) fn requests_and_output(node: &Node, mut command: Command) -> (Vec<String>, Output) {
    let (path, daemon) = (node.dir.join("counted.sock"), node.socket());
    let (listener, (sender, requests)) = (UnixListener::bind(&path).unwrap(), channel());
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let (daemon, sender) = (daemon.clone(), sender.clone());
            std::thread::spawn(move || forward(client, &daemon, &sender));
        }
    });
    let output = command.env("SKEP_HOST", format!("unix://{}", path.display())).output().unwrap();
    std::fs::remove_file(path).unwrap();
    (requests.try_iter().collect(), output)
}

#[test]
fn an_unchanged_up_reads_each_list_once_and_checks_each_service_once() {
    let node = Node::swarm();
    let services = String::from_iter((0..SERVICES).map(|n| format!("\n  app{n}: *box")));
    let project = Project::new(&node, &services);
    project.ok("up --wait");
    let requests = requests_of(&node, project.command("up -d"), 0);
    let count = |request: &str| requests.iter().filter(|it| *it == request).count();
    assert_eq!(count("POST /skep/services/check"), SERVICES, "{requests:#?}");
    // The second list of tasks has only the outdated ones.
    assert_eq!(
        ["GET /services", "GET /nodes", "GET /tasks"].map(count),
        [1, 1, 2],
        "{requests:#?}"
    );
    let confirmation =
        format!("GET /skep/nodes/{}/skep/tasks", node.info()["Swarm"]["NodeID"].as_str().unwrap());
    assert_eq!(count(&confirmation), 1, "{requests:#?}");
    assert!(requests.len() <= SERVICES + 12, "{requests:#?}");
}
