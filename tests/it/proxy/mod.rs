//! Tests the data plane with real sockets. Each test has its own proxy process and network
//! namespace.

mod control;
mod cuts;
mod relay;
mod tcp;
mod tunnel;
mod udp;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use skep_base::id::TaskId;
use skep_host::dataplane::{Dataplane, DataplaneConfig};
use skep_model::protocol::control::Applied;
use skep_model::protocol::route::{Backend, ListenKey, Listener, RouteTable, Source};
use skep_model::service::{Protocol, PublishMode};

/// A timeout that a working host never reaches.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `body` in a thread with a network namespace of its own, loopback up.
fn in_namespace(body: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
        ip(&["link", "set", "lo", "up"]);
        body();
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn ip(args: &[&str]) {
    let status = Command::new("ip").args(args).status().expect("iproute2 is needed");
    assert!(status.success(), "ip {args:?}");
}

/// An exec root and its proxy, both removed on drop.
struct ProxyFixture {
    root: PathBuf,
    dataplane: Option<Dataplane>,
}

impl ProxyFixture {
    fn new() -> Self {
        let mut fixture = Self { root: temp_root(), dataplane: None };
        fixture.dataplane = Some(Dataplane::connect_or_spawn(fixture.config("build-1")).unwrap());
        fixture
    }

    /// Starts the proxy with custom arguments.
    fn with_arguments(args: &[&str]) -> Self {
        let mut fixture = Self { root: temp_root(), dataplane: None };
        let started = Command::new(env!("CARGO_BIN_EXE_skep"))
            .args(["proxy", "--detach", "--build", "build-1", "--control"])
            .arg(fixture.socket())
            .args(args)
            .status();
        assert!(started.unwrap().success());
        fixture.dataplane = Some(Dataplane::connect_or_spawn(fixture.config("build-1")).unwrap());
        fixture
    }

    fn config(&self, build: &str) -> DataplaneConfig {
        DataplaneConfig {
            tunnel_ip: None,
            exec_root: self.root.clone(),
            data_root: None,
            binary: env!("CARGO_BIN_EXE_skep").into(),
            build: build.to_owned(),
            cgroup_procs: Vec::new(),
            timeout: TIMEOUT,
        }
    }

    fn socket(&self) -> PathBuf {
        self.root.join("proxy.sock")
    }

    fn dataplane(&mut self) -> &mut Dataplane {
        self.dataplane.as_mut().unwrap()
    }

    fn pid(&self) -> u32 {
        self.dataplane.as_ref().unwrap().welcome().unwrap().pid
    }

    /// Applies routes and asserts that all listeners open.
    fn set_routes(&mut self, routes: &[(ListenKey, &[SocketAddr])]) {
        let applied = self.try_set_routes(routes);
        assert_eq!(applied.errors, []);
    }

    fn try_set_routes(&mut self, routes: &[(ListenKey, &[SocketAddr])]) -> Applied {
        self.dataplane().set_routes(&table(routes)).unwrap()
    }
}

impl Drop for ProxyFixture {
    fn drop(&mut self) {
        if let Ok(Some(dataplane)) = Dataplane::connect(self.config("build-1")) {
            drop(dataplane.shutdown(false));
        }
        drop(std::fs::remove_dir_all(&self.root));
    }
}

fn temp_root() -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let n = NEXT.fetch_add(1, Ordering::Relaxed);
    let root = std::env::temp_dir().join(format!("skep-proxy-{}-{n}", std::process::id()));
    std::fs::create_dir_all(&root).unwrap();
    root
}

fn table(routes: &[(ListenKey, &[SocketAddr])]) -> RouteTable {
    let mut table = RouteTable::new();
    for (key, addrs) in routes {
        let backend =
            |addr: &SocketAddr| Backend { task: task_id_for(*addr), addr: *addr, node: None };
        let backends = addrs.iter().map(backend).collect();
        let (mode, source) = (PublishMode::Ingress, Source::Gateway);
        table.insert(Listener { key: *key, mode, source, backends }).unwrap();
    }
    table
}

fn task_id_for(addr: SocketAddr) -> TaskId {
    let host = match addr.ip() {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    TaskId::new(host << 16 | u128::from(addr.port()))
}

fn tcp(port: u16) -> ListenKey {
    ListenKey::any(port, Protocol::Tcp)
}

fn udp(port: u16) -> ListenKey {
    ListenKey::any(port, Protocol::Udp)
}

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Starts a mock task that runs `serve` on a new thread for each connection.
fn task(at: &str, serve: impl Fn(TcpStream) + Send + Sync + Clone + 'static) -> SocketAddr {
    let listener = TcpListener::bind(at).unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(stream));
        }
    });
    addr
}

/// Starts a mock task that sends its name and then echoes.
fn echo_task(at: &str, name: &'static str) -> SocketAddr {
    task(at, move |mut stream| {
        if stream.write_all(name.as_bytes()).is_ok() {
            let mut buffer = [0; 4_096];
            while let Ok(n @ 1..) = stream.read(&mut buffer) {
                if stream.write_all(&buffer[..n]).is_err() {
                    return;
                }
            }
        }
    })
}

fn connect(at: &str) -> TcpStream {
    try_connect(at).unwrap()
}

fn try_connect(at: &str) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&addr(at), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn read_name(stream: &mut TcpStream, length: usize) -> std::io::Result<String> {
    let mut name = vec![0; length];
    stream.read_exact(&mut name)?;
    Ok(String::from_utf8(name).unwrap())
}

/// Returns the name of the task that responds at `at`.
fn name_at(at: &str) -> std::io::Result<String> {
    read_name(&mut try_connect(at)?, 3)
}

/// Polls until `done` returns true.
#[track_caller]
fn eventually(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the process state letter from `/proc/PID/stat`.
fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ").next().and_then(|rest| rest.chars().next())
}

fn is_running(pid: u32) -> bool {
    !matches!(state(pid), None | Some('Z'))
}

fn descriptors(pid: u32) -> usize {
    std::fs::read_dir(Path::new("/proc").join(pid.to_string()).join("fd")).unwrap().count()
}

/// Private memory of a process in KiB.
fn private_kib(pid: u32) -> usize {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    let private = text.lines().filter(|line| line.starts_with("Private_"));
    private.map(|line| line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap()).sum()
}
