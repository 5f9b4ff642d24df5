//! `stack logs`.

use skep_base::nearest::nearest;
use skep_model::engine::service::Service;

use crate::args::service::Logs as ServiceLogs;
use crate::args::stack::Logs;
use crate::commands::service;
use crate::context::Context;
use crate::deploy::cluster;
use crate::error::{CliError, plain};

pub(super) fn run(args: Logs, ctx: &mut Context) -> Result<(), CliError> {
    let Logs { follow, no_task_ids, raw, since, tail, timestamps, stack, services: requested } =
        args;
    let services: Vec<Service> = cluster::list(&ctx.client, "/services", &stack)?;
    if services.is_empty() {
        return Err(plain(format!("nothing found in stack: {stack}")));
    }
    let prefix = format!("{stack}_");
    let short_names =
        services.iter().map(|it| it.spec.name.strip_prefix(&prefix).unwrap_or(&it.spec.name));
    let mut ids = Vec::new();
    for name in &requested {
        let mut all = services.iter().zip(short_names.clone());
        let Some((service, _)) = all.find(|(it, short)| short == name || it.spec.name == *name)
        else {
            let hint = nearest(name, short_names)
                .map(|suggestion| format!(" (did you mean {suggestion}?)"));
            return Err(plain(format!(
                "stack {stack} has no service {name}{}",
                hint.unwrap_or_default()
            )));
        };
        ids.push(service.id.as_str());
    }
    if requested.is_empty() {
        ids.extend(services.iter().map(|service| service.id.as_str()));
    }
    let options =
        ServiceLogs { follow, no_task_ids, raw, since, tail, timestamps, ..ServiceLogs::default() };
    service::logs::run_merged(&ids, &options, ctx)
}
