//! Why a service is held or a task waits, and the only code that reads this from status messages.
//!
//! Released managers, workers and CLIs exchange and store these states as Docker's status messages,
//! and task records on disk have no other field for them. The texts in this file and the causes in
//! [`Mismatch::explain`] are therefore a frozen encoding, which the tests pin. All other code uses
//! the types.

use std::fmt;

use skep_base::time::Wall;

use super::engine;
use super::service::{UpdateState, UpdateStatus};
use super::standby::FailureKind;
use super::task::{TaskState, TaskStatus};
use super::volume_copy::Mismatch;
use crate::data_name::DataName;

/// How the status message of a node behind NAT begins.
pub const OUTBOUND_ONLY: &str = "outbound-only";

/// The error of a switchover that the user has cancelled.
pub const CANCELLED: &str = "it was cancelled";

const HELD: &str = "held after a restore: ";
const AWAITS_IMAGE: &str = "pulling the image";
const AWAITS_DATA: &str = "waiting for its data";
const STOPPED_LOCALLY: &str = "stopped on its node";
const UNHEALTHY: &str = "unhealthy";
const UNFIT: &str = "assigned node no longer meets constraints";

impl FailureKind {
    /// The kind of a failure. Releases up to 0.8.0 send and store none, but only its `text`.
    #[must_use]
    pub fn decode(sent: Option<Self>, text: &str) -> Self {
        sent.unwrap_or_else(|| match text {
            CANCELLED => Self::Cancelled,
            _ if text.contains("differs from its copy although it was not modified") => {
                Self::ContentMismatch
            }
            _ if text.contains("not enough disk space") => Self::OutOfSpace,
            _ if text.contains("o space left on device") => Self::OutOfSpace,
            _ => Self::Other,
        })
    }
}

/// Why an older store no longer describes a service. Any update of the service ends the hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    Changed,
    Rebuilt,
    OnDrainedNode,
    /// The only hold that ends by itself, when a node reports an unchanged successor of the task.
    TaskEnded,
    TaskNotKept,
    /// Two nodes have a copy of the service's data. The text names them, and is only displayed.
    TwoCopies(String),
}

impl Hold {
    fn text(&self) -> &str {
        match self {
            Self::Changed => "its tasks are newer than the definition that the managers have",
            Self::Rebuilt => "the managers have lost its definition, and rebuilt it from its tasks",
            Self::OnDrainedNode => "it runs on a node that the managers have as drained",
            Self::TaskEnded => {
                "its task with local data has ended, so the data may be newer than its definition"
            }
            Self::TaskNotKept => "its newer task with local data could not be kept",
            Self::TwoCopies(text) => text,
        }
    }

    #[must_use]
    pub fn encode(&self, now: Wall) -> UpdateStatus {
        let message = format!("{HELD}{self}");
        UpdateStatus { state: UpdateState::Paused, started: Some(now), completed: None, message }
    }

    pub fn decode(message: &str) -> Option<Self> {
        let text = message.strip_prefix(HELD)?;
        if text == "its task with a volume was stopped after the backup" {
            return Some(Self::TaskEnded);
        }
        let fixed =
            [Self::Changed, Self::Rebuilt, Self::OnDrainedNode, Self::TaskEnded, Self::TaskNotKept];
        fixed
            .into_iter()
            .find(|hold| hold.text() == text)
            .or_else(|| Some(Self::TwoCopies(text.to_owned())))
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

/// What a task's node needs before it starts the task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    Image,
    /// The claimed copy of a volume or bind source. `name` is empty if the status was truncated.
    Data {
        name: DataName,
        mismatch: Mismatch,
    },
    /// The end of a stop that a user has made on the node.
    LocalStart,
}

impl Wait {
    /// The status message. For data, the status error must be [`Mismatch::explain`].
    #[must_use]
    pub const fn message(&self) -> &'static str {
        match self {
            Self::Image => AWAITS_IMAGE,
            Self::Data { .. } => AWAITS_DATA,
            Self::LocalStart => STOPPED_LOCALLY,
        }
    }

