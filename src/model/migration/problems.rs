//! The binary layouts of a problem and of a task's status.
//!
//! Both have a place for the error's text, which was all that releases stored below level 13. From
//! level 14 on, that place is empty if the error has more than a cause.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_base::encoding::schema::{self, Advisory, Since};
use skep_base::time::Wall;

use super::{TYPED_STATE_LEVEL, level_13, messages};
use crate::problem::{Fields, Problem};
use crate::rollout::TaskProgress;
use crate::service::Port;
use crate::status::Condition;
use crate::task::{TaskState, TaskStatus};

#[derive(Serialize, Deserialize)]
struct StoredProblem {
    text: String,
    #[serde(with = "Since::<13>")]
    fields: Option<Fields>,
}

impl StoredProblem {
    fn new(problem: &Problem) -> Self {
        if problem.has_fields() {
            Self {
                text: level_13::text_beside_fields(problem),
                fields: Some(Fields::clone(problem)),
            }
        } else {
            Self { text: problem.to_string(), fields: None }
        }
    }

    fn into_problem(self) -> Problem {
        let mut problem = self.fields.map_or_else(|| Problem::new(self.text), Problem::from);
        if schema::current_level() < TYPED_STATE_LEVEL {
            problem.cause = messages::without_rpc_status(&problem.cause).to_owned();
        }
        problem
    }
}

/// In JSON, a problem is its text. [`crate::engine::details`] sends the fields beside it.
impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            StoredProblem::new(self).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Problem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        StoredProblem::deserialize(deserializer).map(StoredProblem::into_problem)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredStatus {
    state: TaskState,
    timestamp: Wall,
    message: String,
    error_text: String,
    pid: u32,
    exit_code: Option<i32>,
    ports: Vec<Port>,
    #[serde(with = "Since::<13>")]
    error_fields: Option<Fields>,
    #[serde(with = "Since::<14>")]
    is_final_exit: bool,
    #[serde(with = "Since::<14>")]
    condition: Option<Condition>,
    #[serde(with = "Advisory::<14>")]
    progress: TaskProgress,
}

/// These stand in for the functions that `#[serde(remote = "Self")]` derives for other types.
impl TaskStatus {
    pub(super) fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let StoredProblem { text, fields } = StoredProblem::new(&self.err);
        let stored = StoredStatus {
            state: self.state,
            timestamp: self.timestamp,
            message: self.message.clone(),
            error_text: text,
            pid: self.pid,
            exit_code: self.exit_code,
            ports: self.ports.clone(),
            error_fields: fields,
            is_final_exit: self.is_final_exit,
            condition: self.condition.clone(),
            progress: self.progress.clone(),
        };
        stored.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let stored = StoredStatus::deserialize(from)?;
        Ok(Self {
            state: stored.state,
            timestamp: stored.timestamp,
            message: stored.message,
            err: StoredProblem { text: stored.error_text, fields: stored.error_fields }
                .into_problem(),
            pid: stored.pid,
            exit_code: stored.exit_code,
            ports: stored.ports,
            is_final_exit: stored.is_final_exit,
            condition: stored.condition,
            progress: stored.progress,
        })
    }
}
