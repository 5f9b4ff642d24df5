//! The demo script. Each step prints a command and runs it, and the command must succeed.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::hosts::{DemoHosts, HOST_COUNT, in_netns};
use super::{Result, context, print};

/// Timeout for each awaited condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// HTTP response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum response size read.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;

/// The demo needs no registry, so its database container runs the host's program.
const SQLITE: &str = "/usr/bin/sqlite3";

/// The stack that the demo deploys.
const COMPOSE_FILE: &str = r#"services:
  web:
    image: skep/hello
    ports: ["8080:80"]
    depends_on: [db]
    deploy: {replicas: 2}
  db:
    image: skep/hello
    volumes: ["data:/data"]
    secrets: [password]
volumes:
  data:
secrets:
  password: {file: ./password.txt}
"#;

/// Runs the script on hosts that are not in a swarm yet.
pub(super) fn run_tour(hosts: &DemoHosts) -> Result<()> {
    let tour = Tour { hosts };
    tour.create_swarm()?;
    tour.create_service()?;
    tour.deploy_stack()?;
    tour.add_standby()?;
    tour.disconnect_node()?;
    tour.kill_leader()?;
    tour.print_next_steps()
}

struct Tour<'a> {
    hosts: &'a DemoHosts,
}

impl Tour<'_> {
    fn create_swarm(&self) -> Result<()> {
        print("# Three hosts share one switch. pi-1 creates a swarm; pi-2 and pi-3 join it.\n")?;
        let first = DemoHosts::address(1).to_string();
        self.run(1, &["init", "--advertise-addr", &first])?;
        let token = self.capture(1, &["join-token", "-q", "worker"])?;
        for node in 2..=HOST_COUNT {
            self.run(node, &["join", "--token", &token, &format!("{first}:2377")])?;
        }
        self.wait_until("all nodes are ready", || {
            Ok(self.count_nodes("Ready")? == usize::from(HOST_COUNT))
        })?;
        self.run(1, &["node", "ls"])
    }

    fn create_service(&self) -> Result<()> {
        print("\n# Create a service with one replica per node, published on port 80.\n")?;
        self.run(
            1,
            &[
                "service",
                "create",
                "--name",
                "website",
                "--publish",
                "80:80",
                "--replicas",
                "3",
                "skep/hello",
            ],
        )?;
        self.run(1, &["service", "ps", "website"])?;
        self.request_from_all()?;
        self.kill_container()?;
        print("\n# Scale the service to five replicas.\n")?;
        self.run(1, &["service", "scale", "website=5"])?;
        self.run(1, &["service", "ps", "website"])
    }

    fn deploy_stack(&self) -> Result<()> {
        let directory = self.hosts.run_root();
        let write = |name: &str, text: &str| {
            let path = directory.join(name);
            std::fs::write(&path, text).map_err(context(format!("write {}", path.display())))
        };
        write("compose.yaml", COMPOSE_FILE)?;
        write("password.txt", "first")?;
        let file = directory.join("compose.yaml").display().to_string();
        print(&format!(
            "\n# Deploy a stack from a Compose file.\n\npi-1$ cat {file}\n{COMPOSE_FILE}"
        ))?;
        self.run(1, &["stack", "deploy", "-c", &file, "shop"])?;
        self.wait_until("the stack runs", || {
            let replicas =
                self.capture(1, &["stack", "services", "--format", "{{.Replicas}}", "shop"])?;
            Ok(replicas == "1/1\n2/2")
        })?;
        self.run(1, &["stack", "ps", "shop"])?;
        print(
            "\n# password.txt changes. The next deploy restarts only the service that uses it.\n",
        )?;
        write("password.txt", "second")?;
        self.run(1, &["stack", "deploy", "-c", &file, "shop"])?;
        self.run(1, &["stack", "rm", "shop"])
    }

    fn kill_container(&self) -> Result<()> {
        let args =
            ["service", "ps", "-q", "--no-trunc", "--filter", "desired-state=running", "website"];
        let listing = self.capture(1, &args)?;
        let task = listing.lines().next().unwrap_or_default();
        let pid = self.pid_of(task).map_err(context(format!("find the process of task {task}")))?;
        print(&format!(
            "\n# Kill a container's process. The manager replaces the task.\n\n$ kill -9 {pid}\n"
        ))?;
        kill(Pid::from_raw(pid), Signal::SIGKILL)
            .map_err(context(format!("kill process {pid}")))?;
        self.wait_until("the task is replaced", || {
            Ok(!self.capture(1, &args)?.contains(task) && self.replica_nodes()?.len() == 3)
        })?;
        self.run(1, &["service", "ps", "website"])
    }

    /// The PID of a task's container, from the Docker API.
    fn pid_of(&self, task: &str) -> std::io::Result<i32> {
        let socket = self.hosts.socket(1);
        let mut stream = UnixStream::connect(socket.trim_start_matches("unix://"))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let body = body(&mut stream, &format!("/tasks/{task}"))?;
        let task: serde_json::Value = serde_json::from_slice(body.as_bytes())?;
        let pid = task["Status"]["ContainerStatus"]["PID"].as_i64();
        pid.and_then(|pid| i32::try_from(pid).ok())
            .filter(|pid| *pid > 1)
            .ok_or_else(|| std::io::Error::other("the API reports no PID"))
    }

    fn add_standby(&self) -> Result<()> {
        if !Path::new(SQLITE).exists() {
            return print("\n# Install sqlite3 to see a database outlive its node.\n");
        }
        print("\n# A SQLite database is on pi-3, and pi-2 keeps a standby copy.\n")?;
        self.run(3, &["volume", "create", "orders"])?;
        self.wait_until("pi-3 reports the volume", || {
            Ok(self.capture(1, &["volume", "ls", "--cluster"])?.contains("orders"))
        })?;
        let mut create = "service create -q --name db --mount src=orders,dst=/data".to_owned();
        for path in ["/usr", "/lib", "/lib64"].into_iter().filter(|it| Path::new(it).exists()) {
            create += &format!(" --mount type=bind,ro,src={path},dst={path}");
        }
        self.run(1, &Vec::from_iter(create.split(' ').chain(["skep/hello"])))?;
        self.sql("CREATE TABLE orders AS SELECT 1 AS id, 'honey' AS item")?;
        self.run(1, &["volume", "standby", "add", "--node", "pi-2", "orders"])?;
        self.run(1, &["volume", "standby", "ls"])
    }

    fn promote_standby(&self) -> Result<()> {
        if !Path::new(SQLITE).exists() {
            return Ok(());
        }
        print("\n# The database outlives pi-3: it continues on the standby.\n")?;
        self.run(1, &["volume", "promote", "--force", "orders"])?;
        self.wait_until("db runs on pi-2", || {
            let tasks = self
                .capture(1, &["service", "ps", "--format", "{{.Node}} {{.CurrentState}}", "db"])?;
            Ok(tasks.contains("pi-2 Running"))
        })?;
        self.sql("INSERT INTO orders VALUES (2, 'wax'); SELECT * FROM orders")
    }

    fn sql(&self, statements: &str) -> Result<()> {
        self.run(1, &["exec", "db", SQLITE, "/data/shop.db", statements])
    }

    fn disconnect_node(&self) -> Result<()> {
        print("\n# Disconnect pi-3 from the network.\n")?;
        let started = Instant::now();
        self.hosts.set_connected(3, false)?;
        self.wait_until("pi-3 is down", || Ok(self.count_nodes("Down")? == 1))?;
        print(&format!("(pi-3 is marked down after {:.1} s)\n", started.elapsed().as_secs_f64()))?;
        self.wait_until("five replicas run elsewhere", || {
            let nodes = self.replica_nodes()?;
            Ok(nodes.len() == 5 && !nodes.contains(&DemoHosts::host_name(3)))
        })?;
        print(&format!(
            "(five replicas run elsewhere after {:.1} s)\n",
            started.elapsed().as_secs_f64()
        ))?;
        self.run(1, &["node", "ls"])?;
        self.run(1, &["service", "ps", "--filter", "desired-state=running", "website"])?;
        self.promote_standby()?;
        print("\n# Reconnect pi-3. It stops the replicas that other nodes have replaced.\n")?;
        self.hosts.set_connected(3, true)?;
        self.wait_until("pi-3 is ready", || {
            Ok(self.count_nodes("Ready")? == usize::from(HOST_COUNT))
        })?;
        // Its containers have kept running, and count until it has stopped them.
        self.wait_until("pi-3 has stopped its replicas", || {
            let counts = self.capture(1, &["service", "ls", "--format", "{{.Replicas}}"])?;
            Ok(counts
                .lines()
                .all(|it| it.split_once('/').is_some_and(|(running, desired)| running == desired)))
        })?;
        print("(no replica runs twice any more)\n")?;
        self.run(1, &["service", "ls"])
    }

    fn kill_leader(&self) -> Result<()> {
        print("\n# A single manager tolerates no failure, so promote the other two nodes.\n")?;
        self.run(1, &["node", "promote", "pi-2", "pi-3"])?;
        self.wait_until("all managers are reachable", || {
            let listing = self.capture(1, &["node", "ls", "--format", "{{.ManagerStatus}}"])?;
            Ok(listing.lines().filter(|line| *line == "Leader" || *line == "Reachable").count()
                == 3)
        })?;
        print(
            "\n# kill -9 the leader's daemon on pi-1. Its containers survive; a new leader is elected.\n",
        )?;
        self.hosts.stop_daemon(1, Signal::SIGKILL)?;
        let started = Instant::now();
        self.run(2, &["service", "scale", "--detach", "website=6"])?;
        print(&format!("(accepted after {:.1} s)\n", started.elapsed().as_secs_f64()))?;
        self.wait_until("six replicas run", || Ok(self.replica_nodes()?.len() == 6))?;
        self.hosts.start_daemon(1)?;
        self.wait_until("pi-1 is back", || {
            Ok(self.count_nodes("Ready")? == usize::from(HOST_COUNT))
        })?;
        self.run(2, &["node", "ls"])?;
        self.run(2, &["service", "ps", "--filter", "desired-state=running", "website"])
    }

    fn print_next_steps(&self) -> Result<()> {
        let name = self.hosts.name();
        print(&format!(
            "
The demo nodes are still running.
  use the CLI:  export SKEP_HOST={socket}
                skep node ls; skep service ps website; skep service logs website
  try the app:  ip netns exec {name}-switch curl http://{address}/
  stop them:    skep demo --name {name} --clean
",
            socket = self.hosts.socket(1),
            address = DemoHosts::address(2),
        ))
    }

    /// Prints a command and runs it on a host, showing its output.
    fn run(&self, node: u8, args: &[&str]) -> Result<()> {
        let name = DemoHosts::host_name(node);
        let quote =
            |it: &&str| if it.contains(' ') { format!("\"{it}\"") } else { (*it).to_owned() };
        print(&format!("\n{name}$ skep {}\n", Vec::from_iter(args.iter().map(quote)).join(" ")))?;
        let status = self.command(node, args).status();
        let status = status.map_err(context(format!("run skep {}", args.join(" "))))?;
        if status.success() {
            return Ok(());
        }
        Err(context(format!("continue after skep {}", args.join(" ")))(format!(
            "the command failed with {status}"
        )))
    }

    /// Runs a command and returns its trimmed output.
    fn capture(&self, node: u8, args: &[&str]) -> Result<String> {
        let operation = || format!("run skep {}", args.join(" "));
        let output = self.command(node, args).output().map_err(context(operation()))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(context(operation())(text));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn command(&self, node: u8, args: &[&str]) -> Command {
        let mut command = Command::new(&self.hosts.exe);
        command.arg("-H").arg(self.hosts.socket(node)).args(args).stdin(Stdio::null());
        command
    }

    /// Counts the nodes in `state`, asking pi-2 once it is a manager.
    fn count_nodes(&self, state: &str) -> Result<usize> {
        let manager = if self.is_manager(2)? { 2 } else { 1 };
        let listing = self.capture(manager, &["node", "ls", "--format", "{{.Status}}"])?;
        Ok(listing.lines().filter(|line| *line == state).count())
    }

    fn is_manager(&self, node: u8) -> Result<bool> {
        Ok(self.capture(node, &["info", "--format", "{{.Swarm.ControlAvailable}}"])? == "true")
    }

    /// The nodes that replicas run on.
    fn replica_nodes(&self) -> Result<Vec<String>> {
        let manager = if self.is_manager(2)? { 2 } else { 1 };
        let args = [
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "--format",
            "{{.Node}} {{.CurrentState}}",
            "website",
        ];
        let listing = self.capture(manager, &args)?;
        let running = listing.lines().filter_map(|line| line.split_once(" Running "));
        Ok(running.map(|(node, _since)| node.to_owned()).collect())
    }

    /// Sends a request to the published port of each host.
    fn request_from_all(&self) -> Result<()> {
        print("\n")?;
        for node in 1..=HOST_COUNT {
            let address = SocketAddr::from((DemoHosts::address(node), 80));
            let text = in_netns(&self.hosts.switch(), || {
                get(address).map_err(context(format!("get http://{address}/")))
            })?;
            print(&format!("http://{}/ responds: {}\n", address.ip(), text.trim()))?;
        }
        Ok(())
    }

    fn wait_until(&self, condition: &str, is_met: impl Fn() -> Result<bool>) -> Result<()> {
        let started = Instant::now();
        let mut last_error = None;
        while started.elapsed() < WAIT_TIMEOUT {
            match is_met() {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => last_error = Some(error),
            }
            thread::sleep(POLL_INTERVAL);
        }
        let operation = format!("wait until {condition}, for {} s", WAIT_TIMEOUT.as_secs());
        Err(last_error.map_or_else(
            || context(operation.clone())("timed out"),
            |error| context(operation.clone())(error),
        ))
    }
}

/// Fetches `/` and returns the response body.
fn get(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    body(&mut stream, "/")
}

fn body(stream: &mut (impl Read + Write), path: &str) -> std::io::Result<String> {
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
    let body = response.split_once("\r\n\r\n").map(|(_head, body)| body.to_owned());
    body.ok_or_else(|| std::io::Error::other("the response has no body"))
}
