//! `takeover`: forces a new cluster or restores a backup, promotes the standbys of the lost nodes,
//! and waits for the services. Each run asks the daemon what is left, so it is safe to repeat.

use std::time::Duration;

use skep_base::escape;
use skep_model::data_name::DataName;
use skep_model::engine::restore::{LostNode, Promotion, RestoreStatus, TakeoverPlan};
use skep_model::engine::service::Service;
use skep_model::engine::swarm::{InitRequest, Swarm};
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;

use super::{backup, binds, node, standby};
use crate::args::backup::Takeover;
use crate::client::project::ProjectClient;
use crate::client::{Client, Payload, encode};
use crate::context::Context;
use crate::deploy::apply::project_files;
use crate::deploy::spec::{image_of, stack_of};
use crate::error::{CliError, plain};
use crate::images::{inspect, is_loaded, look_up};
use crate::output::age;
use crate::output::architecture::{self, Machine};
use crate::poll::Poller;
use crate::{json, tasks};

/// How long the command waits for tasks to start. The leader continues afterwards.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(crate) fn run(args: &Takeover, ctx: &mut Context) -> Result<(), CliError> {
    let backup = args.file.as_ref().map(|it| backup::open(it, args.passphrase_file.as_deref()));
    let (snapshot, time) = backup.transpose()?.unwrap_or_default();
    let shown = fetch_plan(&ctx.client, &snapshot)?;
    let needs_leader = shown.needs_quorum || shown.needs_restore;
    let has_work = needs_leader || !shown.promotions.is_empty();
    standby::ask(&describe(&shown, time), args.force || !has_work, ctx)?;
    let mut plan = shown.clone();
    if needs_leader {
        become_leader(&shown, &snapshot, ctx)?;
        // Without a quorum, the manager may not have applied the end of its log.
        plan = fetch_plan(&ctx.client, &[])?;
        if plan.promotions.iter().any(|new| shown.promotions.iter().all(|it| it.id != new.id)) {
            standby::ask(&describe(&plan, time), args.force, ctx)?;
        }
    }
    let Takeover { allow_damaged, allow_history_loss, force, .. } = *args;
    let consent = standby::Consent { allow_damaged, allow_history_loss, force };
    let mut failures = Vec::new();
    for Promotion { id, data, node_id, node_name, .. } in &plan.promotions {
        let names = DataName::join(data, ", ");
        match standby::promote_after_loss(id, consent, ctx)? {
            None => {
                ctx.print_line(&format!("{names} is now on {node_name}."))?;
                binds::report_replaced_edits(data, node_id, node_name, ctx)?;
            }
            Some(cause) => failures.push(cause.prefixed(format!("{names} was not promoted: "))),
        }
    }
    if failures.is_empty() {
        failures = wait_for_services(&plan, ctx)?;
    }
    failures.extend(plan.stranded.iter().map(|it| {
        let cause = format!(
            "{} cannot start without {}. An earlier move may have left old files on this node, \
             also as NAME.replaced-DATE-N",
            it.services.join(", "),
            it.name
        );
        Problem::new(cause).run("see", "skep help dead-node")
    }));
    tag_images(ctx)?;
    print_next_steps(&plan, shown.needs_restore, ctx)?;
    if failures.is_empty() {
        return Ok(());
    }
    let lines = Problem::join(failures.into_iter().map(Problem::single_line), "\n");
    Err(plain(
        lines
            .next_remedy("\n")
            .mention("Fix the cause, and run", "skep takeover")
            .advise(" again."),
    ))
}

fn send(client: &Client, path: &str, mut snapshot: &[u8]) -> Result<String, CliError> {
    let payload = Payload::Tar { reader: &mut snapshot, source_name: "the backup" };
    client.stream("POST", path, payload)?.text()
}

fn fetch_plan(client: &Client, snapshot: &[u8]) -> Result<TakeoverPlan, CliError> {
    match send(client, "/skep/takeover-plan", snapshot) {
        Err(error) if error.is_not_found() => {
            Err(plain("the daemon runs a release without takeovers: upgrade skep on its node"))
        }
        response => json::decode(&response?),
    }
}

