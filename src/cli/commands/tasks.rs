//! The table of tasks: `service ps` and `node ps`.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::engine::node::Node;
use skep_model::engine::service::{PortConfig, Service};
use skep_model::engine::task::{LocalTasks, Task};
use skep_model::image::reference::strip_digest;
use skep_model::node::NodeState;
use skep_model::status::Condition;
use skep_model::task::TaskState;

use crate::client::{Client, encode};
use crate::output::format::{Listing, Row, row};
use crate::output::table::natural_cmp;
use crate::output::{age, cause};
use crate::text::{capitalize, ellipsis, short_id};

/// Maximum length of an error in the table, in characters.
const ERROR_CHARS_MAX: usize = 30;

/// The limit for a task that has not ended: its error says what the task is waiting for.
const WAITING_ERROR_CHARS_MAX: usize = 160;

pub(crate) const LISTING: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Name}}\t{{.Image}}\t{{.Node}}\t{{.DesiredState}}\t{{.CurrentState}}\t{{.Error}}\t{{.Ports}}",
    quiet: "{{.ID}}",
    headings: &[],
};

/// Resolves service and node ids to names, with one request per id.
#[derive(Debug)]
pub(crate) struct NameResolver<'a> {
    client: &'a Client,
    resolve: bool,
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
    /// The IDs of those of `nodes` that are down.
    down: BTreeSet<String>,
}

impl<'a> NameResolver<'a> {
    /// If `resolve` is false, ids are returned unchanged.
    #[must_use]
    pub(crate) fn new(client: &'a Client, resolve: bool) -> Self {
        Self {
            client,
            resolve,
            services: BTreeMap::new(),
            nodes: BTreeMap::new(),
            down: BTreeSet::new(),
        }
    }

    /// Caches the names from a list of local tasks, so that no manager needs to be queried.
    pub(crate) fn add_local(&mut self, local: &LocalTasks) {
        self.services.extend(local.services.clone());
        let nodes = local.tasks.iter().map(|task| (task.node_id.clone(), local.hostname.clone()));
        self.nodes.extend(nodes);
    }

    /// Returns a service's name, or its id if the lookup fails.
    pub(crate) fn service(&mut self, id: &str) -> String {
        if !self.resolve || id.is_empty() {
            return id.to_owned();
        }
        let client = self.client;
        let fetch = || client.get::<Service>(&format!("/services/{}", encode(id)));
        let name = || fetch().map_or_else(|_| id.to_owned(), |service| service.spec.name);
        self.services.entry(id.to_owned()).or_insert_with(name).clone()
    }

    /// Returns a node's name or hostname, or its id if the lookup fails.
    pub(crate) fn node(&mut self, id: &str) -> String {
        if !self.resolve || id.is_empty() {
            return id.to_owned();
        }
        self.look_up_node(id).clone()
    }

    fn look_up_node(&mut self, id: &str) -> &String {
        self.nodes.entry(id.to_owned()).or_insert_with(|| {
            let node: Node = self.client.get(&format!("/nodes/{}", encode(id))).unwrap_or_default();
            if node.status.state == NodeState::Down {
                self.down.insert(id.to_owned());
            }
            let mut names = [node.spec.name, node.description.hostname].into_iter();
            names.find(|name| !name.is_empty()).unwrap_or_else(|| id.to_owned())
        })
    }

    /// Whether the task's last reported state is stale, because its node is down.
    fn is_lost(&mut self, task: &Task) -> bool {
        if task.has_ended() || task.node_id.is_empty() {
            return false;
        }
        self.look_up_node(&task.node_id);
        self.down.contains(&task.node_id)
    }

    pub(crate) fn find_task(&self, id: &str) -> Option<Task> {
        match self.client.get::<Task>(&format!("/tasks/{}", encode(id))) {
            Ok(task) if !id.is_empty() => Some(task),
            Ok(_) | Err(_) => None,
        }
    }

    /// Returns a task's name: `web.1`, or `web.NODEID` for a global service.
    pub(crate) fn task(&mut self, task: &Task) -> String {
        let service = self.service(&task.service_id);
        if task.slot != 0 {
            format!("{service}.{}", task.slot)
        } else {
            format!("{service}.{}", task.node_id)
        }
    }
}

