//! The response of `GET /skep/usage`, which Docker does not have.
//!
//! Counters are cumulative, so the daemon keeps no state. A client computes rates from two
//! responses. Sizes are in bytes.

use super::engine;

engine! {
    /// The resource usage of a node and its running containers.
    Usage {
        always {
            read: String,
            /// Time since boot. Unlike `read` it never jumps, so rates are based on it.
            uptime_nanos: u64,
            node: NodeUsage,
        }
        omit {
            /// Absent with `?containers=0`.
            containers: Option<Vec<ContainerUsage>>,
        }
    }

    /// The resource usage of a whole machine.
    NodeUsage {
        always {
            /// Number of online CPUs.
            cpus: u64 = "CPUs",
            /// Non-idle time, summed over all CPUs.
            cpu_busy_nanos: u64 = "CPUBusyNanos",
            /// Idle and non-idle time, summed over all CPUs.
            cpu_total_nanos: u64 = "CPUTotalNanos",
            memory_total: u64,
            memory_available: u64,
            /// Size of the file system that holds the data root.
            disk_total: u64,
            disk_available: u64,
        }
        omit {
            /// CPU temperature in thousandths of a degree Celsius. Absent without a sensor.
            temperature_milli: Option<i64>,
        }
    }

    /// The resource usage of a running container.
    ContainerUsage {
        omit { task_id: String = "TaskID" }
        always {
            id: String = "ID",
            name: String,
            cpu_nanos: u64 = "CPUNanos",
            /// Excludes the inactive page cache, as `docker stats` does.
            memory: u64,
            /// The container's limit, or the node's memory if that is lower.
            memory_limit: u64,
            net_rx: u64,
            net_tx: u64,
            block_read: u64,
            block_write: u64,
            /// Number of processes and threads.
            pids: u64 = "PIDs",
        }
    }
}
