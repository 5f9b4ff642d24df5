//! The manual in `src/docs/`, embedded so that `skep help TOPIC` works offline.

use crate::embedded::{Embedded, embed};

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

/// The pages of one directory in `src/docs/`.
pub(crate) struct Section {
    /// The heading in `skep --help`.
    pub(crate) heading: &'static str,
    pub(crate) pages: &'static [Page],
}

macro_rules! pages {
    ($directory:literal: $($topic:literal),+ $(,)?) => {
        [$(Page { topic: $topic, source: embed!("manual/", $directory, "/", $topic, ".md") }),+]
    };
}

static GUIDES: [Page; 13] = pages!["guides":
    "concepts", "hardware", "first-cluster", "two-machines", "from-compose", "https", "cloud",
    "dead-node", "offsite-backup", "unattended", "site", "remote-deploy", "web-managers",
];

static REFERENCE: [Page; 30] = pages!["reference":
    "guarantees", "recovery", "compose", "compose-keys", "compose-files", "projects", "updates",
    "revisions",
    "stacks", "sidecars", "schedules", "secrets", "storage", "standby", "services", "containers",
    "images", "networking", "nat", "clusters", "sites", "backup", "install", "upgrading", "monitoring",
    "dashboard", "api-access", "security", "troubleshooting", "docker",
];

static CONTRIBUTORS: [Page; 2] = pages!["contributors":
    "contributing", "benchmarks",
];

static RELEASES: [Page; 1] = [Page { topic: "changelog", source: embed!("manual/changelog.md") }];

pub(crate) static SECTIONS: [Section; 4] = [
    Section { heading: "Guide topics", pages: &GUIDES },
    Section { heading: "Reference topics", pages: &REFERENCE },
    Section { heading: "Release topics", pages: &RELEASES },
    Section { heading: "Contributor topics", pages: &CONTRIBUTORS },
];

/// All pages, in reading order. A topic takes precedence over a command of the same name.
pub(crate) fn pages() -> impl Iterator<Item = &'static Page> + Clone {
    SECTIONS.iter().flat_map(|section| section.pages)
}
