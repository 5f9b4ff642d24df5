//! `compose exec` and `compose cp`: find a service's containers, and run the container command.

use std::io::{self, IsTerminal};

use super::project::Deployed;
use super::replicas;
use crate::cli::args::compose::{Cp, Exec, ExecArgs, ProcessFlags};
use crate::cli::args::{cp::Cp as ContainerCp, exec::Exec as ContainerExec};
use crate::cli::client::Client;
use crate::cli::commands::container::cp::{self, split_container};
use crate::cli::commands::exec;
use crate::cli::commands::stack::load::LoadOptions;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};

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
    let ids = running(&ctx.client, files, key, args.index)?;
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

/// The IDs of the service's running containers, or of the replica `index`. Never empty.
fn running(
    client: &Client,
    files: LoadOptions,
    key: &str,
    index: Option<u64>,
) -> Result<Vec<String>, CliError> {
    let project = Deployed::find(client, files, &[key.to_owned()])?;
    let (tasks, _) = replicas::fetch_tasks(client, &project.name)?;
    let index = index.filter(|index| *index > 0);
    let mut ids = Vec::new();
    for service in project.selected() {
        for (replica, position) in replicas::of(service, &tasks).iter().zip(1..) {
            let number =
                if service.spec.mode.replicated.is_some() { replica.task.slot } else { position };
            if replica.state == "running" && index.is_none_or(|index| index == number) {
                ids.push(replica.task.id.clone());
            }
        }
    }
    if ids.is_empty() {
        let replica = index.map(|index| format!("replica {index} of ")).unwrap_or_default();
        return Err(plain(format!(
            "{replica}service {key:?} is not running: see 'skep compose ps -a'"
        )));
    }
    Ok(ids)
}
