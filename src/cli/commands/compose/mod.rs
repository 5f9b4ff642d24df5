//! `compose …`: Docker Compose's commands, on the library `cli::deploy`.
//!
//! A project is a stack. As in Compose, progress goes to standard error.

mod attached;
mod backup;
mod build;
mod checkout;
mod config;
mod container;
mod down;
mod follower;
mod inspect;
mod job;
mod lifecycle;
mod list;
mod local;
mod logs;
mod move_edits;
mod pull;
mod relocate;
mod remove;
mod run;
mod stale_files;
mod standby;
mod up;
mod update;

use crate::args::compose::{Compose, ComposeCommand, Down, Pull, Restart, Start, Stop, Up, Update};
use crate::args::compose_containers::Create;
use crate::context::{Context, Destination};
use crate::deploy::deployed::Deployed;
use crate::deploy::load::LoadOptions;
use crate::error::{CliError, plain};
use crate::json_progress;
use crate::live_view::{self, Style};
use crate::parse::value;

/// Runs a `compose` command.
pub(crate) fn run(args: Compose, ctx: &mut Context) -> Result<(), CliError> {
    let files = LoadOptions {
        files: args.file,
        name: args.project_name.filter(|name| !name.is_empty()),
        env_files: args.env_file,
        profiles: args.profile,
        project_directory: args.project_directory,
        ..LoadOptions::default()
    };
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let progress = args.progress.unwrap_or_else(|| variable("COMPOSE_PROGRESS"));
    let ansi = args.ansi.unwrap_or_else(|| variable("COMPOSE_ANSI"));
    let mut style = style(&progress, &ansi, &variable);
    style.has_colour &= !matches!(args.command, ComposeCommand::Up(Up { no_color: true, .. }));
    live_view::set_style(style);
    let uses_stdout = value::boolean(&variable("COMPOSE_STATUS_STDOUT")) == Ok(true);
    ctx.progress = progress_destination(&progress, uses_stdout);
    if ctx.progress == Destination::Events {
        let is_dry_run = args.dry_run || is_dry_run(&args.command);
        json_progress::enable(json_progress::Settings { is_dry_run, uses_stdout });
    }
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_');
    if let Some(name) = files.name.as_ref().filter(|name| !name.chars().all(is_allowed)) {
        return Err(plain(format!(
            "invalid project name {name:?}: use lower-case letters, digits, - and _"
        )));
    }
    if args.compatibility {
        ctx.print_error("WARNING: --compatibility has no effect")?;
    }
    let command = if args.dry_run { as_dry_run(args.command)? } else { args.command };
    local::fall_back(&command, ctx)?;
    if ctx.client.has_local_view() {
        return dispatch_locally(command, files, ctx);
    }
    if has_live_view(&command) && ctx.progress == Destination::Stderr {
        return live_view::open_for(|| dispatch(command, files, ctx));
    }
    dispatch(command, files, ctx)
}

const fn has_live_view(command: &ComposeCommand) -> bool {
    use ComposeCommand as C;
    match command {
        C::Create(_)
        | C::Down(_)
        | C::Kill(_)
        | C::Pull(_)
        | C::Restart(_)
        | C::Scale(_)
        | C::Start(_)
        | C::Stop(_)
        | C::Up(_)
        | C::Update(_) => !is_dry_run(command),
        _ => false,
    }
}

const fn is_dry_run(command: &ComposeCommand) -> bool {
    use ComposeCommand as C;
    match command {
        C::Create(Create { dry_run, .. })
        | C::Down(Down { dry_run, .. })
        | C::Pull(Pull { dry_run, .. })
        | C::Restart(Restart { dry_run, .. })
        | C::Start(Start { dry_run, .. })
        | C::Stop(Stop { dry_run, .. })
        | C::Up(Up { dry_run, .. })
        | C::Update(Update { dry_run, .. }) => *dry_run,
        _ => false,
    }
}

/// Applies a `--dry-run` that stands before the command.
fn as_dry_run(command: ComposeCommand) -> Result<ComposeCommand, CliError> {
    use ComposeCommand as C;
    let dry_run = true;
    Ok(match command {
        C::Create(args) => C::Create(Create { dry_run, ..args }),
        C::Down(args) => C::Down(Down { dry_run, ..args }),
        C::Pull(args) => C::Pull(Pull { dry_run, ..args }),
        C::Restart(args) => C::Restart(Restart { dry_run, ..args }),
        C::Scale(args) => C::Up(Up { dry_run, ..up::for_scale(args) }),
        C::Start(args) => C::Start(Start { dry_run, ..args }),
        C::Stop(args) => C::Stop(Stop { dry_run, ..args }),
        C::Up(args) => C::Up(Up { dry_run, ..args }),
        C::Update(args) => C::Update(Update { dry_run, ..args }),
        _ => {
            return Err(plain(
                "--dry-run works only with create, down, pull, restart, scale, start, stop, up and \
                 update",
            ));
        }
    })
}

