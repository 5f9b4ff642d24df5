//! The rows of the cluster check. Equal findings on several nodes share a row.

use crate::cli::node_warnings::sanitize;
use crate::cli::output::table::{align, natural_cmp};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Ok,
    Info,
    Warning,
    NotChecked,
    Failed,
}

impl Verdict {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::NotChecked => "not checked",
            Self::Failed => "FAILED",
        }
    }
}

#[derive(Debug)]
struct Row {
    check: &'static str,
    verdict: Verdict,
    /// The nodes that `text` is about; empty for the whole cluster.
    nodes: Vec<String>,
    text: String,
    /// Empty if `text` has the remedy, or if none is needed.
    remedy: String,
}

/// All findings, in the order of their first occurrence.
#[derive(Debug)]
pub(super) struct Findings {
    node_count: usize,
    rows: Vec<Row>,
}

impl Findings {
    pub(super) const fn new(node_count: usize) -> Self {
        Self { node_count, rows: Vec::new() }
    }

    /// Adds a finding about one node, or about the cluster if `node` is empty.
    pub(super) fn add(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        node: &str,
        text: &str,
        remedy: &str,
    ) {
        let (text, remedy) = (sanitize(text), sanitize(remedy));
        let is_same = |row: &Row| (row.check, row.verdict, &row.text) == (check, verdict, &text);
        let index = self.rows.iter().position(is_same).unwrap_or(self.rows.len());
        if index == self.rows.len() {
            self.rows.push(Row { check, verdict, nodes: Vec::new(), text, remedy });
        }
        let nodes = &mut self.rows[index].nodes;
        if !node.is_empty() && !nodes.iter().any(|it| it == node) {
            nodes
                .insert(nodes.partition_point(|it| natural_cmp(it, node).is_lt()), node.to_owned());
        }
    }

    /// Marks a check as passed, unless it has a finding.
    pub(super) fn pass(&mut self, check: &'static str, text: &str) {
        if self.rows.iter().all(|row| row.check != check) {
            self.add(check, Verdict::Ok, "", text, "");
        }
    }

    pub(super) fn count(&self, verdict: Verdict) -> usize {
        self.rows.iter().filter(|row| row.verdict == verdict).count()
    }

    /// The table and a summary line.
    pub(super) fn render(&self) -> String {
        let mut lines = vec!["CHECK\tRESULT\tDETAIL".to_owned()];
        for Row { check, verdict, nodes, text, remedy } in &self.rows {
            // A name with a value in parentheses must stay visible.
            let is_all =
                nodes.len() == self.node_count && !nodes.iter().any(|it| it.ends_with(')'));
            let subject = match nodes.len() {
                0 => String::new(),
                count if count > 2 && is_all => format!("all {count} nodes: "),
                _ => format!("{}: ", nodes.join(", ")),
            };
            lines.push(format!("{check}\t{}\t{subject}{text}", verdict.as_str()));
            if !remedy.is_empty() {
                lines.push(format!("\t\t-> {remedy}"));
            }
        }
        let summary = match (self.count(Verdict::Failed), self.count(Verdict::NotChecked)) {
            (0, 0) => "No check failed.".to_owned(),
            (0, _) => "No check failed, but some could not run.".to_owned(),
            (1, _) => "Found 1 problem.".to_owned(),
            (count, _) => format!("Found {count} problems."),
        };
        format!("{}\n{summary}\n", align(&lines))
    }
}

/// `1 node`, `2 nodes`.
pub(super) fn count_nodes(count: usize) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}
