//! Describes what `compose move` does with the configuration that the target node already has.
//!
//! The target makes the same comparison when it publishes the copy.

use skep_model::data_name::DataName;
use skep_model::edits::{self, Edits};
use skep_model::engine::project::ProjectGroup;
use skep_model::problem::Problem;

use crate::client::Client;
use crate::deploy::apply::bind_copy::BindCopy;
use crate::error::CliError;
use crate::message::with_own_names;

/// One line for each kind of difference in the bind `path`, to which no service writes.
pub(super) fn describe(
    path: &DataName,
    group: &ProjectGroup,
    client: &Client,
    target_client: &Client,
    to: &str,
) -> Result<Vec<String>, CliError> {
    let from = &group.node_name;
    let source = BindCopy::fetch(&client.on_node(&group.node_id), path)?;
    let target = BindCopy::fetch(target_client, path)?;
    let aside = format!("{path}.replaced-DATE-N");
    let mut lines = Vec::new();
    match target.compare(&source) {
        _ if !source.status.has_content => lines.push(format!(
            "{path} is empty on {from}. If services have used it on {to} before, they get the \
             files there. Otherwise those are renamed to {aside}."
        )),
        None => lines.push(format!(
            "{path} is too large to compare. The files that {to} has there are renamed to {aside}."
        )),
        Some(Edits { ours, theirs, conflicts }) => {
            let outcome =
                format!("Services keep the version of {from}, and that of {to} goes to {aside}.");
            if !ours.is_empty() {
                let files = edits::list(path, &ours);
                lines.push(format!("{files} changed on {to}. Services get that version."));
            }
            if !theirs.is_empty() {
                lines.push(format!("{} changed on {from}. {outcome}", edits::list(path, &theirs)));
            }
            if !conflicts.is_empty() {
                let files = edits::list(path, &conflicts);
                let has_baseline = target.status.baseline.is_some();
                let cause = edits::describe_conflict(&files, to, from, has_baseline);
                lines.push(format!("WARNING: {cause}. {outcome}"));
            }
        }
    }
    let problems = lines.into_iter().map(|line| Problem::new(line).about(path).single_line());
    Ok(problems.map(|problem| with_own_names(&problem)).collect())
}

/// Records the configuration that a switchover is about to copy as the baseline of its node. The
/// node does that by itself only for a plain move, and when a task starts.
pub(super) fn record_baselines(group: &ProjectGroup, client: &Client) -> Result<(), CliError> {
    let node = client.on_node(&group.node_id);
    let mut binds = group.read_only.iter().filter(|name| name.is_bind());
    binds.try_for_each(|path| BindCopy::fetch(&node, path)?.record_baseline())
}
