//! `system prune`: prunes containers, networks, volumes and images, in Docker's order.

use skep_base::units::human_size;
use skep_model::engine::disk_usage::ContainersPruneReport;

use super::{image, network, volume};
use crate::args::system::Prune;
use crate::client::query::Filters;
use crate::context::{Context, confirm};
use crate::error::{CliError, plain};
use crate::json;

pub(crate) fn run(args: &Prune, ctx: &mut Context) -> Result<(), CliError> {
    for (name, _) in &args.filter {
        match name.as_str() {
            "until" if args.volumes => {
                return Err(plain("the \"until\" filter is not supported with \"--volumes\""));
            }
            "label" | "label!" | "until" => {}
            _ => return Err(plain(format!("invalid filter '{name}': use label, label! or until"))),
        }
    }
    if !args.force && !confirm(ctx, &warning(args))? {
        return Ok(());
    }
    let filters = Filters::new(&args.filter);
    let report = ctx.client.post_empty(&filters.append_to("/containers/prune")?)?;
    let report: ContainersPruneReport = json::decode(&report)?;
    let mut bytes = report.space_reclaimed;
    network::prune_matching(&filters, ctx)?;
    if args.volumes {
        bytes += volume::prune_matching(&filters, ctx)?;
    }
    bytes += image::prune_matching(filters, args.all, ctx)?;
    ctx.print_line(&format!("Total reclaimed space: {}", human_size(bytes)))
}

fn warning(args: &Prune) -> String {
    let items = [
        (true, "the files that stopped containers wrote (their logs remain)"),
        (true, "on a manager, all networks of the cluster that no service uses"),
        (args.volumes, "all anonymous volumes not used by a container or a service"),
        (args.all, "all images without at least one container associated to them"),
        (!args.all, "all dangling images"),
    ];
    let mut text = "WARNING! This will remove:\n".to_owned();
    for (_, item) in items.iter().filter(|(applies, _)| *applies) {
        text.push_str(&format!("  - {item}\n"));
    }
    if !args.filter.is_empty() {
        text.push_str("\n  Items to be pruned will be filtered with:\n");
    }
    for (name, value) in &args.filter {
        text.push_str(&format!("  - {name}={value}\n"));
    }
    text
}
