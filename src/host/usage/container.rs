//! Combines cgroup, network and process data into the usage of one container.
//!
//! Without the memory controller, which Raspberry Pi OS disables by default, a container's memory
//! is the sum of the resident memory of its processes.

use std::path::Path;

use skep_base::id::TaskId;
use skep_model::engine::stats::{CpuStats, MemoryStats, Stats};
use skep_model::engine::usage::ContainerUsage;
use skep_model::process::Process;
use skep_os::clock;

use super::cgroup::Cgroup;
use super::process::{self};
use super::{kernel_file, network, node};
use crate::runtime::Runtime;
use crate::runtime::cgroup::{CgroupVersion, Cgroups};

/// Reads the usage of one container.
#[derive(Debug)]
pub struct ContainerReader<'a> {
    cgroups: &'a Cgroups,
    id: String,
    /// The container's init process.
    pid: u32,
}

impl<'a> ContainerReader<'a> {
    pub fn new(runtime: &'a Runtime, task: TaskId, pid: u32) -> Self {
        Self { cgroups: runtime.cgroups(), id: task.to_string(), pid }
    }

    /// The totals, without a name. Reads far fewer files than [`stats`](Self::stats). `None` if the
    /// container has exited.
    pub fn usage(&self, node_memory: u64) -> Option<ContainerUsage> {
        let cgroup = self.cgroup();
        let interfaces = network::interfaces(self.pid);
        let (block_read, block_write) = cgroup.block_bytes();
        let usage = ContainerUsage {
            task_id: String::new(),
            id: self.id.clone(),
            name: String::new(),
            cpu_nanos: cgroup.cpu_nanos(),
            memory: cgroup.working_set().unwrap_or_else(|| self.resident_bytes()),
            memory_limit: cgroup.memory_limit(node_memory),
            net_rx: interfaces.values().map(|interface| interface.rx_bytes).sum(),
            net_tx: interfaces.values().map(|interface| interface.tx_bytes).sum(),
            block_read,
            block_write,
            pids: cgroup.pid_count(),
        };
        self.is_running().then_some(usage)
    }

    /// Docker's statistics, without the container's identity and the previous sample. `None` if the
    /// container has exited.
    pub fn stats(&self, node_memory: u64) -> Option<Stats> {
        let cgroup = self.cgroup();
        // Clients divide one CPU counter by the other, so read them back to back.
        let (host, cpu) = (node::cpu_times(), cgroup.cpu());
        let stats = Stats {
            read: clock::wall().to_string(),
            cpu_stats: CpuStats {
                system_cpu_usage: host.total_nanos,
                online_cpus: host.online,
                ..cpu
            },
            memory_stats: cgroup.memory(node_memory).unwrap_or_else(|| MemoryStats {
                usage: self.resident_bytes(),
                limit: node_memory,
                ..MemoryStats::default()
            }),
            pids_stats: cgroup.pids(),
            blkio_stats: cgroup.block_io(),
            networks: network::interfaces(self.pid),
            ..Stats::default()
        };
        self.is_running().then_some(stats)
    }

    /// The container's processes, ordered by PID.
    pub fn processes(&self) -> Vec<Process> {
        process::list(&self.cgroups.pids(&self.id))
    }

    /// Checked after reading, so that a container that exits meanwhile yields no partial sample.
    fn is_running(&self) -> bool {
        Path::new(&format!("/proc/{}", self.pid)).exists()
    }

    fn resident_bytes(&self) -> u64 {
        process::resident_bytes(&self.cgroups.pids(&self.id))
    }

    fn cgroup(&self) -> Cgroup<impl Fn(&str) -> String> {
        let read = |name: &str| {
            self.cgroups.file(&self.id, name).map(kernel_file::read).unwrap_or_default()
        };
        Cgroup { is_v2: self.cgroups.version() == CgroupVersion::V2, read }
    }
}
