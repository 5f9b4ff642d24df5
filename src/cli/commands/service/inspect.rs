//! `service inspect`.

use skep_model::engine::service::Service;

use super::{networks, path, pretty};
use crate::args::service::Inspect;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::format;

/// Prints services as JSON, through a template, or in the `--pretty` layout.
pub(crate) fn run(args: &Inspect, ctx: &mut Context) -> Result<(), CliError> {
    let is_pretty = format::is_pretty(args.pretty, args.format.as_deref())?;
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in &args.services {
        match ctx.client.get_text(&format!("{}?insertDefaults=true", path(name))) {
            Ok(text) => found.push(text.trim().to_owned()),
            Err(error) if error.is_not_found() => missing.push(format!("no such service: {name}")),
            Err(error) => return Err(error),
        }
    }
    if is_pretty {
        if let Some(first) = missing.first() {
            return Err(plain(format!("Error: {first}")));
        }
        for text in &found {
            let mut service: Service = format::decode_for_display(text)?;
            networks::resolve_names(&ctx.client, &mut service.spec);
            ctx.print(&pretty::render(&service, crate::output::age::now_micros()))?;
        }
    } else {
        ctx.print(&format::inspect("Service", &found, args.format.as_deref())?)?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(plain(format!("Status: Error: {}, Code: 1", missing.join("\nError: "))))
}
