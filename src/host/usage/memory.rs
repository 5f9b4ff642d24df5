//! Measures the memory that the kernel cannot reclaim, for the scheduler.
//!
//! A task is measured through its processes, because Raspberry Pi OS disables the memory controller,
//! and because that controller also counts the page cache.

use std::path::Path;

use skep_base::id::TaskId;

use super::cgroup::Cgroup;
use super::kernel_file::{field, read};
use super::node::meminfo_bytes;
use crate::runtime::cgroup::{CgroupVersion, Cgroups};

/// The bytes that a task's processes use.
pub fn of_task(cgroups: &Cgroups, task: TaskId) -> u64 {
    let pids = cgroups.pids(&task.to_string());
    of_processes(pids.iter().map(|pid| read(format!("/proc/{pid}/status"))))
}

/// Sums the private memory in these `status` files. Shared memory counts once, because the
/// processes of a database all map the same buffers.
fn of_processes(statuses: impl Iterator<Item = String>) -> u64 {
    let (mut private, mut shared) = (0, 0);
    for status in statuses {
        let kibibytes = |key| field(&status, key).unwrap_or(0);
        private += kibibytes("RssAnon:") + kibibytes("VmSwap:");
        shared = kibibytes("RssShmem:").max(shared);
    }
    (private + shared).saturating_mul(1024)
}

/// The total and the available bytes for tasks: the machine's, or less if a cgroup above the tasks
/// has a limit, as in a system container.
pub fn of_node(cgroups: &Cgroups) -> (u64, u64) {
    let meminfo = read("/proc/meminfo");
    let machine = (meminfo_bytes(&meminfo, "MemTotal:"), meminfo_bytes(&meminfo, "MemAvailable:"));
    let file = cgroups.file("", "memory.stat");
    let ancestors = file.iter().flat_map(|file| file.ancestors().skip(1));
    ancestors.fold(machine, |(total, available), directory: &Path| {
        let is_v2 = cgroups.version() == CgroupVersion::V2;
        let cgroup = Cgroup { is_v2, read: |name: &str| read(directory.join(name)) };
        match cgroup.memory_limit(machine.0) {
            limit if limit < machine.0 => {
                (total.min(limit), available.min(limit.saturating_sub(cgroup.unreclaimable())))
            }
            _ => (total, available),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_counts_once_and_files_not_at_all() {
        let status = |anon, shared| {
            format!(
                "RssAnon:\t {anon} kB\nRssFile:\t 900 kB\nRssShmem:\t {shared} kB\nVmSwap:\t1 kB\n"
            )
        };
        let exited = String::new();
        assert_eq!(of_processes([status(10, 40), status(20, 30), exited].into_iter()), 72 << 10);
        assert!(of_processes([read("/proc/self/status")].into_iter()) > 100 << 10);
    }
}
