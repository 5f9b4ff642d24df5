//! `compose ps` and `compose ls`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use skep_model::engine::container::ContainerSummary;
use skep_model::engine::node::Node;
use skep_model::engine::service::{PortConfig, Service};
use skep_model::engine::state::RunState;
use skep_model::engine::task::Task;
use skep_model::image::reference::strip_digest;
use skep_model::label;
use skep_model::task::TaskState;

use crate::args::compose::{Ls, Ps};
use crate::client::project::ProjectClient;
use crate::client::{Client, nodes};
use crate::commands::container::host_and_port;
use crate::commands::container::ls::{COMMAND_CHARS, details};
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::cluster::older_disk;
use crate::deploy::deployed::{Deployed, is_of_service};
use crate::deploy::spec::{key_of, stack_of};
use crate::deploy::wait::replicas::{self, Replica};
use crate::error::{CliError, plain};
use crate::node_warnings;
use crate::output::age;
use crate::output::format::{Listing, Row, row, with_labels};
use crate::tasks::{ObservedTask, error_of, observe};
use crate::text::{capitalize, ellipsis, short_id};

/// The states that a replica can have.
const STATES: [RunState; 4] =
    [RunState::Created, RunState::Exited, RunState::Restarting, RunState::Running];

const CONTAINERS: Listing<'_> = Listing {
    table: "{{.Name}}\t{{.Image}}\t{{.Command}}\t{{.Service}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}\t{{.Node}}",
    quiet: "{{.ID}}",
    headings: &[
        ("ID", "CONTAINER ID"),
        ("Name", "NAME"),
        ("Names", "NAMES"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("Project", "PROJECT"),
        ("Service", "SERVICE"),
        ("RunningFor", "CREATED"),
        ("State", "STATE"),
        ("Status", "STATUS"),
        ("Health", "HEALTH"),
        ("ExitCode", "EXIT CODE"),
        ("Ports", "PORTS"),
        ("Labels", "LABELS"),
        ("CreatedAt", "CREATED AT"),
        ("Mounts", "MOUNTS"),
        ("Networks", "NETWORKS"),
        ("Node", "NODE"),
    ],
};

const PROJECTS: Listing<'_> = Listing {
    table: "{{.Name}}\t{{.Status}}\t{{.ConfigFiles}}",
    quiet: "{{.Name}}",
    headings: &[
        ("Name", "NAME"),
        ("Status", "STATUS"),
        ("ConfigFiles", "CONFIG FILES"),
        ("Revision", "REVISION"),
    ],
};

/// The table if a project has a revision.
const PROJECTS_WITH_REVISIONS: Listing<'_> =
    Listing { table: "{{.Name}}\t{{.Status}}\t{{.ConfigFiles}}\t{{.Revision}}", ..PROJECTS };

pub(super) fn containers(args: &Ps, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let filter = args.filter.as_deref().map(|it| it.trim_prefix("status="));
    let parse = |name: &str| {
        let known = || STATES.map(RunState::as_str).join(", ");
        RunState::from_name(name)
            .ok_or_else(|| plain(format!("unknown status {name:?}: use one of {}", known())))
    };
    let states = args.status.iter().map(String::as_str).chain(filter).map(parse);
    let states = states.collect::<Result<Vec<_>, _>>()?;
    let all_nodes: Vec<Node> = ctx.client.get("/nodes")?;
    let tasks = observe(cluster::list(&ctx.client, "/tasks", &project.name)?, &all_nodes);
    let containers = fetch_containers(project, ctx)?;
    let has_orphans = project.keys.is_empty() && args.orphans != Some(false);
    let (mut rows, mut keys) = (Vec::new(), BTreeSet::new());
    for service in project.services.iter().filter(|it| args.all || !it.spec.kind().is_one_off()) {
        let key = key_of(&service.spec);
        let mut replicas = replicas::of(service, &tasks);
        let unstarted = unstarted_task(service, &containers);
        if replicas.is_empty()
            && service.spec.stopped
            && !(args.quiet && unstarted.id.is_empty())
            && (args.all || !states.is_empty())
        {
            replicas.push(Replica { task: &unstarted, state: RunState::Created });
        }
        for mut replica in replicas {
            let container = containers.iter().find(|it| it.id == *replica.task.container_id());
            if container.is_some_and(|it| it.state == RunState::Paused) {
                replica.state = RunState::Paused;
            }
            if replica.state == RunState::Running && !args.quiet {
                node_warnings::report_shared_network(ctx, service, replica.task)?;
            }
            // The manager has not acted on this exit, for example because its disk is full.
            let Task { desired_state, status, .. } = &**replica.task;
            if replica.state == RunState::Exited
                && *desired_state == TaskState::Running
                && !status.err.is_empty()
            {
                ctx.warn(&error_of(replica.task).single_line().prefixed(format!("{key}: ")))?;
            }
            let is_shown = if states.is_empty() {
                args.all || replica.state != RunState::Exited
            } else {
                states.contains(&replica.state)
            };
            if is_shown && (has_orphans || project.selects(key)) {
                let node = all_nodes.iter().find(|it| it.id == replica.task.node_id);
                let node = node.map_or("", |it| &it.description.hostname);
                rows.push(container_row(
                    service,
                    &replica,
                    container,
                    node,
                    args.no_trunc || args.quiet,
                ));
                keys.insert(key);
            }
        }
    }
    if !args.quiet && !ctx.client.has_local_view() {
        let specs = project.services.iter().map(|it| &it.spec);
        older_disk(&ctx.client, specs).map_or(Ok(()), |problem| ctx.warn(&problem))?;
    }
    if args.services {
        return keys.iter().try_for_each(|key| ctx.print_line(key));
    }
    ctx.print(&CONTAINERS.text(&rows, args.format.as_deref(), args.quiet)?)
}

