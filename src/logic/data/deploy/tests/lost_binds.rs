//! A deploy distinguishes a bind that the user has emptied or deleted from one that its node has lost.

use super::fixture::{Outcome, deploy, node_name};

/// A removed service has claimed `/p/x` on `n2`, with the stamp `1 2`.
const CLAIMED: &str = "claim /p/x n2 a, requires /p/x n2";

/// The node still has the stamp. A node of release 0.9.0 only reports it.
const INTACT: [&str; 2] = ["reports /p/x n2 1 2, responds /p/x n2 1 2", "reports /p/x n2 1 2"];

const LOST: [&str; 6] = [
    // The disk image has another copy, an earlier generation, or no stamp.
    "reports /p/x n2 7 0, responds /p/x n2 7 0",
    "reports /p/x n2 1 1, responds /p/x n2 1 1",
    "responds /p/x n2 0 0",
    // The store still has the report from before the boot.
    "reports /p/x n2 1 2, responds /p/x n2 0 0",
    // A node of release 0.9.0 reports another copy, or none.
    "reports /p/x n2 7 0",
    "",
];

/// Each change of a claim as `SERVICE@NODE`. A dropped claim has no node.
fn claim_changes(outcome: &Outcome) -> Vec<String> {
    let claims = outcome.plan.claims.iter();
    claims.map(|claim| format!("{}@{}", claim.service, node_name(&claim.node_id))).collect()
}

#[test]
fn an_empty_bind_keeps_its_claim_unless_the_user_emptied_it() {
    let up = |stamps| deploy("a ./x", &format!("{CLAIMED}, empty /p/x n2, {stamps}"));
    for stamps in INTACT {
        assert_eq!(claim_changes(&up(stamps)), ["a@", "a@here"], "{stamps}");
    }
    for stamps in LOST {
        assert_eq!(claim_changes(&up(stamps)), [""; 0], "{stamps}");
    }
    up(LOST[0]).assert_message("W 'skep volume release --to n2 /p/x'", LOST[0]);
}

#[test]
fn a_missing_bind_starts_afresh_only_if_the_user_deleted_it() {
    let up = |stamps| deploy("a ./x", &format!("{CLAIMED}, {stamps}"));
    for stamps in INTACT {
        up(stamps).assert_message("W no longer exists on n2, so it starts empty", stamps);
    }
    for stamps in LOST {
        up(stamps).assert_message("E may have started from an old disk image", stamps);
    }
}

#[test]
fn a_lost_bind_keeps_its_claim_while_no_service_mounts_it() {
    let up = |stamps| deploy("a v", &format!("runs n2 a v, {CLAIMED}, {stamps}"));
    for stamps in INTACT {
        assert_eq!(claim_changes(&up(stamps)), ["a@"], "{stamps}");
    }
    for stamps in LOST {
        assert_eq!(claim_changes(&up(stamps)), [""; 0], "{stamps}");
    }
}
