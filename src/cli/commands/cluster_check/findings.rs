//! The rows of the cluster check. Equal findings on several nodes share a row.

use serde_json::{Value, json};
use skep_model::problem::Problem;

use super::remedies::names_command;
use crate::node_warnings::sanitize;
use crate::output::table::{align, natural_cmp};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Ok,
    Info,
    Warning,
    /// A warning that fails under `--strict`.
    Problem,
    NotChecked,
    Failed,
}

impl Verdict {
    const fn is_problem(self) -> bool {
        matches!(self, Self::Problem | Self::Failed)
    }

    /// Enforces the invariant of [`super::remedies`] in debug builds.
    fn check_remedy(self, remedy: &Problem) {
        debug_assert!(
            !self.is_problem() || names_command(remedy),
            "this alarm names no command that ends it: {remedy}"
        );
    }

    /// As [`Self::check_remedy`], for a problem from a daemon. An older one sends only the text.
    fn check_reported(self, problem: &Problem) {
        if !problem.remedy.is_empty() {
            self.check_remedy(problem);
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Info => "info",
            Self::Warning | Self::Problem => "warning",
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
    /// The service or standby that `text` names.
    name: Option<String>,
    text: String,
    /// Empty if `text` has the remedy, or if none is needed.
    remedy: String,
}

impl Row {
    /// The names of its nodes, service or standby, without the values in parentheses.
    fn subjects(&self) -> impl Iterator<Item = &str> {
        let nodes = self.nodes.iter().filter_map(|node| node.split(" (").next());
        nodes.chain(self.name.as_deref())
    }

    const fn is_problem(&self) -> bool {
        self.verdict.is_problem()
    }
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
        remedy: impl Into<Problem>,
    ) {
        let remedy = remedy.into();
        verdict.check_remedy(&remedy);
        self.merge(check, verdict, node, text, &remedy.to_string());
    }

    /// As [`Self::add`], for a problem from a daemon that includes its remedy.
    pub(super) fn add_reported(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        node: &str,
        problem: &Problem,
    ) {
        verdict.check_reported(problem);
        self.merge(check, verdict, node, &problem.to_string(), "");
    }

    fn merge(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        node: &str,
        text: &str,
        remedy: &str,
    ) {
        let (text, remedy) = (sanitize(text), sanitize(remedy));
        // The commands that remove a node depend on its role and its ID.
        let is_same = |row: &Row| {
            (row.check, row.verdict, &row.text) == (check, verdict, &text)
                && (check != "nodes" || row.remedy == remedy)
        };
        let index = self.rows.iter().position(is_same).unwrap_or(self.rows.len());
        if index == self.rows.len() {
            self.rows.push(Row { check, verdict, nodes: Vec::new(), name: None, text, remedy });
        }
        let nodes = &mut self.rows[index].nodes;
        if !node.is_empty() && !nodes.iter().any(|it| it == node) {
            nodes
                .insert(nodes.partition_point(|it| natural_cmp(it, node).is_lt()), node.to_owned());
        }
    }

    /// Adds a finding about the service or standby `name`.
    pub(super) fn add_named(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        name: &str,
        text: &str,
        remedy: impl Into<Problem>,
    ) {
        let remedy = remedy.into();
        verdict.check_remedy(&remedy);
        self.push_named(check, verdict, name, text, &remedy.to_string());
    }

    /// As [`Self::add_named`], for a problem from a daemon that includes its remedy.
    pub(super) fn add_named_reported(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        name: &str,
        problem: &Problem,
    ) {
        verdict.check_reported(problem);
        self.push_named(check, verdict, name, &problem.to_string(), "");
    }

    fn push_named(
        &mut self,
        check: &'static str,
        verdict: Verdict,
        name: &str,
        text: &str,
        remedy: &str,
    ) {
        let (name, text, remedy) = (Some(sanitize(name)), sanitize(text), sanitize(remedy));
        self.rows.push(Row { check, verdict, nodes: Vec::new(), name, text, remedy });
    }

    pub(super) fn has_failed(&self, check: &str, subject: &str) -> bool {
        let mut failed =
            self.rows.iter().filter(|row| (row.check, row.verdict) == (check, Verdict::Failed));
        failed.any(|row| row.subjects().any(|name| name == subject))
    }

    pub(super) fn fail_problems(&mut self) {
        for row in self.rows.iter_mut().filter(|row| row.is_problem()) {
            row.verdict = Verdict::Failed;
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

    /// The text of a row, after the names of its nodes.
    fn detail(&self, Row { nodes, text, .. }: &Row) -> String {
        // A name with a value in parentheses must stay visible.
        let is_all =
            nodes.len() == self.node_count && !nodes.iter().any(|node| node.ends_with(')'));
        match nodes.len() {
            0 => text.clone(),
            count if count > 2 && is_all => format!("all {count} nodes: {text}"),
            _ => format!("{}: {text}", nodes.join(", ")),
        }
    }

    /// One line of JSON. `docs/reference/monitoring.md` describes the fields.
    pub(super) fn render_json(&self) -> String {
        let to_json = |row: &Row| {
            json!({
                "Check": row.check,
                "Result": row.verdict.as_str().to_ascii_lowercase(),
                "Problem": row.is_problem(),
                "Subjects": row.subjects().collect::<Value>(),
                "Detail": self.detail(row),
                "Remedy": row.remedy,
            })
        };
        let checks: Value = self.rows.iter().map(to_json).collect();
        let is_healthy = !self.rows.iter().any(Row::is_problem);
        format!("{}\n", json!({ "Healthy": is_healthy, "Checks": checks }))
    }

    /// The table and a summary line.
    pub(super) fn render(&self) -> String {
        let mut lines = vec!["CHECK\tRESULT\tDETAIL".to_owned()];
        for row @ Row { check, verdict, remedy, .. } in &self.rows {
            lines.push(format!("{check}\t{}\t{}", verdict.as_str(), self.detail(row)));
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
        let note = match self.count(Verdict::Problem) {
            0 => String::new(),
            count => format!("With --strict, {count} of the warnings would fail.\n"),
        };
        format!("{}\n{note}{summary}\n", align(&lines))
    }
}

/// `1 node`, `2 nodes`.
pub(super) fn count_nodes(count: usize) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}