    fn decode(message: &str, err: &str) -> Option<Self> {
        if message == STOPPED_LOCALLY {
            return Some(Self::LocalStart);
        } else if message != AWAITS_DATA {
            // The API appends the progress of the pull.
            return message.starts_with(AWAITS_IMAGE).then_some(Self::Image);
        }
        let (name, cause) = unquote(err).unwrap_or_default();
        let mismatch = match cause {
            _ if cause.starts_with(" is no longer on the disk ") => Mismatch::OtherDisk,
            _ if cause.starts_with(" is hidden by a disk ") => Mismatch::Covered,
            _ if cause.starts_with(" may have been rescued ") => Mismatch::AfterDiskError,
            _ if cause.starts_with(" is no longer on ") => Mismatch::Missing,
            _ if cause.starts_with(" has a standby ") => Mismatch::Unconfirmed,
            _ => Mismatch::Outdated,
        };
        Some(Self::Data { name: name.into(), mismatch })
    }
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

impl TaskStatus {
    #[must_use]
    pub fn wait(&self) -> Option<Wait> {
        Wait::decode(&self.message, &self.err)
    }

    /// Whether the node does not start the task, because its data is not there.
    #[must_use]
    pub fn awaits_data(&self) -> bool {
        self.message == AWAITS_DATA
    }

    /// Whether a user has stopped the container on its node. The task has not ended.
    #[must_use]
    pub fn is_stopped_locally(&self) -> bool {
        self.message == STOPPED_LOCALLY
    }

    /// Whether the task keeps running although its health check fails. `err` has the cause.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.state == TaskState::Running && self.message == UNHEALTHY
    }

    pub fn mark_unhealthy(&mut self) {
        UNHEALTHY.clone_into(&mut self.message);
    }

    /// Whether the task was evicted because its node no longer meets its requirements.
    pub fn is_unfit(&self) -> bool {
        self.err == UNFIT
    }

    pub fn mark_unfit(&mut self) {
        "task rejected by constraint enforcer".clone_into(&mut self.message);
        self.set_error(UNFIT.into());
    }
}

impl engine::task::TaskStatus {
    /// Whether the task waits for its node to pull the image.
    #[must_use]
    pub fn is_pulling(&self) -> bool {
        self.state == TaskState::Preparing
            && Wait::decode(&self.message, &self.err) == Some(Wait::Image)
    }

    /// Whether a template in the task's spec, secrets or configs could not be expanded. The error
    /// then quotes the template.
    #[must_use]
    pub fn has_template_error(&self) -> bool {
        is_template_error(&self.err)
    }

    /// As [`TaskStatus::awaits_data`].
    #[must_use]
    pub fn awaits_data(&self) -> bool {
        self.message == AWAITS_DATA
    }
}

/// The service that one of [`engine::diagnosis::Membership::service_warnings`] is about.
#[must_use]
pub fn warned_service(warning: &str) -> &str {
    // The manager sends `service NAME: TEXT`.
    warning.split([' ', ':']).nth(1).unwrap_or_default()
}

impl engine::node::Node {
    #[must_use]
    pub fn is_outbound_only(&self) -> bool {
        self.status.message.contains(OUTBOUND_ONLY)
    }
}

impl engine::service::Service {
    /// Whether a restore has left the service with a definition that may be older than its data.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.update_status.iter().any(|status| Hold::decode(&status.message).is_some())
    }

    /// Whether the last change of the service was a rollback that has ended.
    #[must_use]
    pub fn was_rolled_back(&self) -> bool {
        self.update_status.as_ref().is_some_and(|it| it.state == UpdateState::RollbackCompleted)
    }

    /// The ID of the task whose failure paused the update or rolled it back, from Docker's message.
    #[must_use]
    pub fn failed_task(&self) -> Option<&str> {
        let (_, rest) = self.update_status.as_ref()?.message.split_once(" of task ")?;
        rest.split(|c: char| !c.is_ascii_alphanumeric()).next()
    }
}