/// What the takeover does, and what it loses.
fn describe(plan: &TakeoverPlan, backup_time: jiff::Timestamp) -> String {
    let mut lines = Vec::from_iter(plan.lost.iter().map(|node| match node.host_responds {
        true => format!(
            "WARNING! {} is on. Unless it has left the swarm, its daemon is stopped or locked, and \
             its services may still be running: start or unlock the daemon instead, or switch the \
             machine off.",
            node.name
        ),
        false => format!("{} does not respond. If it is only cut off, switch it off.", node.name),
    }));
    if plan.needs_quorum {
        lines.push("This node becomes the only manager until the others return.".to_owned());
    } else if plan.needs_restore {
        lines.push(format!(
            "This node becomes the only manager, with the services of {}. Later deploys are lost, \
             so an older image may start on newer data.",
            age::describe(&backup_time.to_string())
        ));
    } else if plan.promotions.is_empty() {
        lines.push("This node is the leader, and no standby is left to promote.".to_owned());
    }
    for promotion in &plan.promotions {
        let Promotion { data, node_name, time, shutdown_time, excluded, .. } = promotion;
        let loss = "Writes after its last round are lost.";
        let state = match (shutdown_time.as_str(), time.as_str()) {
            ("", "") => loss.to_owned(),
            ("", time) => format!("{loss} It last changed at {}.", age::describe(time)),
            (time, _) => format!(
                "It is complete up to the shutdown at {}. If the services have run since, those \
                 writes are lost.",
                age::describe(time)
            ),
        };
        lines.push(format!(
            "{} continues from the copy on {node_name}. {state}",
            DataName::join(data, ", ")
        ));
        lines.extend(excluded.iter().map(|it| format!("That copy leaves out {it}.")));
        lines.extend(architecture::warning(
            Machine { name: &promotion.holder_name, architecture: &promotion.holder_architecture },
            Machine { name: node_name, architecture: &promotion.node_architecture },
        ));
    }
    if !plan.promotions.is_empty() {
        let can_keep = plan.promotions.iter().all(|it| it.can_keep_history);
        lines.push(standby::describe_history(can_keep));
    }
    lines.extend(plan.resumed.iter().map(|it| {
        format!(
            "{} continues from the files on this node. If {node} has taken over, these lack its \
             writes: switch {node} on instead.",
            DataName::join(&it.data, ", "),
            node = it.standby_node_name
        )
    }));
    lines.extend(plan.stranded.iter().map(|it| {
        format!(
            "WARNING! {} has no usable standby, so {} waits for its node or an import: see 'skep help dead-node'.",
            it.name,
            it.services.join(", ")
        )
    }));
    Vec::from_iter(lines.iter().map(|it| escape::single_line(it))).join("\n")
}

fn become_leader(plan: &TakeoverPlan, snapshot: &[u8], ctx: &mut Context) -> Result<(), CliError> {
    if plan.needs_restore {
        send(&ctx.client, "/skep/restore?takeover=1", snapshot)?;
        backup::print_unlock_key(ctx)?;
    } else {
        // The other managers may have returned while the question was open.
        fetch_plan(&ctx.client, &[])?;
        ctx.client
            .post("/swarm/init", &InitRequest { force_new_cluster: true, ..<_>::default() })?;
        // They count towards the quorum again only once they have returned and caught up.
        for lost in plan.lost.iter().filter(|it| it.is_manager) {
            node::update_spec(&lost.id, ctx, |spec| {
                "manager".clone_into(&mut spec.role);
                Ok(())
            })?;
        }
    }
    ctx.print_line("This node is now the leader.")?;
    ctx.flush()
}

