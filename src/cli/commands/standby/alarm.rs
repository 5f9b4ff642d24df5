//! `volume clear-alarm`.

use super::{node_id, normalize};
use crate::args::standby::ClearAlarm;
use crate::client::encode;
use crate::context::Context;
use crate::error::CliError;

pub(in crate::commands) fn clear(args: &ClearAlarm, ctx: &mut Context) -> Result<(), CliError> {
    let name = normalize(&args.volume);
    let client = match node_id(&ctx.client, args.node.as_deref())? {
        Some(node) => ctx.client.on_node(&node),
        None => ctx.client.clone(),
    };
    client.post_empty(&format!("/skep/clear-alarm?name={}", encode(name.as_str())))?;
    ctx.print_line(name.as_str())
}
