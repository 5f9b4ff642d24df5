//! The `compose` commands that find a service's containers, and act on them with a container command.

use std::io::{self, IsTerminal};

use skep_model::engine::state::RunState;
use skep_model::problem::Problem;

use super::down;
use crate::args::compose::{Cp, Exec, ExecArgs, ProcessFlags};
use crate::args::compose_containers::{Attach, Kill, Port, Wait};
use crate::args::container::Attach as ContainerAttach;
use crate::args::cp::Cp as ContainerCp;
use crate::args::exec::Exec as ContainerExec;
use crate::attach::exec;
use crate::client::{Client, encode};
use crate::commands::container;
use crate::commands::container::cp::{self, split_container};
use crate::context::Context;
use crate::deploy::apply::stop;
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::load::LoadOptions;
use crate::deploy::spec::key_of;
use crate::deploy::wait::replicas;
use crate::error::{CliError, exit_with, plain};

/// The states of the replicas that have a container.
const WITH_FILES: [RunState; 3] = [RunState::Exited, RunState::Restarting, RunState::Running];

pub(super) fn exec(args: Exec, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let (interactive, tty) = (args.process.interactive != Some(false), uses_tty(&args.process));
    let ExecArgs { detach, index, privileged, mut words } = args.own;
    let ProcessFlags { env, user, workdir, .. } = args.process;
    words[0] = running(&ctx.client, files, &words[0], index)?.swap_remove(0);
    exec::run(
        &ContainerExec {
            detach,
            env,
            interactive,
            privileged,
            tty,
            user,
            workdir,
            words,
            ..<_>::default()
        },
        ctx,
    )
}

/// Whether to allocate a terminal, given `--tty` and `--no-tty`.
pub(super) fn uses_tty(&ProcessFlags { tty, no_tty, .. }: &ProcessFlags) -> bool {
    !no_tty
        && tty != Some(false)
        && io::stdin().is_terminal()
        && (tty.is_some() || io::stdout().is_terminal())
}

pub(super) fn cp(args: &Cp, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let (key, path, is_upload) =
        match (split_container(&args.source), split_container(&args.destination)) {
            (Some((key, path)), None) => (key, path, false),
            (None, Some((key, path))) => (key, path, true),
            _ => return Err(plain("write exactly one of the two paths as SERVICE:PATH")),
        };
    let project = Deployed::find(&ctx.client, files, &[key.to_owned()])?;
    let mut ids = containers(&ctx.client, &project, args.index, &WITH_FILES)?;
    if ids.len() <= 1 && args.index.is_none() && project.selected().iter().any(|it| it.spec.stopped)
    {
        // After `create`, the service's container has no task yet.
        ids = project.selected().iter().map(|it| it.spec.name.clone()).collect();
    }
    if args.all {
        ids.extend(one_offs(&ctx.client, &project, &WITH_FILES)?);
    }
    if ids.is_empty() {
        return Err(plain(
            Problem::new(format!("service {key:?} has no such container"))
                .run("see", "skep compose ps -a"),
        ));
    }
    if ids.len() > 1 && args.source == "-" {
        return Err(plain("standard input can go to one replica only: choose it with --index"));
    }
    for id in if is_upload { &ids[..] } else { &ids[..1] } {
        let (mut source, mut destination) = (args.source.clone(), args.destination.clone());
        *(if is_upload { &mut destination } else { &mut source }) = format!("{id}:{path}");
        let (archive, follow_link) = (args.archive, args.follow_link);
        cp::run(&ContainerCp { archive, follow_link, quiet: false, source, destination }, ctx)?;
    }
    Ok(())
}

pub(super) fn attach(args: Attach, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let Attach { detach_keys, no_stdin, sig_proxy, index, service } = args;
    let container = running(&ctx.client, files, &service, index)?.swap_remove(0);
    crate::attach::run(&ContainerAttach { detach_keys, no_stdin, sig_proxy, container }, ctx)
}

