//! Runs each chore and accident against each kind of data.
//!
//! A row of the table gets one cluster with a service for each of [`KINDS`]. It starts with the
//! content `first` on pi1. Where a message names a remedy, the row runs the printed command.

mod alarms;
mod backup_accidents;
mod backup_contents;
mod backup_files;
mod checksums;
mod deploy_rounds;
mod destinations;
mod edits;
mod empty_starts;
mod file_modes;
mod fixture;
mod input_files;
mod interruptions;
mod kept_history;
mod local_commands;
mod old_card;
mod placement;
mod planned;
mod project_backup;
mod project_commands;
mod project_files;
mod project_folder;
mod read_only;
mod rehearsal;
mod rehearsal_isolation;
mod removal;
mod replaced_edits;
mod restored_images;
mod rows;
mod standby_contents;
mod takeover;
mod volatile;
mod waiting;

use self::fixture::{PI1, Site};

/// A service that keeps one kind of data in `/data`.
struct Kind {
    service: &'static str,
    /// The source in the Compose file. Empty for the volume that the image declares.
    source: &'static str,
    mistyped_source: &'static str,
    /// The name in listings and messages.
    name: &'static str,
}

const KINDS: [Kind; 4] = [
    Kind { service: "named", source: "data", mistyped_source: "dta", name: "app_data" },
    Kind { service: "image", source: "", mistyped_source: "logs", name: "app_image_data_1" },
    Kind { service: "relative", source: "./data", mistyped_source: "./dta", name: "~/app/data" },
    Kind { service: "absolute", source: "~/files", mistyped_source: "~/fils", name: "~/files" },
];

/// Declares a test for each row, with its number of nodes.
macro_rules! table {
    ($($row:ident: $nodes:literal,)*) => { $(
        #[test]
        fn $row() {
            rows::$row(&mut Site::with_all_kinds($nodes));
        }
    )* };
}

table! {
    down_and_up: 2,
    move_and_back: 2,
    drain: 2,
    export_and_import: 2,
    promotion: 2,
    restore_of_deleted_data: 2,
    promotion_of_deleted_data: 2,
    loss_of_the_promoted_node: 2,
    dead_node_without_a_standby: 3,
    data_deleted_under_a_stopped_service: 2,
    mistyped_source: 2,
    constraint_that_excludes_the_data: 2,
    old_disk_image_after_a_move: 2,
    cluster_restore_from_nothing: 2,
}

impl Kind {
    fn is_bind(&self) -> bool {
        self.name.starts_with('~')
    }

    /// What the user types to name the data.
    fn argument(&self) -> &'static str {
        if self.is_bind() { self.source } else { self.name }
    }

    fn definition(&self, source: &str) -> String {
        let mount = if source.is_empty() { String::new() } else { format!("'{source}:/data'") };
        format!("{}: image: db, volumes: [{mount}]", self.service)
    }

    /// The content that distinguishes this kind's data from the others'.
    fn content(&self, version: &str) -> String {
        format!("{}-{version}\n", self.service)
    }
}

impl Site {
    fn with_all_kinds(nodes: usize) -> Self {
        Self::new(nodes).deploy_all_kinds()
    }

    fn deploy_all_kinds(self) -> Self {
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
    fn run_for_all(&self, line: &str) {
        for kind in &KINDS {
            self.run(&line.replace("DATA", kind.argument()).replace("SERVICE", kind.service));
        }
    }

    /// Writes through the containers, once they run on node `n`.
    #[track_caller]
    fn write_all(&self, n: usize, version: &str) {
        KINDS.iter().for_each(|kind| self.wait_on(kind.service, n));
        self.run_for_all(&format!(
            "compose exec -T SERVICE sh -c 'echo SERVICE-{version} >/data/rows'"
        ));
    }

    /// Checks the containers, and the disk of node `n`.
    #[track_caller]
    fn assert_all_serve(&self, n: usize, version: &str) {
        for kind in &KINDS {
            self.wait_on(kind.service, n);
            assert_eq!(self.read(kind.service, "/data/rows"), kind.content(version));
            let on_disk = std::fs::read_to_string(self.path(n, kind.name).join("rows"));
            assert_eq!(on_disk.ok(), Some(kind.content(version)));
        }
    }

    /// Waits until the service has no running task and names a remedy, and returns that command.
    fn task_remedy(&self, kind: &Kind, verb: &str) -> String {
        let service = format!("app_{}", kind.service);
        let errors = self.node().wait(&format!("{service} recommends {verb}"), || {
            let errors =
                self.node().ok(&["service", "ps", "--no-trunc", "--format={{.Error}}", &service]);
            let is_waiting = super::task_nodes(self.node(), &service).is_empty();
            (is_waiting && errors.contains(&format!("'skep {verb}"))).then_some(errors)
        });
        self.remedy(&errors, verb, kind.name)
    }
}
