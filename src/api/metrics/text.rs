//! Writes the Prometheus text exposition format, version 0.0.4.

use std::fmt::Display;

/// A response under construction. Metric names get the prefix `skep_`.
#[derive(Debug, Default)]
pub(super) struct Exposition(String);

/// A metric family whose `HELP` and `TYPE` lines are written.
#[derive(Debug)]
pub(super) struct Family<'a> {
    out: &'a mut String,
    name: &'a str,
}

impl Exposition {
    /// Starts a gauge, or a counter if `name` ends in `_total`.
    pub(super) fn family<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        self.0.extend(["# HELP skep_", name, " ", help, "\n# TYPE skep_", name, " ", kind, "\n"]);
        Family { out: &mut self.0, name }
    }

    /// Writes a family with one sample and no labels.
    pub(super) fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, help).sample(&[], value);
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

impl Family<'_> {
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.out.extend(["skep_", self.name]);
        for (index, (name, value)) in labels.iter().enumerate() {
            let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            self.out.extend([if index == 0 { "{" } else { "," }, name, "=\"", &value, "\""]);
        }
        self.out.extend([if labels.is_empty() { " " } else { "} " }, &value.to_string(), "\n"]);
    }
}

/// Nanoseconds as decimal seconds, without rounding.
pub(super) fn seconds(nanos: u64) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_have_a_type_and_label_values_are_escaped() {
        let mut out = Exposition::default();
        out.single("a_seconds_total", "A.", seconds(1_000_000_005));
        out.family("b", "B.").sample(&[("x", "\"} 1\n\\é"), ("y", "")], 2);
        let expected = r#"# HELP skep_a_seconds_total A.
# TYPE skep_a_seconds_total counter
skep_a_seconds_total 1.000000005
# HELP skep_b B.
# TYPE skep_b gauge
skep_b{x="\"} 1\n\\é",y=""} 2
"#;
        assert_eq!(out.into_text(), expected);
    }
}
