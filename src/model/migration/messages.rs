//! Up to feature level 13, holds, conditions and the kinds of failures were stored as messages. This
//! file reads them from those texts, which are therefore frozen here.

use super::Upgrade;
use crate::problem::Problem;
use crate::service::{UpdateState, UpdateStatus};
use crate::standby::{FailureKind, Standby};
use crate::status::{Condition, Hold};
use crate::task::{TaskState, TaskStatus};
use crate::volume_copy::Mismatch;

/// How the status message of a held service begins.
pub(super) const HELD: &str = "held after a restore: ";

/// The rest of that message. The first entry of a hold is the text of release 0.10.0.
pub(super) const HOLDS: [(Hold, &str); 6] = [
    (Hold::Changed, "its tasks are newer than the definition that the managers have"),
    (Hold::Rebuilt, "the managers have lost its definition, and rebuilt it from its tasks"),
    (Hold::OnDrainedNode, "it runs on a node that the managers have as drained"),
    (
        Hold::TaskEnded,
        "its task with local data has ended, so the data may be newer than its definition",
    ),
    (Hold::TaskEnded, "its task with a volume was stopped after the backup"),
    (Hold::TaskNotKept, "its newer task with local data could not be kept"),
];

impl Upgrade for UpdateStatus {
    fn upgrade(&mut self) {
        if self.state == UpdateState::Paused
            && let Some(text) = self.message.strip_prefix(HELD)
        {
            let known = HOLDS.into_iter().find(|(_, known)| *known == text);
            self.hold = Some(known.map_or_else(|| Hold::TwoCopies(text.to_owned()), |it| it.0));
            self.message.clear();
        }
        if let Some((_, rest)) = self.message.split_once(" of task ") {
            let id = rest.split(|c: char| !c.is_ascii_alphanumeric()).next();
            self.failed_task = id.and_then(|id| id.parse().ok());
        }
    }
}

impl Upgrade for TaskStatus {
    fn upgrade(&mut self) {
        self.condition = condition(self.state, &self.message, &self.err);
    }
}

pub(super) fn condition(state: TaskState, message: &str, err: &Problem) -> Option<Condition> {
    match message {
        _ if err.cause == "assigned node no longer meets constraints" => Some(Condition::Unfit),
        // An orphaned task keeps its last message.
        _ if state.is_terminal() => None,
        "pulling the image" => Some(Condition::AwaitsImage),
        "waiting for its data" => Some(awaited_data(&err.to_string())),
        "stopped on its node" => Some(Condition::StoppedLocally),
        "unhealthy" if state == TaskState::Running => Some(Condition::Unhealthy),
        _ => None,
    }
}

/// The name is empty if the error was truncated within it.
fn awaited_data(error: &str) -> Condition {
    let (name, cause) = unquote(error).unwrap_or_default();
    let mismatch = match cause {
        _ if cause.starts_with(" is no longer on the disk ") => Mismatch::OtherDisk,
        _ if cause.starts_with(" is hidden by a disk ") => Mismatch::Covered,
        _ if cause.starts_with(" may have been rescued ") => Mismatch::AfterDiskError,
        _ if cause.starts_with(" is no longer on ") => Mismatch::Missing,
        _ if cause.starts_with(" has a standby ") => Mismatch::Unconfirmed,
        _ => Mismatch::Outdated,
    };
    Condition::AwaitsData { name: name.into(), mismatch }
}

/// The first string that `{:?}` has written into a text, and the text after it.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut name, mut chars) = (String::new(), text.split_once('"')?.1.chars());
    loop {
        let next = match chars.next()? {
            '"' => return Some((name, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'u' => {
                    let digits: String = chars.by_ref().skip(1).take_while(|c| *c != '}').collect();
                    char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?
                }
                escaped => escaped,
            },
            plain => plain,
        };
        name.push(next);
    }
}

/// Below level 12, a standby's record has only the text of its error.
pub(crate) fn upgrade_standby(standby: &mut Standby) {
    if standby.error_kind.is_some() {
        return;
    }
    let text = standby.error.to_string();
    if text == "it was cancelled" {
        standby.error_kind = Some(FailureKind::Cancelled);
    } else if text.contains("differs from its copy although it was not modified") {
        standby.error_kind = Some(FailureKind::ContentMismatch);
    } else if text.contains("not enough disk space") || text.contains("o space left on device") {
        standby.error_kind = Some(FailureKind::OutOfSpace);
    }
}

/// Up to level 13, a leader began some refusals with the gRPC status that Docker prints. The API now
/// adds that.
pub(super) fn without_rpc_status(text: &str) -> &str {
    let parts = text.strip_prefix("rpc error: code = ").and_then(|it| it.split_once(" desc = "));
    parts.map_or(text, |(_status, cause)| cause)
}
