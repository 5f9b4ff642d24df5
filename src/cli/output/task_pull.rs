//! Formats the progress of the image pulls that tasks wait for, for attached commands.

use std::collections::BTreeMap;

use skep_base::escape;
use skep_model::engine::task::{PullStatus, Task};

const BAR_CELLS: u64 = 20;

/// In a pipe, progress is rounded down to this many percent, so that a pull prints few lines.
const PIPE_STEP_PERCENT: u64 = 25;

/// The sum of the pulls of one service's tasks, with the phase of the node that is furthest behind.
pub(crate) fn combined<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> Option<PullStatus> {
    // The tasks on one node share a pull.
    let by_node = |task: &'a Task| Some((&task.node_id, task.status.pull.as_ref()?));
    // A task that retries its pull shows the error instead.
    let tasks = tasks.into_iter().filter(|task| task.status.err.is_empty());
    let pulls: BTreeMap<_, _> = tasks.filter_map(by_node).collect();
    sum(pulls.values().copied())
}

pub(crate) fn sum<'a>(pulls: impl Iterator<Item = &'a PullStatus> + Clone) -> Option<PullStatus> {
    let rank = |pull: &PullStatus| (pull.total == 0, pull.phase == "extracting");
    let phase = &pulls.clone().min_by_key(|pull| rank(pull))?.phase;
    let mut sum = PullStatus { phase: phase.clone(), ..PullStatus::default() };
    for pull in pulls {
        let is_ahead = pull.phase == "extracting" && sum.phase != pull.phase;
        sum.current = sum.current.saturating_add(if is_ahead { pull.total } else { pull.current });
        sum.total = sum.total.saturating_add(pull.total);
    }
    Some(sum)
}

/// The state of a row on the live view.
pub(crate) fn state(pull: &PullStatus) -> String {
    format!("Pulling {}", format(pull, true))
}

/// `[=====>    ] downloading 5MB/20MB` on a terminal, and `downloading 25%` in a pipe.
pub(crate) fn format(pull: &PullStatus, is_terminal: bool) -> String {
    let share = |whole: u64| pull.current.min(pull.total).saturating_mul(whole) / pull.total;
    let text = match (pull.total, is_terminal) {
        (0, _) => pull.phase.clone(),
        (_, false) => format!("{} {}%", pull.phase, share(100) - share(100) % PIPE_STEP_PERCENT),
        (_, true) => {
            let cell = |index: u64| match index.cmp(&share(BAR_CELLS)) {
                std::cmp::Ordering::Less => '=',
                std::cmp::Ordering::Equal => '>',
                std::cmp::Ordering::Greater => ' ',
            };
            format!("[{}] {pull}", (0..BAR_CELLS).map(cell).collect::<String>())
        }
    };
    escape::single_line(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulls_are_summed_per_node_and_rounded_in_a_pipe() {
        let task = |&(node, phase, current, total): &(&str, &str, u64, u64)| {
            let mut task = Task { node_id: node.to_owned(), ..Task::default() };
            task.status.pull = Some(PullStatus { phase: phase.to_owned(), current, total });
            task
        };
        let waiting = ("a", "waiting for pi2", 0, 0);
        let downloading = ("b", "downloading", 140, 400);
        let extracting = ("c", "extracting", 0, 400);
        for (pulls, terminal, pipe) in [
            (&[waiting][..], "waiting for pi2", "waiting for pi2"),
            (
                &[waiting, downloading, downloading],
                "[=======>            ] downloading 140B/400B",
                "downloading 25%",
            ),
            (
                &[extracting, downloading],
                "[=============>      ] downloading 540B/800B",
                "downloading 50%",
            ),
            (&[("a", "x", 900, 400)], "[====================] x 900B/400B", "x 100%"),
        ] {
            let sum = combined(&pulls.iter().map(task).collect::<Vec<_>>()).unwrap();
            assert_eq!([format(&sum, true), format(&sum, false)], [terminal, pipe]);
        }
        assert_eq!(combined(&[Task::default()]), None);
    }
}
