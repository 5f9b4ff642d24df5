//! The metrics that only managers report: Raft, nodes and services.

use skep_daemon::status::ManagerStatus;
use skep_logic::view::View;
use skep_model::engine::standby::Standby;
use skep_model::node::{Availability, NodeState, Role};
use skep_model::service::Service;

use super::text::{Exposition, seconds};
use crate::convert;

pub(super) fn write(out: &mut Exposition, manager: &ManagerStatus) {
    let view = &manager.view;
    out.single("raft_term", "The current Raft term.", manager.term);
    out.single("raft_commit_index", "Index of the last committed entry.", manager.commit_index);
    out.single("raft_applied_index", "Index of the last applied entry.", view.index);
    out.single("raft_voters", "Managers that vote.", view.voters.len());
    out.single(
        "raft_is_leader",
        "Whether this manager is the leader.",
        u8::from(manager.is_leader),
    );
    let has_leader = view.leader.is_some();
    out.single("raft_has_leader", "Whether this manager knows a leader.", u8::from(has_leader));
    // Without a leader, node and task states are not updated, and old values would hide an outage.
    if has_leader {
        write_nodes(out, view);
        write_services(out, view);
        write_jobs(out, view);
    }
}

/// Writes every combination of labels, so that no series appears or disappears.
fn write_nodes(out: &mut Exposition, view: &View) {
    let mut family = out.family("nodes", "Nodes in the swarm.");
    for state in [NodeState::Ready, NodeState::Down, NodeState::Unknown] {
        for role in [Role::Manager, Role::Worker] {
            for availability in [Availability::Active, Availability::Pause, Availability::Drain] {
                let nodes = view.nodes.iter().filter(|(node, node_state)| {
                    (*node_state, node.spec.role, node.spec.availability)
                        == (state, role, availability)
                });
                let labels = [
                    ("state", state.as_str()),
                    ("role", role.as_str()),
                    ("availability", availability.as_str()),
                ];
                family.sample(&labels, nodes.count());
            }
        }
    }
}

fn write_services(out: &mut Exposition, view: &View) {
    let status = |service| convert::service::status(service, view);
    let services: Vec<_> =
        view.services.iter().map(|it| (it.spec.name.to_string(), status(it))).collect();
    let mut desired = out.family("service_replicas_desired", "Tasks that a service should run.");
    for (name, status) in &services {
        desired.sample(&[("service", name)], status.desired_tasks);
    }
    let help = "Running tasks of a service, on nodes that are not down.";
    let mut running = out.family("service_replicas_running", help);
    for (name, status) in &services {
        running.sample(&[("service", name)], status.running_tasks);
    }
}

fn write_jobs(out: &mut Exposition, view: &View) {
    if view.services.iter().all(|it| it.runs().is_none()) {
        return;
    }
    let mut write = |name, help, value: fn(&Service) -> Option<u64>| {
        let mut family = out.family(name, help);
        for (it, value) in view.services.iter().filter_map(|it| Some((it, value(it)?))) {
            family.sample(&[("service", it.spec.name.as_str())], value);
        }
    };
    write("job_failed", "Whether the last run of a scheduled job failed.", |it| {
        Some(it.runs()?.has_failed.into())
    });
    write("job_last_success_timestamp_seconds", "Start of the last successful run, or 0.", |it| {
        Some(it.runs()?.last_success.unwrap_or_default().0 / 1_000_000)
    });
    write("job_next_run_timestamp_seconds", "When a scheduled job is next due.", |it| {
        Some(it.next_run()?.0 / 1_000_000)
    });
}

pub(super) fn write_standbys(out: &mut Exposition, standbys: &[Standby]) {
    if standbys.is_empty() {
        return;
    }
    let mut write = |name, help, value: &dyn Fn(&Standby) -> Option<String>| {
        let mut family = out.family(name, help);
        for (it, value) in standbys.iter().filter_map(|it| Some((it, value(it)?))) {
            family.sample(
                &[
                    ("volume", it.name.as_str()),
                    ("standby", &it.node_name),
                    ("standby_id", &it.node_id),
                ],
                value,
            );
        }
    };
    write("standby_age_seconds", "Age of a standby copy.", &|it| it.age.map(seconds));
    write("standby_healthy", "Whether a standby is current and has no problem.", &|it| {
        Some(u8::from(it.warning().is_none()).to_string())
    });
    write("standby_daily_write_bytes", "What a standby writes in a day.", &|it| {
        Some(it.daily_bytes?.to_string())
    });
    write("standby_write_hint", "Whether the last round used the write hint.", &|it| {
        it.last_round.as_ref().map(|_| u8::from(it.method == "hint").to_string())
    });
    write("standby_pause_seconds", "Pause of the last round.", &|it| {
        Some(seconds(it.last_round.as_ref()?.pause))
    });
}
