//! The commands that end the alarms of standbys and nodes. No I/O.
//!
//! **Invariant:** every row that fails `--strict` names a command that changes something. A debug
//! build checks that for each row, so a test that raises an alarm without one fails.

use skep_model::engine::diagnosis::{
    KIND_CLONE, KIND_DAMAGED_DATA, KIND_DATA_ROOT, KIND_KILL_SWITCH, KIND_OUTDATED_COPY, KIND_PORT,
    KIND_SITE, KIND_STALLED, KIND_STORAGE, Member, Warning,
};
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::problem::{Problem, argument};
use skep_model::standby::FailureKind;

/// The starts of the commands that only show something.
const READ_ONLY_COMMANDS: [&str; 14] = [
    "journalctl",
    "skep check",
    "skep compose ls",
    "skep help",
    "skep info",
    "skep logs",
    "skep service inspect",
    "skep service logs",
    "skep service ps",
    "skep stats",
    "skep system df",
    "skep volume ls",
    "skep volume standby ls",
    "ss ",
];

/// Whether the problem has a command that does more than show something.
pub(super) fn names_command(problem: &Problem) -> bool {
    problem
        .commands()
        .any(|command| !READ_ONLY_COMMANDS.iter().any(|start| command.starts_with(start)))
}

/// A problem, and the commands that end it.
pub(super) struct Alarm {
    pub text: String,
    pub remedy: Problem,
}

/// `None` if the standby needs no attention. `all` has the cluster's standbys.
pub(super) fn of_standby(
    standby: &Standby,
    all: &[Standby],
    members: &[&Member],
    has_quorum: bool,
) -> Option<Alarm> {
    let mut text = standby.warning()?;
    let (holder, node, name) = (&standby.holder_name, &standby.node_name, standby.name.argument());
    let is_up = |id: &str| members.iter().any(|it| it.id == id && !it.is_down);
    // The node deletes the copy when it is back, and has an alarm of its own until then.
    if standby.state == StandbyState::Removing && !is_up(&standby.node_id) {
        return None;
    }
    let (mut promote, mut remove) =
        (format!("skep volume promote {name}"), format!("skep volume standby rm {name}"));
    // A replacement may have the host name of the node that it replaces.
    if all.iter().any(|it| it.node_id != standby.node_id && it.covers(&standby.name)) {
        promote = format!("{promote} {}", standby.node_id);
        remove = format!("skep volume standby rm --node {} {name}", standby.node_id);
    }
    if standby.state == StandbyState::Behind && !standby.error.is_empty() {
        text = format!("{text}; the last promotion or restore failed: {}", standby.error);
    }
    let is_complete = !matches!(standby.state, StandbyState::Incomplete | StandbyState::Reversing);
    let start = |host: &str| {
        Problem::default()
            .mention(format!("Start {host} ("), "systemctl start skep")
            .advise(" there)")
    };
    let remedy = if !has_quorum {
        // The copy may be the only one that is left, and no standby command works without a leader.
        Problem::default().mention(
            "Keep this copy, and start the other managers. If they are lost, run",
            "skep takeover",
        )
    } else if standby.problem_kind() == FailureKind::OlderSource {
        let release = format!("skep volume release --to {} {name}", argument(holder));
        Problem::default()
            .mention("Continue from the newer copy with", promote)
            .mention(", or from the older one with", release)
    } else if standby.node_removed && !standby.history_node_id.is_empty() {
        // A removal would delete the restore points that the new standby inherits.
        Problem::default()
            .mention("Run", format!("skep volume standby add {name}"))
            .advise(" for another node")
    } else if standby.node_removed {
        Problem::default()
            .mention("Run", remove)
            .mention(", and then", format!("skep volume standby add {name}"))
            .advise(" for another node")
    } else if !is_up(&standby.node_id) {
        if !is_complete {
            text = format!("{node} is down, and gets its copy when it is back");
        }
        let points =
            if standby.history_node_id.is_empty() { "" } else { " and the restore points" };
        start(node).mention(format!(", or give up its copy{points} with"), remove)
    } else if !is_up(&standby.holder_id) {
        after_lost_holder(standby, start(holder), promote)
    } else if !is_complete && standby.problem.is_empty() {
        Problem::default()
            .mention("This ends with the first round. To cancel the standby, run", remove)
    } else if standby.problem.is_empty() && !standby.error.is_empty() {
        Problem::default().mention(
            "This ends with the next round once that cause is gone. To cancel the standby, run",
            remove,
        )
    } else if standby.problem.is_empty() {
        Problem::default().mention(
            "This ends with the next round. If rounds always take this long, allow it with",
            format!("skep volume standby add --max-age DURATION {name}"),
        )
    } else {
        Problem::default().mention(
            "This ends once the cause is gone. If you no longer need the data, delete the copy and \
             its restore points with",
            remove,
        )
    };
    Some(Alarm { text, remedy: remedy.advise(".") })
}