/// Warns of the nodes that do not respond.
fn fetch_containers(
    project: &Deployed,
    ctx: &mut Context,
) -> Result<Vec<ContainerSummary>, CliError> {
    let (reachable, name) = (nodes::reachable(&ctx.client)?, &project.name);
    let lists = nodes::request_all(&reachable, |client| {
        cluster::list(client, "/containers/json?all=1", name)
    });
    let mut containers: Vec<ContainerSummary> = Vec::new();
    for (node, list) in reachable.iter().zip(lists) {
        match list {
            Ok(list) => containers.extend(list),
            Err(error) => ctx.warn(&error.problem().prefixed(format!("{}: ", node.hostname)))?,
        }
    }
    Ok(containers)
}

/// Stands for the container of a service that has never started.
fn unstarted_task(service: &Service, containers: &[ContainerSummary]) -> ObservedTask {
    let container = containers.iter().find(|it| is_of_service(it, service));
    let task = Task {
        id: container.map(|it| it.id.clone()).unwrap_or_default(),
        spec: service.spec.task_template.clone(),
        created_at: service.created_at.clone(),
        ..Task::default()
    };
    ObservedTask::new(task, None)
}

/// `container` is `None` if the task has none yet, or if its node does not respond.
fn container_row(
    service: &Service,
    replica: &Replica<'_>,
    container: Option<&ContainerSummary>,
    node: &str,
    no_trunc: bool,
) -> Row {
    let (task, spec) = (replica.task, replica.task.spec.container_spec.clone().unwrap_or_default());
    let (project, key) = (stack_of(&service.spec.labels).unwrap_or(""), key_of(&service.spec));
    let name = container.and_then(|it| it.names.first()).map(|it| it.trim_start_matches('/'));
    let name = name.or_else(|| (!spec.name.is_empty()).then_some(spec.name.as_str()));
    let name = name.or_else(|| service.spec.kind().is_one_off().then_some(&service.spec.name));
    let name = name.map_or_else(|| format!("{project}-{key}-{}", task.slot.max(1)), str::to_owned);
    let command = container.map_or("", |it| &it.command);
    let status = status(service, replica, container);
    let health = ["unhealthy", "healthy", "starting"]
        .into_iter()
        .find(|it| status.ends_with(&format!("{it})")));
    let ingress = service.endpoint.ports.iter().filter(|it| it.publish_mode != "host");
    let ports =
        ingress.chain(&task.status.port_status.ports).filter(|_| task.verdict.has_process());
    let describe = |it: &PortConfig| {
        let published = host_and_port(address(it), it.published_port);
        format!("{published}->{}/{}", it.target_port, it.protocol)
    };
    let publisher = |it: &PortConfig| {
        json!({
            "URL": address(it),
            "TargetPort": it.target_port,
            "PublishedPort": it.published_port,
            "Protocol": it.protocol,
        })
    };
    let exposed = container.iter().flat_map(|it| &it.ports).filter(|it| it.public_port == 0);
    let exposed = exposed.map(|it| format!("{}/{}", it.private_port, it.r#type));
    let mut cells = row([
        ("ID", if no_trunc { task.container_id().clone() } else { short_id(task.container_id()) }),
        ("Name", name.clone()),
        ("Names", name),
        ("Image", strip_digest(&spec.image).to_owned()),
        (
            "Command",
            format!("{:?}", ellipsis(command, if no_trunc { usize::MAX } else { COMMAND_CHARS })),
        ),
        ("Project", project.to_owned()),
        ("Service", key.to_owned()),
        ("State", replica.state.to_string()),
        ("Health", health.unwrap_or_default().to_owned()),
        ("Status", status),
        ("Ports", ports.clone().map(describe).chain(exposed).collect::<Vec<_>>().join(", ")),
        ("Node", node.to_owned()),
    ]);
    let created = age::parse_micros(&task.created_at).unwrap_or(0) / 1_000_000;
    let unknown = ContainerSummary { created, ..<_>::default() };
    cells.extend(details(container.unwrap_or(&unknown), age::now_micros()));
    cells.insert("ExitCode".to_owned(), task.exit_code().unwrap_or(0).into());
    cells.insert("Publishers".to_owned(), ports.map(publisher).collect());
    with_labels(cells, container.map_or(&spec.labels, |it| &it.labels))
}

fn address(port: &PortConfig) -> &str {
    if port.host_ip.is_empty() { "0.0.0.0" } else { &port.host_ip }
}

fn status(
    service: &Service,
    Replica { task, state }: &Replica<'_>,
    container: Option<&ContainerSummary>,
) -> String {
    let text = match (*state, task.exit_code()) {
        (RunState::Running | RunState::Paused, _) => {
            return container.map_or("Up", |it| &it.status).to_owned();
        }
        (_, Some(code)) => format!(
            "{} ({code}) {}",
            capitalize(state.as_str()),
            age::ago(&task.status.timestamp, age::now_micros())
        ),
        _ if task.service_id.is_empty() => capitalize(state.as_str()),
        _ if task.status.err.is_empty() => capitalize(task.display_state().as_str()),
        _ => format!("{}: {}", capitalize(task.display_state().as_str()), task.status.err),
    };
    if service.spec.stopped { text + " (stopped)" } else { text }
}

/// Empty where the record is out of reach: without a leader, or on the read-only socket.
fn revision_of(project: &str, client: &Client) -> Result<String, CliError> {
    if client.has_local_view() {
        return Ok(String::new());
    }
    match ProjectClient::new(client, project, &[]).state() {
        Err(CliError::Daemon { status: 403, .. }) => Ok(String::new()),
        result => Ok(result?.revision_summary),
    }
}

pub(super) fn projects(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let text = args.filter.as_deref().map_or(Some(""), |it| it.strip_prefix("name="));
    let text = text.ok_or_else(|| plain("invalid --filter: write name=TEXT"))?;
    let services: Vec<Service> = ctx.client.get("/services")?;
    let mut projects: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
    let services = services.iter().filter(|it| !it.spec.kind().is_standalone());
    for service in services.filter(|it| !it.spec.kind().is_one_off()) {
        if let Some(name) = stack_of(&service.spec.labels).filter(|name| name.contains(text)) {
            projects.entry(name).or_default().push(service);
        }
    }
    let (mut rows, mut has_revisions) = (Vec::new(), false);
    for (name, services) in projects {
        let tasks = cluster::tasks(&ctx.client, name)?;
        let replicas: Vec<_> = services.iter().flat_map(|it| replicas::of(it, &tasks)).collect();
        let count = |state: RunState| {
            let count = replicas.iter().filter(|it| it.state == state).count();
            (count > 0 && (args.all || state != RunState::Exited))
                .then(|| format!("{state}({count})"))
        };
        let status = STATES.into_iter().filter_map(count).collect::<Vec<_>>().join(", ");
        let files = services
            .iter()
            .find_map(|it| label::CONFIG_FILES.get(&it.spec.labels))
            .map(|paths| paths.join(","));
        if args.all || !status.is_empty() {
            let revision = revision_of(name, &ctx.client)?;
            has_revisions |= !revision.is_empty();
            rows.push(row([
                ("Revision", revision),
                ("Name", name.to_owned()),
                ("Status", status),
                ("ConfigFiles", files.unwrap_or_default()),
            ]));
        }
    }
    let listing = if has_revisions { PROJECTS_WITH_REVISIONS } else { PROJECTS };
    match args.format.as_deref() {
        Some("json") if !args.quiet => {
            rows.iter_mut().filter(|_| !has_revisions).for_each(|row| drop(row.remove("Revision")));
            ctx.print_line(&Value::from(rows).to_string())
        }
        format => ctx.print(&listing.text(&rows, format, args.quiet)?),
    }
}
