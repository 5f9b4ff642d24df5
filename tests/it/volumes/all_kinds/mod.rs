//! Runs each chore and accident against each kind of data.
//!
//! A row of the table gets one cluster with a service for each of `KINDS`. It starts with the
//! content `first` on pi1. Where a message names a remedy, the row runs the printed command.

pub(crate) mod rows;

use crate::site::Site;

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
