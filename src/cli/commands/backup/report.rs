//! Prints the steps that remain after a restore.

use skep_model::data_name::DataName;
use skep_model::engine::restore::{MissingNode, RestoreStatus};

/// The paragraphs to print.
pub(in crate::commands) fn paragraphs(status: &RestoreStatus) -> Vec<String> {
    let missing = |was_manager| {
        status.missing.iter().filter(|it| it.was_manager == was_manager).map(describe).collect()
    };
    let held = status.held.iter().map(|it| format!("{}: {}", it.name, it.reason)).collect();
    let workers = if status.settled {
        "Their tasks are replaced like those of any node that is down."
    } else {
        "The manager waits up to 2 minutes for them before it replaces any task. Remove a node \
         that is gone with 'skep node rm ID'."
    };
    let sections: [(&str, Vec<String>, &str); 5] = [
        ("These workers have not reconnected:", missing(false), workers),
        (
            "These former managers have not reconnected:",
            missing(true),
            "One that returns becomes a worker. Remove one that is gone with 'skep node rm ID'. \
             Tasks with a volume on it wait until you bring back the data: see 'skep help backup'.",
        ),
        (
            "These services are held. Their containers keep running, but are not replaced:",
            held,
            "Deploy or update each with its current definition. 'skep service update --force NAME' \
             applies the definition that 'skep service inspect NAME' shows.",
        ),
        (
            "These services wait for their data:",
            status.waiting.iter().map(ToString::to_string).collect(),
            "'skep help backup' explains how to bring it back.",
        ),
        (
            "These containers conflicted with the managers' state and were stopped:",
            status.stopped.clone(),
            "Deploy their services again.",
        ),
    ];
    let sections = sections.into_iter().filter(|(_, items, _)| !items.is_empty());
    let text: Vec<String> = sections
        .map(|(title, items, advice)| format!("{title}\n  {}\n{advice}", items.join("\n  ")))
        .collect();
    if text.is_empty() {
        return vec!["All nodes have reconnected, and no service is held.".to_owned()];
    }
    text
}

fn describe(node: &MissingNode) -> String {
    let text = format!("{} ({} {})", node.id, node.hostname.escape_debug(), node.address);
    if node.volumes.is_empty() {
        return text;
    }
    format!("{text}, with the volumes: {}", DataName::join(&node.volumes, ", "))
}