fn dispatch_locally(
    command: ComposeCommand,
    files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let progress = &mut ctx.for_progress();
    let find = |files, keys: &[String]| Deployed::find(&ctx.client, files, keys);
    match command {
        ComposeCommand::Restart(args) => {
            local::restart(&find(files, &args.services)?, args.timeout, progress)
        }
        ComposeCommand::Start(args) => {
            let timeout = args.wait_timeout.filter(|seconds| *seconds > 0);
            local::start(&find(files, &args.services)?, args.wait, timeout, progress)
        }
        ComposeCommand::Stop(args) => {
            local::stop(&find(files, &args.services)?, args.timeout, progress)
        }
        command => dispatch(command, files, ctx),
    }
}

fn style(progress: &str, ansi: &str, variable: &dyn Fn(&str) -> String) -> Style {
    let is_live = match (progress, ansi) {
        ("plain" | "json", _) | (_, "never") => Some(false),
        ("tty", _) | (_, "always") => Some(true),
        _ => (variable("TERM") == "dumb").then_some(false),
    };
    Style { is_live, has_colour: variable("NO_COLOR").is_empty() }
}

fn progress_destination(progress: &str, uses_stdout: bool) -> Destination {
    match progress {
        "quiet" | "none" => Destination::Nowhere,
        "json" => Destination::Events,
        _ if uses_stdout => Destination::Stdout,
        _ => Destination::Stderr,
    }
}

fn dispatch(
    command: ComposeCommand,
    files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let progress = &mut ctx.for_progress();
    let client = &ctx.client.clone();
    let find = |files, keys: &[String]| Deployed::find(client, files, keys);
    match command {
        ComposeCommand::Attach(args) => container::attach(args, files, ctx),
        ComposeCommand::Create(args) => up::run(&up::for_create(args), files, progress),
        ComposeCommand::Events(args) => inspect::events(&args, &find(files, &args.services)?, ctx),
        ComposeCommand::Images(args) => inspect::images(&args, &find(files, &args.services)?, ctx),
        ComposeCommand::Kill(args) => {
            container::kill(&args, find(files, &args.services)?, progress)
        }
        ComposeCommand::Pause(args) => {
            container::pause(&find(files, &args.services)?, true, progress)
        }
        ComposeCommand::Port(args) => container::port(&args, files, ctx),
        ComposeCommand::Rm(args) => remove::run(&args, &find(files, &args.services)?, ctx),
        ComposeCommand::Scale(args) => up::run(&up::for_scale(args), files, progress),
        ComposeCommand::Stats(args) => inspect::stats(&args, &find(files, &args.services)?, ctx),
        ComposeCommand::Top(args) => inspect::top(&find(files, &args.services)?, ctx),
        ComposeCommand::Unpause(args) => {
            container::pause(&find(files, &args.services)?, false, progress)
        }
        ComposeCommand::Version(args) => inspect::version(&args, ctx),
        ComposeCommand::Volumes(args) => {
            inspect::volumes(&args, &find(files, &args.services)?, ctx)
        }
        ComposeCommand::Wait(args) => container::wait(&args, find(files, &args.services)?, ctx),
        ComposeCommand::Backup(args) => backup::save(&args, &files, ctx),
        ComposeCommand::Move(args) => relocate::run(&args, &find(files, &[])?, ctx),
        ComposeCommand::Restore(args) => backup::restore(&args, &files, ctx),
        ComposeCommand::Standby(args) => standby::run(args.command, &find(files, &[])?, ctx),
        ComposeCommand::Build(args) => build::run(&args, files, progress),
        ComposeCommand::Checkout(args) => checkout::run(&args, ctx),
        ComposeCommand::Config(args) => config::run(&args, files, ctx),
        ComposeCommand::Cp(args) => container::cp(&args, files, ctx),
        ComposeCommand::Down(args) => {
            let mut project = find(files.clone(), &args.services)?;
            if !args.dry_run && update::abort(&project.name, progress)? {
                project = find(files.clone(), &args.services)?;
            }
            if args.volumes {
                project.read_external_volumes(&files)?;
            }
            down::run(&args, &project, progress)
        }
        ComposeCommand::Exec(args) => container::exec(args, files, ctx),
        ComposeCommand::Logs(args) => logs::run(&args, &find(files, &args.services)?, ctx),
        ComposeCommand::Ls(args) => list::projects(&args, ctx),
        ComposeCommand::Ps(args) => list::containers(&args, &find(files, &args.names)?, ctx),
        ComposeCommand::Pull(args) => pull::run(&args, files, progress),
        ComposeCommand::Restart(args) => {
            lifecycle::restart(&args, &find(files, &args.services)?, progress)
        }
        ComposeCommand::Run(args) => run::run(&args, files, ctx),
        ComposeCommand::Start(args) => {
            lifecycle::start(&args, &find(files, &args.services)?, progress)
        }
        ComposeCommand::Stop(args) => {
            lifecycle::stop(&args, &find(files, &args.services)?, progress)
        }
        ComposeCommand::Up(args) => up::run(&args, files, progress),
        ComposeCommand::Update(args) => match &args.from {
            Some(directory) => update::revision::apply_folder(&args, directory, files, ctx),
            None => update::run(&args, &find(files, &args.services)?, ctx),
        },
    }
}