pub(super) fn port(args: &Port, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let id = running(&ctx.client, files, &args.service, args.index)?.swap_remove(0);
    let port = format!("{}/{}", args.port, args.protocol.as_deref().unwrap_or("tcp"));
    ctx.print_line(&container::published_ports(&ctx.client, &id, Some(&port))?[0].1)
}

/// As in Docker, a container stays down after SIGKILL.
pub(super) fn kill(args: &Kill, mut project: Deployed, ctx: &mut Context) -> Result<(), CliError> {
    project.file.take_if(|_| args.remove_orphans);
    let names = project.container_names(&ctx.client, &[RunState::Running, RunState::Paused])?;
    if let Some(signal) = args.signal.as_ref().filter(|it| !container::is_kill(Some(it))) {
        return container::post_each(&names, &format!("kill?signal={}", encode(signal)), ctx);
    }
    container::post_each(&names, "stop?signal=KILL", ctx)?;
    stop::stop(ctx, &project.name, project.selected(), None)
}

pub(super) fn pause(project: &Deployed, paused: bool, ctx: &mut Context) -> Result<(), CliError> {
    let (state, action) =
        if paused { (RunState::Running, "pause") } else { (RunState::Paused, "unpause") };
    container::post_each(&project.container_names(&ctx.client, &[state])?, action, ctx)
}

pub(super) fn wait(args: &Wait, mut project: Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let mut worst = None;
    for (summary, _) in project.containers(&ctx.client)? {
        let status = container::wait(&ctx.client, &summary.id)?;
        ctx.print_line(&format!("container {:?} exited with status code {status}", summary.id))?;
        worst = worst.max(Some(status));
    }
    let status = worst.ok_or_else(|| {
        plain(Problem::new("no container to wait for").run("run", "skep compose up -d"))
    })?;
    if args.down_project {
        project.keys.clear();
        down::run(&<_>::default(), &project, &mut ctx.for_progress())?;
    }
    exit_with(status)
}

/// The IDs of the service's running containers, or of the replica `index`, or else of its one-off
/// tasks. Never empty.
fn running(
    client: &Client,
    files: LoadOptions,
    key: &str,
    index: Option<u64>,
) -> Result<Vec<String>, CliError> {
    let project = Deployed::find(client, files, &[key.to_owned()])?;
    let index = index.filter(|index| *index > 0);
    let mut ids = containers(client, &project, index, &[RunState::Running])?;
    if ids.is_empty() && index.is_none() {
        ids = one_offs(client, &project, &[RunState::Running])?;
    }
    if ids.is_empty() {
        let replica = index.map(|index| format!("replica {index} of ")).unwrap_or_default();
        return Err(plain(
            Problem::new(format!("{replica}service {key:?} is not running"))
                .run("see", "skep compose ps -a"),
        ));
    }
    Ok(ids)
}

/// The task IDs of the selected replicas in one of `states`, the running ones first.
fn containers(
    client: &Client,
    project: &Deployed,
    index: Option<u64>,
    states: &[RunState],
) -> Result<Vec<String>, CliError> {
    let tasks = cluster::tasks(client, &project.name)?;
    let (mut running, mut others) = (Vec::new(), Vec::new());
    for service in project.selected() {
        for (replica, position) in replicas::of(service, &tasks).iter().zip(1..) {
            let number =
                if service.spec.mode.replicated.is_some() { replica.task.slot } else { position };
            if states.contains(&replica.state) && index.is_none_or(|it| it == 0 || it == number) {
                let ids =
                    if replica.state == RunState::Running { &mut running } else { &mut others };
                ids.push(replica.task.id.clone());
            }
        }
    }
    Ok([running, others].concat())
}

fn one_offs(
    client: &Client,
    project: &Deployed,
    states: &[RunState],
) -> Result<Vec<String>, CliError> {
    let tasks = cluster::tasks(client, &project.name)?;
    let jobs = project
        .services
        .iter()
        .filter(|it| it.spec.kind().is_one_off() && project.selects(key_of(&it.spec)));
    let replicas = jobs.flat_map(|it| replicas::of(it, &tasks));
    Ok(replicas.filter(|it| states.contains(&it.state)).map(|it| it.task.id.clone()).collect())
}
