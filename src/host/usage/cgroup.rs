//! Parses the accounting files of one cgroup. A hybrid host has the files of version 1.

use skep_model::engine::stats::{
    BlkioEntry, BlkioStats, CpuStats, CpuUsage, MemoryStats, PidsStats, ThrottlingData,
};

use super::kernel_file::{field, number, ticks_to_nanos};

/// The files of one cgroup.
pub(super) struct Cgroup<F> {
    pub is_v2: bool,
    /// Returns the text of a file such as `memory.stat`, or an empty string if it is missing.
    pub read: F,
}

impl<F: Fn(&str) -> String> Cgroup<F> {
    /// Total CPU time. Cheaper than [`cpu`](Self::cpu).
    pub(super) fn cpu_nanos(&self) -> u64 {
        if self.is_v2 {
            micros_field(&(self.read)("cpu.stat"), "usage_usec")
        } else {
            self.number("cpuacct.usage")
        }
    }

    /// The cgroup's CPU statistics, without the fields that describe the host.
    pub(super) fn cpu(&self) -> CpuStats {
        let stat = (self.read)("cpu.stat");
        let count = |key| field(&stat, key).unwrap_or(0);
        let (cpu_usage, throttled_time) = if self.is_v2 {
            let usage = CpuUsage {
                total_usage: micros_field(&stat, "usage_usec"),
                percpu_usage: Vec::new(),
                usage_in_kernelmode: micros_field(&stat, "system_usec"),
                usage_in_usermode: micros_field(&stat, "user_usec"),
            };
            (usage, micros_field(&stat, "throttled_usec"))
        } else {
            let (ticks, per_cpu) =
                ((self.read)("cpuacct.stat"), (self.read)("cpuacct.usage_percpu"));
            let usage = CpuUsage {
                total_usage: self.cpu_nanos(),
                percpu_usage: per_cpu.split_ascii_whitespace().map(number).collect(),
                usage_in_kernelmode: field(&ticks, "system").map_or(0, ticks_to_nanos),
                usage_in_usermode: field(&ticks, "user").map_or(0, ticks_to_nanos),
            };
            (usage, count("throttled_time"))
        };
        let throttling_data = ThrottlingData {
            periods: count("nr_periods"),
            throttled_periods: count("nr_throttled"),
            throttled_time,
        };
        CpuStats { cpu_usage, throttling_data, ..CpuStats::default() }
    }

    /// Memory in use without the inactive page cache, which is what `docker stats` shows. `None`
    /// without the memory controller.
    pub(super) fn working_set(&self) -> Option<u64> {
        let usage = self.memory_usage()?;
        let key = if self.is_v2 { "inactive_file" } else { "total_inactive_file" };
        let inactive = field(&(self.read)("memory.stat"), key);
        // The kernel updates the two counters separately, so the cache can exceed the total.
        Some(usage - inactive.filter(|inactive| *inactive < usage).unwrap_or(0))
    }

    /// Memory in use without any page cache.
    pub(super) fn unreclaimable(&self) -> u64 {
        let (stat, prefix) = ((self.read)("memory.stat"), if self.is_v2 { "" } else { "total_" });
        let bytes = |key| field(&stat, &format!("{prefix}{key}")).unwrap_or(0);
        let reclaimable = bytes("active_file") + bytes("inactive_file") + bytes("slab_reclaimable");
        self.memory_usage().unwrap_or(0).saturating_sub(reclaimable)
    }

    /// The memory limit, capped at the node's memory.
    pub(super) fn memory_limit(&self, node_memory: u64) -> u64 {
        match self.number(if self.is_v2 { "memory.max" } else { "memory.limit_in_bytes" }) {
            0 => node_memory,
            limit => limit.min(node_memory),
        }
    }

    /// `None` without the memory controller.
    pub(super) fn memory(&self, node_memory: u64) -> Option<MemoryStats> {
        let usage = self.memory_usage()?;
        let stat = (self.read)("memory.stat");
        let pairs = stat.lines().filter_map(|line| line.split_once(' '));
        let v1_number = |name| if self.is_v2 { 0 } else { self.number(name) };
        Some(MemoryStats {
            usage,
            max_usage: v1_number("memory.max_usage_in_bytes"),
            stats: pairs.map(|(key, value)| (key.to_owned(), number(value))).collect(),
            failcnt: v1_number("memory.failcnt"),
            limit: self.memory_limit(node_memory),
        })
    }

