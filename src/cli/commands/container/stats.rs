//! `container stats`: polls `/skep/usage` on each node and computes rates from consecutive samples.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_base::units::{bytes_size, human_size_3};
use skep_model::engine::container::ContainerInspect;
use skep_model::engine::usage::{ContainerUsage, Usage};
use skep_model::problem::Problem;

use crate::args::usage::Stats;
use crate::client::nodes::{self, NodeClient};
use crate::client::{Client, container_path};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::format::{Listing, Row, report_errors, row};
use crate::output::table::natural_cmp;
use crate::text::short_id;

const LISTING: Listing<'_> = Listing {
    table: "{{.ID}}\t{{.Name}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t{{.NetIO}}\t\
            {{.BlockIO}}\t{{.PIDs}}\t{{.Node}}",
    quiet: "{{.ID}}",
    headings: &[
        ("Container", "CONTAINER"),
        ("ID", "CONTAINER ID"),
        ("CPUPerc", "CPU %"),
        ("MemUsage", "MEM USAGE / LIMIT"),
        ("MemPerc", "MEM %"),
        ("NetIO", "NET I/O"),
        ("BlockIO", "BLOCK I/O"),
    ],
};

/// Time between the two samples that the first table needs.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);

/// Time between later tables.
const INTERVAL: Duration = Duration::from_secs(2);

/// How often to look for nodes that joined or came back.
const NODE_LIST_INTERVAL: Duration = Duration::from_secs(30);

/// Moves the cursor to the top left corner and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

/// One container at one time.
struct Sample {
    hostname: String,
    /// The node's monotonic clock.
    uptime_nanos: u64,
    usage: ContainerUsage,
}

/// The result of polling all nodes once.
#[derive(Default)]
struct Round {
    /// Keyed by container ID.
    samples: BTreeMap<String, Sample>,
    /// One message for each node that did not respond.
    errors: Vec<Problem>,
}

/// Prints tables until the user interrupts it, or until all named containers have exited.
pub(super) fn run(args: &Stats, ctx: &mut Context) -> Result<(), CliError> {
    let render = |rows: &[Row]| LISTING.text(rows, args.format.as_deref(), false);
    // Report an invalid template before waiting for samples.
    render(&[])?;
    let ids = args.containers.iter().map(|name| running_container_id(&ctx.client, name));
    let selected: BTreeSet<String> = ids.collect::<Result<_, _>>()?;
    let (mut nodes, mut listed_at) = (nodes::reachable(&ctx.client)?, Instant::now());
    let (mut previous, mut interval) = (poll(&nodes, &selected), FIRST_INTERVAL);
    loop {
        std::thread::sleep(std::mem::replace(&mut interval, INTERVAL));
        let current = poll(&nodes, &selected);
        let table = render(&rows(&current, &previous, args.no_trunc))?;
        if ctx.is_terminal && !args.no_stream {
            ctx.write_bytes(CLEAR_SCREEN)?;
        }
        ctx.print(&table)?;
        let all_exited =
            !selected.is_empty() && current.samples.is_empty() && current.errors.is_empty();
        if args.no_stream || all_exited {
            return report_errors(ctx, &current.errors);
        }
        ctx.flush()?;
        current.errors.iter().try_for_each(|error| ctx.print_error(&error.to_string()))?;
        if !current.errors.is_empty() || listed_at.elapsed() >= NODE_LIST_INTERVAL {
            (nodes, listed_at) = (nodes::reachable(&ctx.client)?, Instant::now());
        }
        previous = current;
    }
}

fn running_container_id(client: &Client, name: &str) -> Result<String, CliError> {
    let container: ContainerInspect = client.get(&container_path(name, "json"))?;
    if !container.state.running {
        return Err(plain(format!("container {name} is not running")));
    }
    Ok(container.id)
}

/// Samples the `selected` containers, or all if it is empty.
fn poll(nodes: &[NodeClient], selected: &BTreeSet<String>) -> Round {
    let mut round = Round::default();
    let results = nodes::request_all(nodes, |client| client.get::<Usage>("/skep/usage"));
    for (node, result) in nodes.iter().zip(results) {
        match result {
            Ok(Usage { uptime_nanos, containers, .. }) => {
                let containers = containers.into_iter().flatten();
                for usage in
                    containers.filter(|it| selected.is_empty() || selected.contains(&it.id))
                {
                    let (id, hostname) = (usage.id.clone(), node.hostname.clone());
                    round.samples.insert(id, Sample { hostname, uptime_nanos, usage });
                }
            }
            Err(error) => {
                round.errors.push(error.problem().prefixed(format!("{}: ", node.hostname)))
            }
        }
    }
    round
}

