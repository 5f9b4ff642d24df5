//! The manual in `src/docs/`, embedded so that `skep help TOPIC` works offline.

use crate::cli::embedded::{Embedded, embed};

/// One page of the manual.
#[derive(Debug)]
pub struct Page {
    /// The file name without `.md`.
    pub topic: &'static str,
    /// The Markdown source, which is printed unchanged.
    pub(crate) source: Embedded,
}

impl Page {
    /// The heading on the first line.
    #[must_use]
    pub(crate) fn title(&self) -> &str {
        self.source.text().lines().next().unwrap_or("").trim_start_matches("# ")
    }
}

macro_rules! page {
    ($topic:literal) => {
        Page { topic: $topic, source: embed!("manual/", $topic, ".md") }
    };
}

/// All pages, in reading order. A topic takes precedence over a command of the same name.
pub(crate) static PAGES: [Page; 36] = [
    page!("first-cluster"),
    page!("two-machines"),
    page!("https"),
    page!("dead-node"),
    page!("offsite-backup"),
    page!("unattended"),
    page!("remote-deploy"),
    page!("web-managers"),
    page!("install"),
    page!("upgrading"),
    page!("clusters"),
    page!("backup"),
    page!("services"),
    page!("images"),
    page!("containers"),
    page!("compose"),
    page!("from-compose"),
    page!("compose-files"),
    page!("updates"),
    page!("projects"),
    page!("stacks"),
    page!("sidecars"),
    page!("schedules"),
    page!("secrets"),
    page!("storage"),
    page!("standby"),
    page!("networking"),
    page!("nat"),
    page!("monitoring"),
    page!("dashboard"),
    page!("api-access"),
    page!("security"),
    page!("troubleshooting"),
    page!("docker"),
    page!("benchmarks"),
    page!("contributing"),
];