    /// Bytes read and written, summed over all devices.
    pub(super) fn block_bytes(&self) -> (u64, u64) {
        let entries = self.block_byte_entries();
        let sum = |op: &str| {
            let matching = entries.iter().filter(|entry| entry.op.eq_ignore_ascii_case(op));
            matching.map(|entry| entry.value).sum()
        };
        (sum("read"), sum("write"))
    }

    pub(super) fn block_io(&self) -> BlkioStats {
        let operations = if self.is_v2 {
            Vec::new()
        } else {
            parse_blkio(&(self.read)("blkio.throttle.io_serviced_recursive"))
        };
        BlkioStats {
            io_service_bytes_recursive: self.block_byte_entries(),
            io_serviced_recursive: operations,
        }
    }

    /// Number of processes and threads.
    pub(super) fn pid_count(&self) -> u64 {
        self.number("pids.current")
    }

    pub(super) fn pids(&self) -> PidsStats {
        PidsStats { current: self.pid_count(), limit: self.number("pids.max") }
    }

    fn memory_usage(&self) -> Option<u64> {
        let name = if self.is_v2 { "memory.current" } else { "memory.usage_in_bytes" };
        (self.read)(name).trim().parse().ok()
    }

    fn block_byte_entries(&self) -> Vec<BlkioEntry> {
        if self.is_v2 {
            parse_io_stat(&(self.read)("io.stat"))
        } else {
            parse_blkio(&(self.read)("blkio.throttle.io_service_bytes_recursive"))
        }
    }

    fn number(&self, name: &str) -> u64 {
        number(&(self.read)(name))
    }
}

/// A field in microseconds, as nanoseconds.
fn micros_field(text: &str, key: &str) -> u64 {
    field(text, key).unwrap_or(0).saturating_mul(1_000)
}

/// Parses version 1 lines such as `8:0 Read 4096`. Skips the final total, which has no device.
fn parse_blkio(text: &str) -> Vec<BlkioEntry> {
    let parse = |line: &str| {
        let mut words = line.split(' ');
        blkio_entry(words.next()?, words.next()?, words.next()?)
    };
    text.lines().filter_map(parse).collect()
}

/// Parses version 2 lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn parse_io_stat(text: &str) -> Vec<BlkioEntry> {
    let mut entries = Vec::new();
    for (device, counters) in text.lines().filter_map(|line| line.split_once(' ')) {
        entries.extend(counters.split(' ').filter_map(|pair| match pair.split_once('=')? {
            ("rbytes", value) => blkio_entry(device, "read", value),
            ("wbytes", value) => blkio_entry(device, "write", value),
            _ => None,
        }));
    }
    entries
}

