//! The metrics that every node reports about itself and its tasks.
//!
//! `task_restarts_total` counts the tasks that exited, became unhealthy or were rejected, if the
//! restart condition asks for a replacement. A task counts even if `--restart-max-attempts` then
//! prevents the replacement. The counter resets when the daemon restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::time::Wall;
use skep_daemon::handle::SwarmState;
use skep_model::engine::usage::{ContainerUsage, NodeUsage};
use skep_model::node::NodeDescription;
use skep_model::task::Task;

use super::text::{Exposition, seconds};

/// A metric's name, its help text and how to read its value.
type TaskMetric = (&'static str, &'static str, fn(&ContainerUsage) -> String);

const TASK_METRICS: [TaskMetric; 5] = [
    ("task_cpu_seconds_total", "CPU time used by a task.", |it| seconds(it.cpu_nanos)),
    ("task_memory_bytes", "Memory used by a task, without the inactive page cache.", |it| {
        it.memory.to_string()
    }),
    ("task_memory_limit_bytes", "A task's memory limit, or the node's memory.", |it| {
        it.memory_limit.to_string()
    }),
    ("task_network_received_bytes_total", "Bytes received by a task.", |it| it.net_rx.to_string()),
    ("task_network_sent_bytes_total", "Bytes sent by a task.", |it| it.net_tx.to_string()),
];

pub(super) fn write_identity(out: &mut Exposition, state: SwarmState, node: &NodeDescription) {
    let (id, role) = match state {
        SwarmState::Active { node, manager, .. } => {
            (node.to_string(), if manager { "manager" } else { "worker" })
        }
        SwarmState::Locked => (String::new(), "manager"),
        SwarmState::Inactive => (String::new(), "none"),
    };
    let labels = [
        ("node_id", id.as_str()),
        ("hostname", &node.hostname),
        ("role", role),
        ("version", &node.engine_version),
    ];
    out.family("node_info", "This node's identity. The value is always 1.").sample(&labels, 1);
    let help = "Whether this manager is waiting for its unlock key.";
    out.single("node_locked", help, u8::from(state == SwarmState::Locked));
}

pub(super) fn write_usage(out: &mut Exposition, usage: &NodeUsage) {
    let help = "Non-idle time, summed over all CPUs.";
    out.single("node_cpu_busy_seconds_total", help, seconds(usage.cpu_busy_nanos));
    for (name, help, value) in [
        ("node_cpus", "Online CPUs.", usage.cpus),
        ("node_memory_size_bytes", "Total memory.", usage.memory_total),
        ("node_memory_available_bytes", "Memory available to programs.", usage.memory_available),
        ("node_disk_size_bytes", "Size of the data root's file system.", usage.disk_total),
        ("node_disk_available_bytes", "Free space in that file system.", usage.disk_available),
    ] {
        out.single(name, help, value);
    }
    if let Some(milli) = usage.temperature_milli.and_then(|milli| i32::try_from(milli).ok()) {
        out.single("node_temperature_celsius", "CPU temperature.", f64::from(milli) / 1000.0);
    }
}

pub(super) fn write_certificate(out: &mut Exposition, expiry: Wall) {
    let help = "When this node's certificate expires, in Unix time.";
    out.single("certificate_expiry_timestamp_seconds", help, expiry.0 / 1_000_000);
}

pub(super) fn write_restarts(out: &mut Exposition, restarts: &BTreeMap<String, u64>) {
    let help = "Tasks on this node that exited or were rejected, and were due for a replacement.";
    let mut family = out.family("task_restarts_total", help);
    for (service, count) in restarts {
        family.sample(&[("service", service)], count);
    }
}

pub(super) fn write_tasks(out: &mut Exposition, tasks: &[(Arc<Task>, ContainerUsage)]) {
    for (name, help, value) in TASK_METRICS {
        let mut family = out.family(name, help);
        for (task, usage) in tasks {
            let (service, slot) = (task.service_name.to_string(), task.slot.to_string());
            let labels = [("service", service.as_str()), ("slot", &slot), ("task_id", &usage.id)];
            family.sample(&labels, value(usage));
        }
    }
}