/// Whether a message reports a template that could not be expanded, and so quotes that template.
#[must_use]
pub fn is_template_error(message: &str) -> bool {
    message.contains("expanding ") || message.contains("failed to expand ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_keep_their_released_encoding() {
        let ended = "held after a restore: its task with local data has ended, so the data may be \
                     newer than its definition";
        assert_eq!(Hold::TaskEnded.encode(Wall(0)).message, ended);
        let earlier = "held after a restore: its task with a volume was stopped after the backup";
        assert_eq!([ended, earlier].map(Hold::decode), [const { Some(Hold::TaskEnded) }; 2]);
        let two = Hold::TwoCopies("two copies".to_owned());
        for hold in [Hold::Changed, Hold::Rebuilt, Hold::OnDrainedNode, Hold::TaskNotKept, two] {
            assert_eq!(Hold::decode(&hold.encode(Wall(0)).message), Some(hold));
        }
        assert_eq!(Hold::decode("update paused"), None);
    }

    #[test]
    fn task_states_keep_their_released_encoding() {
        let status = |message: &str, err: &str| TaskStatus {
            state: TaskState::Running,
            message: message.to_owned(),
            err: err.to_owned(),
            ..crate::fixture::task().status
        };
        for (err, name, mismatch) in [
            ("bind source \"/a\" is no longer on pi2: bring it back", "/a", Mismatch::Missing),
            ("volume \"db\" is no longer on pi2: import a backup", "db", Mismatch::Missing),
            ("\"db\" has a standby that may have taken over", "db", Mismatch::Unconfirmed),
            ("volume \"db\" on pi2 is not the copy that was last in use", "db", Mismatch::Outdated),
            ("bind source \"/trunc", "", Mismatch::Outdated),
        ] {
            let wait = Wait::Data { name: name.into(), mismatch };
            assert_eq!(status("waiting for its data", err).wait(), Some(wait));
        }
        assert_eq!(status("pulling the image", "").wait(), Some(Wait::Image));
        assert_eq!(status("preparing", "volume \"db\" is no longer on pi2").wait(), None);
        assert!(status("unhealthy", "").is_unhealthy());
        assert!(status("", "assigned node no longer meets constraints").is_unfit());
    }

    #[test]
    fn template_errors_keep_their_released_encoding() {
        for (err, expected) in [
            ("expanding env failed: expanding \"A={{\": unclosed action", true),
            ("expanding hostname failed: unclosed action", true),
            ("failed to expand templated secret db: unclosed action", true),
            ("task: non-zero exit (1)", false),
        ] {
            let status = engine::task::TaskStatus { err: err.to_owned(), ..<_>::default() };
            assert_eq!(status.has_template_error(), expected, "{err}");
        }
    }

    #[test]
    fn a_service_warning_starts_with_its_service() {
        assert_eq!(warned_service("service shop_db: it is held: deploy it"), "shop_db");
    }

    #[test]
    fn only_a_failure_without_a_kind_is_decoded_from_its_text() {
        use FailureKind::{Cancelled, ContentMismatch, Other, OutOfSpace};
        for (text, kind) in [
            ("\"db\" differs from its copy although it was not modified, so one", ContentMismatch),
            ("not enough disk space: only 1MB is free", OutOfSpace),
            ("cannot write \"db\": No space left on device (os error 28)", OutOfSpace),
            ("it was cancelled", Cancelled),
            ("the pause reached its limit", Other),
        ] {
            assert_eq!(FailureKind::decode(None, text), kind, "{text}");
            assert_eq!(FailureKind::decode(Some(Other), text), Other, "{text}");
            assert_eq!(FailureKind::decode(Some(kind), "reworded"), kind);
        }
    }

    #[test]
    fn a_wait_decodes_with_any_name() {
        for name in ["db", "/a\" is no longer on \\", "/it's\t\r\n\u{7f}/a\u{308}ä"] {
            for mismatch in [
                Mismatch::Missing,
                Mismatch::Outdated,
                Mismatch::Unconfirmed,
                Mismatch::OtherDisk,
                Mismatch::Covered,
                Mismatch::AfterDiskError,
            ] {
                let wait = Wait::Data { name: name.into(), mismatch };
                assert_eq!(
                    Wait::decode(
                        wait.message(),
                        &mismatch.explain(&name.into(), "pi2").to_string()
                    ),
                    Some(wait)
                );
            }
        }
    }
}