/// Returns the errors of the services that should have started, but have not.
fn wait_for_services(plan: &TakeoverPlan, ctx: &mut Context) -> Result<Vec<Problem>, CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(START_TIMEOUT);
    let mut services: Vec<Service> = ctx.client.get("/services")?;
    services.retain(|service| {
        service.spec.mode.replicated.is_some()
            && !service.is_held()
            && !service.spec.kind().is_one_off()
            && plan.stranded.iter().all(|data| !data.services.contains(&service.spec.name))
    });
    ctx.flush()?;
    poller.until_some(|| {
        let tasks = tasks::fetch(&ctx.client, &<_>::default())?;
        let has_survived = |node: &str| plan.lost.iter().all(|it| it.id != node);
        let waiting = Vec::from_iter(services.iter().filter_map(|service| {
            let error = tasks::start_obstacle(service, &tasks, &has_survived)?;
            let cause = if error.is_empty() { "it may need more time".into() } else { error };
            let name = &service.spec.name;
            let problem = cause.prefixed(format!("service {name} has not started: "));
            Some(problem.next_remedy(": ").run("see", format!("skep service ps {name}")))
        }));
        Ok((waiting.is_empty() || poller.is_expired()).then_some(waiting))
    })
}

/// Gives this node's copies of loaded images their tags, which only the lost node had.
fn tag_images(ctx: &mut Context) -> Result<(), CliError> {
    for Service { spec, .. } in ctx.client.get::<Vec<Service>>("/services")? {
        let image = image_of(&spec);
        let tag = strip_digest(image);
        if tag == image || inspect(&ctx.client, tag).is_some() {
            continue;
        }
        let Some(copy) = inspect(&ctx.client, image) else { continue };
        // A restore may have loaded a pulled image. With the tag, updates would skip it.
        let may_be_restored = is_loaded(&copy) && !spec.deployment.never_pulls;
        if !may_be_restored || look_up(image, ctx)?.is_err() {
            ctx.client.post_empty(&format!(
                "/images/{}/tag?repo={}",
                encode(image),
                encode(tag)
            ))?;
        }
    }
    Ok(())
}

/// The managers cannot tell a node that has left the swarm from one whose daemon is stopped.
fn describe_return(node: &LostNode, is_replacing: bool) -> String {
    let name = &node.name;
    let exception =
        if is_replacing { ", unless a fresh machine replaces it after five minutes" } else { "" };
    if node.host_responds {
        format!(
            "{name} is on. If it has left the swarm, run 'skep node rm {name}', and join it again. \
             Otherwise it rejoins when its daemon runs{exception}."
        )
    } else {
        format!(
            "{name} rejoins when it returns{exception}. If it is gone for good or has left the \
             swarm, run 'skep node rm {name}'."
        )
    }
}

fn print_next_steps(
    plan: &TakeoverPlan,
    has_restored: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let RestoreStatus { held, stopped, .. } = ctx.client.get("/skep/restore").unwrap_or_default();
    if !held.is_empty() || (has_restored && !stopped.is_empty()) {
        let status = RestoreStatus { held, stopped, ..<_>::default() };
        ctx.print_error(&backup::report::paragraphs(&status).join("\n"))?;
    }
    let is_replacing = ctx.client.get::<Swarm>("/swarm").is_ok_and(|it| it.spec.managers.is_some());
    let mut lines = Vec::from_iter(plan.lost.iter().map(|it| describe_return(it, is_replacing)));
    let services: Vec<Service> = ctx.client.get("/services")?;
    for name in project_files::list(&ctx.client)? {
        let state = ProjectClient::new(&ctx.client, &name, &[]).state()?;
        // A backup does not know the later deploys from other nodes.
        let is_here =
            state.folders.last().is_some_and(|it| !it.is_on_other_node && !it.node_name.is_empty());
        let is_up = services.iter().any(|it| stack_of(&it.spec.labels) == Some(&name));
        if is_up && (has_restored || !is_here) {
            lines.push(format!(
                "'skep compose checkout {name}' writes that project's files on this node."
            ));
        }
        let mut data = state.groups.iter().flat_map(|it| &it.data);
        let has_moved = data.any(|name| plan.promotions.iter().any(|it| it.data.contains(name)));
        lines.extend(plan.lost.first().filter(|_| has_moved).map(|it| {
            format!(
                "Once {0} is back, 'skep compose -p {name} move {0}' takes the project there.",
                it.name
            )
        }));
    }
    lines.extend(
        has_restored.then(|| "Take a new backup, and keep it on another machine.".to_owned()),
    );
    lines.iter().try_for_each(|it| ctx.print_line(&escape::single_line(it)))
}