/// The lines of a table, sorted by name. Within a name the running task comes first, then one that
/// waits to run, then the history, newest first. `indent` marks all but the first of a name.
pub(crate) fn rows(
    tasks: Vec<Task>,
    names: &mut NameResolver<'_>,
    trunc: bool,
    short_ids: bool,
    indent: bool,
) -> Vec<Row> {
    let now = age::now_micros();
    let mut named: Vec<(String, Task)> =
        tasks.into_iter().map(|task| (names.task(&task), task)).collect();
    named.sort_by(|(a, x), (b, y)| {
        let newest = age::parse_micros(&y.created_at).cmp(&age::parse_micros(&x.created_at));
        natural_cmp(a, b)
            .then(precedence(x).cmp(&precedence(y)))
            .then(newest)
            .then_with(|| x.id.cmp(&y.id))
    });
    let mut last = String::new();
    let mut out = Vec::new();
    for (name, task) in named {
        let display_name =
            if indent && name == last { format!(" \\_ {name}") } else { name.clone() };
        last = name;
        out.push(task_row(&task, display_name, names, trunc, short_ids, now));
    }
    out
}

fn precedence(task: &Task) -> (bool, bool) {
    let is_history = !task.should_run() || task.has_ended();
    (is_history, is_history || task.status.state != TaskState::Running)
}

/// What the task waits for: ` (downloading 12MB/50MB)` or ` (next try in 6 s)`.
fn state_suffix(task: &Task, now: i64) -> String {
    if let Some(pull) = &task.status.pull {
        return format!(" ({pull})");
    }
    if task.status.is_pulling() && task.status.err.is_empty() {
        return format!(" ({})", Condition::AwaitsImage.message());
    }
    match age::parse_micros(&task.not_before).map(|due| due.saturating_sub(now)) {
        Some(remaining @ 1..) => {
            format!(" (next try in {} s)", remaining.unsigned_abs().div_ceil(1_000_000))
        }
        Some(_) | None => String::new(),
    }
}

fn task_row(
    task: &Task,
    name: String,
    names: &mut NameResolver<'_>,
    trunc: bool,
    short_ids: bool,
    now: i64,
) -> Row {
    let image = task.spec.container_spec.as_ref().map_or("", |spec| spec.image.as_str());
    let is_history = task.has_ended() || task.desired_state == TaskState::Shutdown;
    let limit = if is_history { ERROR_CHARS_MAX } else { WAITING_ERROR_CHARS_MAX };
    let error = match task.status.err.to_string().as_str() {
        "" => String::new(),
        text if trunc => format!("\"{}\"", ellipsis(&cause::lead_with_cause(text), limit)),
        text => format!("\"{text}\""),
    };
    let age = age::ago(&task.status.timestamp, now).to_lowercase();
    let state = if names.is_lost(task) {
        "Lost (node is down)".to_owned()
    } else if task.status.awaits_data() && !task.has_ended() {
        // After a reboot, the manager still reports the state from before it.
        format!("Pending {age}")
    } else {
        format!("{} {age}{}", capitalize(task.status.state.as_str()), state_suffix(task, now))
    };
    row([
        ("ID", if short_ids { short_id(&task.id) } else { task.id.clone() }),
        ("Name", name),
        ("Image", if trunc { strip_digest(image).to_owned() } else { image.to_owned() }),
        ("Node", names.node(&task.node_id)),
        ("DesiredState", capitalize(task.desired_state.as_str())),
        ("CurrentState", state),
        ("Error", error),
        ("Ports", ports(&task.status.port_status.ports)),
    ])
}

fn ports(ports: &[PortConfig]) -> String {
    let host = |port: &PortConfig| {
        let ip = if port.host_ip.is_empty() { "*" } else { &port.host_ip };
        format!("{ip}:{}->{}/{}", port.published_port, port.target_port, port.protocol)
    };
    ports.iter().map(host).collect::<Vec<_>>().join(",")
}