/// One row for each container, sorted by name so that rows keep their place between tables.
fn rows(current: &Round, previous: &Round, no_trunc: bool) -> Vec<Row> {
    let mut samples: Vec<&Sample> = current.samples.values().collect();
    samples.sort_by(|a, b| natural_cmp(&a.usage.name, &b.usage.name));
    let to_row = |sample: &Sample| {
        let usage = &sample.usage;
        let id = if no_trunc { usage.id.clone() } else { short_id(&usage.id) };
        let pair = |format: fn(u64) -> String, a, b| format!("{} / {}", format(a), format(b));
        let cpu = previous.samples.get(&usage.id).and_then(|before| cpu_percent(before, sample));
        let or_unknown = |value: Option<String>| value.unwrap_or_else(|| "--".to_owned());
        row([
            ("Container", id.clone()),
            ("ID", id),
            ("Name", usage.name.clone()),
            ("CPUPerc", or_unknown(cpu)),
            ("MemUsage", pair(bytes_size, usage.memory, usage.memory_limit)),
            ("MemPerc", or_unknown(percent(usage.memory, usage.memory_limit))),
            ("NetIO", pair(human_size_3, usage.net_rx, usage.net_tx)),
            ("BlockIO", pair(human_size_3, usage.block_read, usage.block_write)),
            ("PIDs", usage.pids.to_string()),
            ("Node", sample.hostname.clone()),
        ])
    };
    samples.into_iter().map(to_row).collect()
}

/// 100% is one core, as in Docker. `None` if a counter went backwards because the node rebooted.
fn cpu_percent(before: &Sample, after: &Sample) -> Option<String> {
    let used = after.usage.cpu_nanos.checked_sub(before.usage.cpu_nanos)?;
    percent(used, after.uptime_nanos.checked_sub(before.uptime_nanos)?)
}

/// Rounds to two decimals. `None` if `whole` is zero.
fn percent(part: u64, whole: u64) -> Option<String> {
    let (part, whole) = (u128::from(part), u128::from(whole));
    let hundredths = (part * 10_000 + whole / 2).checked_div(whole)?;
    Some(format!("{}.{:02}%", hundredths / 100, hundredths % 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each container is a name, the node's uptime and its CPU time.
    fn round(containers: &[(&str, u64, u64)]) -> Round {
        let sample = |&(name, uptime_nanos, cpu_nanos): &(&str, u64, u64)| {
            let usage = ContainerUsage {
                id: name.to_owned(),
                name: name.to_owned(),
                cpu_nanos,
                memory: 2 << 20,
                memory_limit: 3 << 20,
                net_rx: 1500,
                block_write: 2_000_000,
                pids: 4,
                ..ContainerUsage::default()
            };
            (name.to_owned(), Sample { hostname: "pi".to_owned(), uptime_nanos, usage })
        };
        Round { samples: containers.iter().map(sample).collect(), errors: Vec::new() }
    }

    #[test]
    fn cpu_is_the_rate_between_two_samples_of_the_same_boot() {
        let before = round(&[("web.2", 1000, 500), ("web.10", 1000, 500), ("gone", 1000, 0)]);
        let after = round(&[("web.2", 3000, 3501), ("web.10", 20, 600), ("new", 3000, 9)]);
        let rows = rows(&after, &before, false);
        let text = |format| LISTING.text(&rows, Some(format), false).unwrap().0;
        assert_eq!(text("{{.Name}} {{.CPUPerc}}"), "new --\nweb.2 150.05%\nweb.10 --\n");
        let rest = text("{{.MemUsage}}|{{.MemPerc}}|{{.NetIO}}|{{.BlockIO}}|{{.PIDs}}|{{.Node}}");
        assert_eq!(rest.lines().next(), Some("2MiB / 3MiB|66.67%|1.5kB / 0B|0B / 2MB|4|pi"));
    }
}
