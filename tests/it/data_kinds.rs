//! A project with one service for each kind of data.

use crate::site::{PI1, Site};

/// A service that keeps one kind of data in `/data`.
pub(crate) struct Kind {
    pub(crate) service: &'static str,
    /// The source in the Compose file. Empty for the volume that the image declares.
    pub(crate) source: &'static str,
    pub(crate) mistyped_source: &'static str,
    /// The name in listings and messages.
    pub(crate) name: &'static str,
}

pub(crate) const KINDS: [Kind; 4] = [
    Kind { service: "named", source: "data", mistyped_source: "dta", name: "app_data" },
    Kind { service: "image", source: "", mistyped_source: "logs", name: "app_image_data_1" },
    Kind { service: "relative", source: "./data", mistyped_source: "./dta", name: "~/app/data" },
    Kind { service: "absolute", source: "~/files", mistyped_source: "~/fils", name: "~/files" },
];

impl Kind {
    pub(crate) fn is_bind(&self) -> bool {
        self.name.starts_with('~')
    }

    /// What the user types to name the data.
    pub(crate) fn argument(&self) -> &'static str {
        if self.is_bind() { self.source } else { self.name }
    }

    pub(crate) fn definition(&self, source: &str) -> String {
        let mount = if source.is_empty() { String::new() } else { format!("'{source}:/data'") };
        format!("{}: image: db, volumes: [{mount}]", self.service)
    }

    /// The content that distinguishes this kind's data from the others'.
    pub(crate) fn content(&self, version: &str) -> String {
        format!("{}-{version}\n", self.service)
    }
}

impl Site {
    pub(crate) fn with_all_kinds(nodes: usize) -> Self {
        Self::new(nodes).deploy_all_kinds()
    }

    pub(crate) fn deploy_all_kinds(self) -> Self {
        let (nodes, site) = (self.cluster.nodes.len(), self);
        site.compose_file(&KINDS.map(|kind| kind.definition(kind.source)));
        // The rows do not depend on where new data goes.
        let set_workers = |state| {
            (2..=nodes)
                .for_each(|n| _ = site.run(&format!("node update --availability {state} pi{n}")));
        };
        set_workers("pause");
        site.run("compose up -d");
        site.write_all(PI1, "first");
        set_workers("active");
        site
    }

    /// Runs a command for each kind, with `DATA` and `SERVICE` replaced.
    #[track_caller]
    pub(crate) fn run_for_all(&self, line: &str) {
        for kind in &KINDS {
            self.run(&line.replace("DATA", kind.argument()).replace("SERVICE", kind.service));
        }
    }

    /// Writes through the containers, once they run on node `n`.
    #[track_caller]
    pub(crate) fn write_all(&self, n: usize, version: &str) {
        KINDS.iter().for_each(|kind| self.wait_on(kind.service, n));
        self.run_for_all(&format!(
            "compose exec -T SERVICE sh -c 'echo SERVICE-{version} >/data/rows'"
        ));
    }

    /// Checks the containers, and the disk of node `n`.
    #[track_caller]
    pub(crate) fn assert_all_serve(&self, n: usize, version: &str) {
        for kind in &KINDS {
            self.wait_on(kind.service, n);
            assert_eq!(self.read(kind.service, "/data/rows"), kind.content(version));
            let on_disk = std::fs::read_to_string(self.path(n, kind.name).join("rows"));
            assert_eq!(on_disk.ok(), Some(kind.content(version)));
        }
    }

    /// Waits until the service has no running task and names a remedy, and returns that command.
    pub(crate) fn task_remedy(&self, kind: &Kind, verb: &str) -> String {
        let service = format!("app_{}", kind.service);
        let errors = self.node().wait(&format!("{service} recommends {verb}"), || {
            let errors =
                self.node().ok(&["service", "ps", "--no-trunc", "--format={{.Error}}", &service]);
            let is_waiting = crate::cluster::task_nodes(self.node(), &service).is_empty();
            (is_waiting && errors.contains(&format!("'skep {verb}"))).then_some(errors)
        });
        self.remedy(&errors, verb, kind.name)
    }
}