fn blkio_entry(device: &str, op: &str, value: &str) -> Option<BlkioEntry> {
    let (major, minor) = device.split_once(':')?;
    let (major, minor, value) = (number(major), number(minor), number(value));
    Some(BlkioEntry { major, minor, op: op.to_owned(), value })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NODE_MEMORY: u64 = 1_000_000;

    type Files = &'static [(&'static str, &'static str)];

    const V1: Files = &[
        ("cpuacct.usage", "90000000\n"),
        ("cpuacct.usage_percpu", "50000000 40000000 \n"),
        ("cpuacct.stat", "user 6\nsystem 3\n"),
        ("cpu.stat", "nr_periods 8\nnr_throttled 2\nthrottled_time 7000\n"),
        ("memory.usage_in_bytes", "5000\n"),
        ("memory.max_usage_in_bytes", "6000\n"),
        ("memory.failcnt", "1\n"),
        ("memory.limit_in_bytes", "9223372036854771712\n"),
        ("memory.stat", "inactive_file 100\ntotal_inactive_file 1000\n"),
        (
            "blkio.throttle.io_service_bytes_recursive",
            "8:0 Read 10\n8:0 Write 20\n8:0 Total 30\n179:0 Read 1\n179:0 Write 2\nTotal 33\n",
        ),
        ("blkio.throttle.io_serviced_recursive", "8:0 Read 4\nTotal 4\n"),
        ("pids.current", "3\n"),
        ("pids.max", "max\n"),
    ];

    const V2: Files = &[
        (
            "cpu.stat",
            "usage_usec 90000\nuser_usec 60000\nsystem_usec 30000\ncore_sched.force_idle_usec 0\n\
             nr_periods 8\nnr_throttled 2\nthrottled_usec 7\n",
        ),
        ("memory.current", "5000\n"),
        ("memory.max", "8192\n"),
        ("memory.stat", "anon 3000\ninactive_file_other 1\ninactive_file 1000\n"),
        ("io.stat", "8:0 rbytes=10 wbytes=20 rios=4 wios=5\n7:0 \n179:0 rbytes=1 wbytes=2\n"),
        ("pids.current", "3\n"),
        ("pids.max", "50\n"),
    ];

    fn cgroup(is_v2: bool, files: Files) -> Cgroup<impl Fn(&str) -> String> {
        let read = move |name: &str| {
            let file = files.iter().find(|file| file.0 == name);
            file.map_or("", |file| file.1).to_owned()
        };
        Cgroup { is_v2, read }
    }

    #[test]
    fn both_versions_give_the_same_totals() {
        for cgroup in [cgroup(false, V1), cgroup(true, V2)] {
            let CpuStats { cpu_usage: cpu, throttling_data, .. } = cgroup.cpu();
            assert_eq!((cgroup.cpu_nanos(), cpu.total_usage), (90_000_000, 90_000_000));
            assert_eq!((cpu.usage_in_usermode, cpu.usage_in_kernelmode), (60_000_000, 30_000_000));
            let expected =
                ThrottlingData { periods: 8, throttled_periods: 2, throttled_time: 7000 };
            assert_eq!(throttling_data, expected);
            assert_eq!(cgroup.working_set(), Some(4000));
            assert_eq!(cgroup.block_bytes(), (11, 22));
            assert_eq!(cgroup.pid_count(), 3);
        }
    }

    #[test]
    fn each_version_has_dockers_fields() {
        let (v1, v2) = (cgroup(false, V1), cgroup(true, V2));
        assert_eq!(v1.cpu().cpu_usage.percpu_usage, [50_000_000, 40_000_000]);
        let stats = json!({"inactive_file": 100, "total_inactive_file": 1000});
        assert_eq!(
            json!(v1.memory(NODE_MEMORY)),
            json!({"usage": 5000, "max_usage": 6000, "stats": stats, "failcnt": 1, "limit": NODE_MEMORY})
        );
        let stats = json!({"anon": 3000, "inactive_file_other": 1, "inactive_file": 1000});
        assert_eq!(
            json!(v2.memory(NODE_MEMORY)),
            json!({"usage": 5000, "stats": stats, "limit": 8192})
        );
        assert_eq!(
            json!([v1.pids(), v2.pids()]),
            json!([{"current": 3}, {"current": 3, "limit": 50}])
        );
        assert_eq!(
            json!(v1.block_io().io_serviced_recursive),
            json!([{"major": 8, "minor": 0, "op": "Read", "value": 4}])
        );
        assert_eq!(
            json!(v2.block_io().io_service_bytes_recursive[3]),
            json!({"major": 179, "minor": 0, "op": "write", "value": 2})
        );
    }

    #[test]
    fn memory_edge_cases() {
        let cases: [(Files, Option<u64>); 3] = [
            (&[("cpu.stat", "usage_usec 1\n")], None),
            (&[("memory.current", "10\n"), ("memory.max", "max\n")], Some(10)),
            (&[("memory.current", "10\n"), ("memory.stat", "inactive_file 11\n")], Some(10)),
        ];
        for (files, working_set) in cases {
            let cgroup = cgroup(true, files);
            assert_eq!(cgroup.working_set(), working_set, "{files:?}");
            assert_eq!(cgroup.memory(NODE_MEMORY).map(|memory| memory.usage), working_set);
            assert_eq!(cgroup.memory_limit(NODE_MEMORY), NODE_MEMORY, "{files:?}");
        }
    }
}
