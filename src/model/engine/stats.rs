//! The responses of `GET /containers/{id}/stats` and `GET /containers/{id}/top`.

use std::collections::BTreeMap;

use super::engine;

engine! {
    /// One sample of a container's resource usage. `preread` and `precpu_stats` repeat the
    /// previous sample, from which clients compute the CPU percentage.
    Stats {
        always {
            id: String = "id",
            name: String = "name",
            os_type: String = "os_type",
            read: String = "read",
            preread: String = "preread",
            pids_stats: PidsStats = "pids_stats",
            blkio_stats: BlkioStats = "blkio_stats",
            /// Always zero on Linux.
            num_procs: u32 = "num_procs",
            /// Always empty on Linux.
            storage_stats: super::Empty = "storage_stats",
            cpu_stats: CpuStats = "cpu_stats",
            precpu_stats: CpuStats = "precpu_stats",
            memory_stats: MemoryStats = "memory_stats",
        }
        omit { networks: BTreeMap<String, NetworkStats> = "networks" }
    }

    PidsStats {
        omit { current: u64 = "current", limit: u64 = "limit" }
    }

    BlkioStats {
        always {
            io_service_bytes_recursive: Vec<BlkioEntry> = "io_service_bytes_recursive",
            /// Empty on cgroup v2.
            io_serviced_recursive: Vec<BlkioEntry> = "io_serviced_recursive",
        }
    }

    /// A counter for one device and one kind of operation.
    BlkioEntry {
        always {
            major: u64 = "major",
            minor: u64 = "minor",
            /// Capitalised on cgroup v1 (`Read`), lower case on v2.
            op: String = "op",
            value: u64 = "value",
        }
    }

    /// CPU time in nanoseconds.
    CpuStats {
        always { cpu_usage: CpuUsage = "cpu_usage" }
        omit { system_cpu_usage: u64 = "system_cpu_usage", online_cpus: u64 = "online_cpus" }
        always { throttling_data: ThrottlingData = "throttling_data" }
    }

    CpuUsage {
        always { total_usage: u64 = "total_usage" }
        omit {
            /// Absent on cgroup v2.
            percpu_usage: Vec<u64> = "percpu_usage",
        }
        always {
            usage_in_kernelmode: u64 = "usage_in_kernelmode",
            usage_in_usermode: u64 = "usage_in_usermode",
        }
    }

    ThrottlingData {
        always {
            periods: u64 = "periods",
            throttled_periods: u64 = "throttled_periods",
            throttled_time: u64 = "throttled_time",
        }
    }

    MemoryStats {
        omit {
            /// Includes the page cache.
            usage: u64 = "usage",
            max_usage: u64 = "max_usage",
            /// The contents of the cgroup's `memory.stat`.
            stats: BTreeMap<String, u64> = "stats",
            failcnt: u64 = "failcnt",
            limit: u64 = "limit",
        }
    }

    NetworkStats {
        always {
            rx_bytes: u64 = "rx_bytes",
            rx_packets: u64 = "rx_packets",
            rx_errors: u64 = "rx_errors",
            rx_dropped: u64 = "rx_dropped",
            tx_bytes: u64 = "tx_bytes",
            tx_packets: u64 = "tx_packets",
            tx_errors: u64 = "tx_errors",
            tx_dropped: u64 = "tx_dropped",
        }
    }

    /// A container's processes, as rows with one cell for each title.
    Top {
        always { processes: Vec<Vec<String>>, titles: Vec<String> }
    }
}
