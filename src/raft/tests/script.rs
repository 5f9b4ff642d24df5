//! Scripted tests: each file under `tests/data/logic/raft` holds [`TestCluster`] commands and the members'
//! expected output. Lines starting with `> ` are commands; `UPDATE_EXPECT=1` regenerates the
//! output.

use std::fmt::Write as _;

use expect_test::expect_file;

use super::cluster::TestCluster;

fn check(script: &str, file: &expect_test::ExpectFile) {
    let mut cluster = TestCluster::from_commands(&[]);
    let mut transcript = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            cluster.text.clear();
            cluster.run(command);
            writeln!(transcript, "{line}").expect("writing to a String cannot fail");
            transcript.push_str(&cluster.text);
        } else if line.is_empty() || line.starts_with('#') {
            writeln!(transcript, "{line}").expect("writing to a String cannot fail");
        }
    }
    file.assert_eq(&transcript);
}

macro_rules! scripts {
    ($($name:ident),* $(,)?) => { $(
        #[test]
        fn $name() {
            const PATH: &str = concat!("../../../tests/data/logic/raft/", stringify!($name), ".txt");
            check(
                include_str!(concat!("../../../tests/data/logic/raft/", stringify!($name), ".txt")),
                &expect_file![PATH],
            );
        }
    )* };
}

scripts! {
    check_quorum, conflict, election, figure_8, force_new_cluster, member_removed, membership,
    message_lost, persist_failed, pre_vote, read, restarted, snapshot, sole_voter, transfer,
    truncated, truncated_all, truncated_stale, truncated_tail,
}