/// Adds the alternative to `start`, which brings the data's node back.
fn after_lost_holder(standby: &Standby, start: Problem, promote: String) -> Problem {
    match standby.state {
        StandbyState::Incomplete => start.advise(", because only it has all the data"),
        StandbyState::Current if standby.fails_over() => {
            let words = ", or wait for the automatic failover. If that does not come, run";
            start.mention(words, promote)
        }
        _ => start.mention(", or if it is lost, continue from the copy with", promote),
    }
}

/// The remedy for a node's warning. Empty if the node's text has the command.
pub(super) fn of_warning(warning: &Warning) -> Problem {
    match warning.kind.as_str() {
        KIND_CLONE | KIND_DAMAGED_DATA | KIND_DATA_ROOT | KIND_OUTDATED_COPY | KIND_SITE
        | KIND_STORAGE => Problem::default(),
        KIND_PORT => Problem::default()
            .mention(
                "Stop the program that has the port, or unpublish it with",
                "skep service update --publish-rm TARGET_PORT SERVICE",
            )
            .mention(".", "skep service ls")
            .advise(format!(" shows which service has {}.", warning.port)),
        KIND_KILL_SWITCH => {
            let update = format!("skep service update --force {}", argument(&warning.service));
            Problem::default().mention("Once its settings are right, run", update).advise(".")
        }
        KIND_STALLED => Problem::default()
            .mention("To start a stalled task afresh, run", "skep service update --force SERVICE")
            .advise("."),
        _ => Problem::default()
            .mention("Correct the cause. If the warning stays, run", "systemctl restart skep")
            .advise(" on the node; its containers keep running."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cluster_check::findings::{Findings, Verdict};

    #[test]
    fn a_pointer_to_the_manual_or_a_listing_is_no_remedy() {
        let with = |command| Problem::new("the copy is old").mention("see", command);
        assert!(names_command(&with("skep volume move a pi2")));
        for problem in [with("skep help standby"), with("skep service ps a"), "skep rm".into()] {
            assert!(!names_command(&problem), "{problem}");
        }
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "names no command")]
    fn an_alarm_without_a_command_is_refused() {
        let remedy = Problem::default().mention("See", "skep help");
        Findings::new(1).add_named("new", Verdict::Problem, "a", "bad", remedy);
    }

    #[test]
    fn a_standby_without_a_leader_is_not_to_be_removed() {
        let problem = "the leader does not respond".into();
        let standby = Standby { state: StandbyState::Current, problem, ..Standby::default() };
        let alarm = of_standby(&standby, &[], &[&Member::default()], false).unwrap();
        assert_eq!(Vec::from_iter(alarm.remedy.commands()), ["skep takeover"]);
    }

    #[test]
    fn a_remedy_names_the_node_of_one_of_several_standbys() {
        let on = |node: &str| Standby {
            name: "data".into(),
            data: vec!["data".into()],
            node_id: node.to_owned(),
            state: StandbyState::Behind,
            ..Standby::default()
        };
        let all = [on("old"), on("new")];
        let last_command = |all: &[Standby]| {
            let alarm = of_standby(&all[0], all, &[], true).unwrap();
            alarm.remedy.commands().last().unwrap().to_owned()
        };
        assert_eq!(last_command(&all), "skep volume standby rm --node old data");
        assert_eq!(last_command(&all[..1]), "skep volume standby rm data");
    }

    #[test]
    fn every_alarm_of_a_standby_names_a_command() {
        let states = [StandbyState::Incomplete, StandbyState::Current, StandbyState::Behind];
        let kinds = [FailureKind::Other, FailureKind::OutOfSpace, FailureKind::OlderSource];
        for (state, kind) in states.into_iter().flat_map(|state| kinds.map(|kind| (state, kind))) {
            for case in ["", "holder", "node", "removed", "no problem"] {
                let member = |id: &str| Member {
                    id: id.to_owned(),
                    is_down: id == case,
                    ..Member::default()
                };
                let standby = Standby {
                    holder_id: "holder".to_owned(),
                    node_id: "node".to_owned(),
                    node_removed: case == "removed",
                    state,
                    problem: if case == "no problem" { "" } else { "cause" }.into(),
                    problem_kind: Some(kind),
                    ..Standby::default()
                };
                let alarm = of_standby(&standby, &[], &[&member("holder"), &member("node")], true);
                let is_healthy = state == StandbyState::Current && case == "no problem";
                let has_command = alarm.map(|alarm| names_command(&alarm.remedy));
                assert_eq!(has_command, (!is_healthy).then_some(true), "{standby:?}");
            }
        }
    }
}
