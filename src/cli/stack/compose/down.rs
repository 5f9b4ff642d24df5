//! `compose down`.

use super::project::{Deployed, key_of};
use super::{lifecycle, volumes};
use crate::cli::CliError;
use crate::cli::args::compose::Down;
use crate::cli::context::Context;
use crate::cli::stack::remove::{Removal, list_removals};
use crate::model::compose_labels::is_one_off;

pub(super) fn run(args: &Down, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let mut removed = Vec::new();
    for service in &project.services {
        let key = key_of(&service.spec);
        let is_inactive = project.file.iter().any(|it| it.inactive.iter().any(|it| it == key));
        let is_orphan = !is_inactive
            && project.file.iter().any(|it| it.root.entries_at("services").all(|it| it.0 != key));
        if project.selects(key) || (is_orphan && args.remove_orphans) {
            removed.push(service);
        } else if project.keys.is_empty() {
            let flag = if is_inactive { "--profile" } else { "--remove-orphans" };
            ctx.print_line(&format!("Keeping service {}: {flag} removes it", service.spec.name))?;
        }
    }
    // `compose run` reads the exit status of its task, which a removal would delete at once.
    let one_offs: Vec<_> =
        removed.iter().copied().filter(|it| is_one_off(&it.spec.labels)).collect();
    if !one_offs.is_empty() {
        lifecycle::stop(ctx, &project.name, one_offs, args.timeout)?;
        std::thread::sleep(super::run::POLL_INTERVAL * 4);
    }
    lifecycle::shut_down(ctx, &project.name, removed.clone(), args.timeout, |ctx, service| {
        Removal::of_service(service).apply(ctx)
    })?;
    let objects = list_removals(&ctx.client, &project.name)?;
    objects.iter().filter(|it| it.kind != "service").try_for_each(|it| it.apply_if_unused(ctx))?;
    if args.volumes { volumes::remove(ctx, project, &removed) } else { Ok(()) }
}
