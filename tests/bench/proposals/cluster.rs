//! Runs a three-member skep or etcd cluster as processes and reads their resource usage.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::wire::{self, MemberStats};
use super::{json, load::Protocol};

pub(crate) const MEMBERS: usize = 3;

/// How long a cluster may take until it has a leader and all its members.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Three member processes, killed on drop.
pub(crate) struct Cluster {
    is_etcd: bool,
    processes: Vec<Child>,
    clients: Vec<SocketAddr>,
}

/// Cumulative resource usage of the three processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// CPU time, in hundredths of a second.
    pub(crate) ticks: u64,
    /// Bytes that went to the disk (`write_bytes` of `/proc/PID/io`), whole pages.
    pub(crate) disk_bytes: u64,
    /// Bytes written to the Raft log. Not available for etcd.
    pub(crate) log_bytes: u64,
    pub(crate) syncs: u64,
}

impl Usage {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            ticks: self.ticks - before.ticks,
            disk_bytes: self.disk_bytes - before.disk_bytes,
            log_bytes: self.log_bytes - before.log_bytes,
            syncs: self.syncs - before.syncs,
        }
    }
}

/// Ports that are free now.
fn free_ports(count: usize) -> Vec<SocketAddr> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    listeners.iter().map(|it| it.local_addr().unwrap()).collect()
}

fn spawn(command: &mut Command, log_path: &Path) -> Child {
    let log = || fs::File::create(log_path).unwrap();
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log()).spawn().unwrap()
}

impl Cluster {
    /// Starts three skep members. The first bootstraps the cluster and the others are added to it.
    pub(crate) fn skep(dir: &Path) -> Result<Self, String> {
        let (clients, peers) = (free_ports(MEMBERS), free_ports(MEMBERS));
        let all: Vec<String> = peers.iter().map(ToString::to_string).collect();
        let start = |index: usize| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["member", &(index + 1).to_string()]);
            command
                .arg(dir.join(format!("skep{index}")))
                .arg(clients[index].to_string())
                .args(&all);
            spawn(&mut command, &dir.join(format!("skep{index}.log")))
        };
        let processes = (0..MEMBERS).map(start).collect();
        let cluster = Self { is_etcd: false, processes, clients };
        let leader = cluster.leader()?;
        for (index, address) in all.iter().enumerate().skip(1) {
            let mut body = u128::try_from(index + 1).unwrap().to_le_bytes().to_vec();
            body.extend_from_slice(address.as_bytes());
            let mut stream = TcpStream::connect(leader).map_err(|e| e.to_string())?;
            wire::request(&mut stream, wire::ADD, &body)?;
        }
        let deadline = Instant::now() + START_TIMEOUT;
        let is_complete =
            |address: &SocketAddr| fetch_stats(*address).is_ok_and(|stats| stats.voters == 3);
        while !cluster.clients.iter().all(is_complete) {
            if Instant::now() > deadline {
                return Err("timed out waiting for three skep voters".to_owned());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(cluster)
    }

    /// Starts three etcd members with default settings.
    pub(crate) fn etcd(program: &str, dir: &Path) -> Result<Self, String> {
        let (clients, peers) = (free_ports(MEMBERS), free_ports(MEMBERS));
        let all: Vec<String> =
            (0..MEMBERS).map(|index| format!("e{index}=http://{}", peers[index])).collect();
        let all = all.join(",");
        let start = |index: usize| {
            let (peer_url, client) =
                (format!("http://{}", peers[index]), format!("http://{}", clients[index]));
            let mut command = Command::new(program);
            command.arg("--name").arg(format!("e{index}"));
            command.arg("--data-dir").arg(dir.join(format!("etcd{index}")));
            for name in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
                command.arg(name).arg(&peer_url);
            }
            for name in ["--listen-client-urls", "--advertise-client-urls"] {
                command.arg(name).arg(&client);
            }
            command.arg("--initial-cluster").arg(&all).args(["--log-level", "error"]);
            spawn(&mut command, &dir.join(format!("etcd{index}.log")))
        };
        let processes = (0..MEMBERS).map(start).collect();
        let cluster = Self { is_etcd: true, processes, clients };
        cluster.leader()?;
        Ok(cluster)
    }

    /// Waits for a leader and returns its client address.
    pub(crate) fn leader(&self) -> Result<SocketAddr, String> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let is_leader = |address: &&SocketAddr| {
                if self.is_etcd {
                    json::is_leader(**address).unwrap_or(false)
                } else {
                    fetch_stats(**address).is_ok_and(|it| it.is_leader == 1)
                }
            };
            if let Some(address) = self.clients.iter().find(is_leader) {
                return Ok(*address);
            }
            if Instant::now() > deadline {
                return Err("no leader".to_owned());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub(crate) fn protocols(&self) -> &'static [Protocol] {
        if self.is_etcd { &[Protocol::Grpc, Protocol::Json] } else { &[Protocol::Frames] }
    }

    pub(crate) fn usage(&self) -> Result<Usage, String> {
        let mut usage = Usage::default();
        for (process, address) in self.processes.iter().zip(&self.clients) {
            let stat = proc_file(process, "stat")?;
            let after = stat.rsplit(')').next().unwrap_or_default();
            // Fields 14 and 15; the first field after the process name is field 3.
            usage.ticks += after.split_whitespace().skip(11).take(2).map(number).sum::<u64>();
            usage.disk_bytes += field_value(&proc_file(process, "io")?, "write_bytes:");
            if !self.is_etcd {
                let stats = fetch_stats(*address)?;
                usage.log_bytes += stats.bytes;
                usage.syncs += stats.syncs;
            }
        }
        Ok(usage)
    }

    /// `VmRSS` and `VmHWM` of each process, in KiB.
    pub(crate) fn memory(&self) -> Result<Vec<(u64, u64)>, String> {
        let one = |process| {
            let status = proc_file(process, "status")?;
            Ok((field_value(&status, "VmRSS:"), field_value(&status, "VmHWM:")))
        };
        self.processes.iter().map(one).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let killed = process.kill().and_then(|()| process.wait());
            if let Err(error) = killed {
                eprintln!("cannot kill process {}: {error}", process.id());
            }
        }
    }
}

fn fetch_stats(address: SocketAddr) -> Result<MemberStats, String> {
    let mut stream = TcpStream::connect(address).map_err(|e| e.to_string())?;
    Ok(MemberStats::decode(&wire::request(&mut stream, wire::STATS, &[])?))
}

fn proc_file(process: &Child, name: &str) -> Result<String, String> {
    let path = format!("/proc/{}/{name}", process.id());
    fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or(0)
}

/// Parses the number after `name` on the line that starts with it.
fn field_value(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|it| it.split_whitespace().next()).map_or(0, number)
}
