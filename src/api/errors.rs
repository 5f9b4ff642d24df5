//! Maps internal errors to Docker's HTTP status codes and messages.

use std::fmt::Display;

use skep_daemon::error::RequestError;
use skep_daemon::executor::logs::LogsError;
use skep_logic::command::CommandError;
use skep_model::error_code::ErrorCode;
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::problem::Problem;

/// Docker's advice for a swarm without a leader. skep names the missing managers instead.
const NO_LEADER_ADVICE: &str = " It's possible that too few managers are online. Make sure more than \
    half of the managers are online.";

/// Docker's advice to a manager that leaves. It overlooks `skep takeover`.
const LOST_QUORUM_ADVICE: &str = "The only way to restore a swarm that has lost consensus is to \
    reinitialize it with `--force-new-cluster`. ";

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct ApiError {
    /// HTTP status.
    pub status: u16,
    pub code: ErrorCode,
    /// Its text matches Docker's where Docker has one.
    pub problem: Problem,
    /// What Docker's clients get instead, if Docker's text has parts that do not help the user.
    docker_wording: Option<Problem>,
}

impl ApiError {
    #[must_use]
    pub(crate) fn new(status: u16, problem: impl Into<Problem>) -> Self {
        Self { status, code: ErrorCode::Other, problem: problem.into(), docker_wording: None }
    }

    /// Gives Docker's clients the gRPC status that Docker puts before an error of a manager.
    #[must_use]
    pub(crate) fn with_rpc_status(self, status: &str) -> Self {
        let wording = self.docker_wording.unwrap_or_else(|| self.problem.clone());
        let docker_wording = Some(wording.prefixed(format!("rpc error: code = {status} desc = ")));
        Self { docker_wording, ..self }
    }

    /// The error for any client but skep's own CLI.
    #[must_use]
    pub(crate) fn for_docker(self) -> Self {
        Self { problem: self.docker_wording.unwrap_or(self.problem), docker_wording: None, ..self }
    }

    #[must_use]
    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        Self { code, ..self }
    }

    /// Records a service, a volume or a host path that the message mentions.
    #[must_use]
    pub(crate) fn about(self, name: impl Display) -> Self {
        Self { problem: self.problem.about(name), ..self }
    }

    /// 400: the request is invalid.
    #[must_use]
    pub(crate) fn invalid(problem: impl Into<Problem>) -> Self {
        Self::new(400, problem)
    }

    /// 404: the object does not exist.
    #[must_use]
    pub(crate) fn not_found(problem: impl Into<Problem>) -> Self {
        Self::new(404, problem)
    }

    /// 501: a Docker feature that skep does not implement.
    #[must_use]
    pub(crate) fn unimplemented(what: &str) -> Self {
        Self::new(501, format!("not implemented: {what}"))
    }

    /// 404 for an unknown path.
    #[must_use]
    pub(crate) fn page_not_found() -> Self {
        Self::not_found("page not found").with_code(ErrorCode::UnknownRoute)
    }
}

impl From<RequestError> for ApiError {
    fn from(failure: RequestError) -> Self {
        let (status, code) = match &failure {
            RequestError::Refused(error) => return from_command_error(error),
            RequestError::NoQuorum(error, advice) => {
                let ApiError { code, problem, docker_wording, .. } = from_command_error(error);
                let with_advice = |problem: Problem| problem.followed_by("", advice.clone());
                let (problem, docker_wording) =
                    (with_advice(problem), docker_wording.map(with_advice));
                return Self { status: 503, code, problem, docker_wording };
            }
            RequestError::NoSwarm | RequestError::NotInSwarm => (503, ErrorCode::NotInSwarm),
            RequestError::AlreadySwarm => (503, ErrorCode::AlreadyInSwarm),
            RequestError::NotManager => (503, ErrorCode::NotManager),
            RequestError::Manager(_) | RequestError::LastManager | RequestError::LockedLeave => {
                (503, ErrorCode::NeedsForce)
            }
            RequestError::Locked => (503, ErrorCode::Locked),
            RequestError::Joining | RequestError::Join(_) | RequestError::Stopping => {
                (503, ErrorCode::Other)
            }
            RequestError::WrongKey => (401, ErrorCode::Other),
            RequestError::NotLocked | RequestError::HasLeader => (409, ErrorCode::Other),
            RequestError::Address(error) => (400, error.code),
            RequestError::JoinRefused(_) | RequestError::Invalid(_) | RequestError::Backup(_) => {
                (400, ErrorCode::Other)
            }
            RequestError::Host(_) => (500, ErrorCode::Other),
            RequestError::Timeout => (504, ErrorCode::Other),
        };
        let docker_wording = match &failure {
            RequestError::Manager(effect) => Some(Problem::new(
                RequestError::Manager(format!("{effect}{LOST_QUORUM_ADVICE}")).to_string(),
            )),
            _ => None,
        };
        Self { status, code, problem: failure.problem(), docker_wording }
    }
}

impl From<HostError> for ApiError {
    fn from(error: HostError) -> Self {
        let status = match error.kind {
            // Docker does not distinguish a missing repository from denied access.
            ErrorKind::NotFound | ErrorKind::Denied => 404,
            ErrorKind::Conflict => 409,
            ErrorKind::Invalid => 400,
            ErrorKind::NoSpace => 507,
            ErrorKind::Unavailable
            | ErrorKind::RateLimited
            | ErrorKind::Damaged
            | ErrorKind::Internal => 500,
        };
        Self::new(status, error.problem).with_code(match error.kind {
            ErrorKind::Denied => ErrorCode::PullDenied,
            ErrorKind::RateLimited => ErrorCode::RateLimited,
            _ => ErrorCode::Other,
        })
    }
}

impl From<LogsError> for ApiError {
    fn from(error: LogsError) -> Self {
        match error {
            LogsError::Read(error) => HostError::from(error).into(),
            LogsError::Node(text) => Self::new(503, text),
        }
    }
}

/// Converts a rejected command, adding the gRPC error prefix that Docker prints.
fn from_command_error(error: &CommandError) -> ApiError {
    let (status, code) = match error {
        CommandError::NotFound(_) => (404, Some("NotFound")),
        CommandError::Conflict(_) => (409, Some("AlreadyExists")),
        CommandError::Invalid(_) => (400, Some("InvalidArgument")),
        CommandError::Unimplemented(_) => (501, Some("Unimplemented")),
        CommandError::OutOfSequence => (500, Some("Unknown")),
        CommandError::Storage(_) => (507, None),
        CommandError::NotLeader { .. } => (503, Some("Unknown")),
        CommandError::Busy(_) | CommandError::Unavailable => (503, None),
        CommandError::Precondition(_) => (400, Some("FailedPrecondition")),
    };
    let mut converted = ApiError::new(status, error.problem());
    if matches!(error, CommandError::NotLeader { .. }) {
        converted.docker_wording = Some(error.problem().suffixed(NO_LEADER_ADVICE));
    }
    if let Some(code) = code {
        converted = converted.with_rpc_status(code);
    }
    converted.with_code(match error {
        CommandError::Conflict(_) => ErrorCode::AlreadyExists,
        CommandError::OutOfSequence => ErrorCode::OutOfSequence,
        CommandError::NotLeader { .. } => ErrorCode::NoLeader,
        _ => ErrorCode::Other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_and_texts_are_dockers() {
        let taken = CommandError::Conflict("name conflicts with an existing object".into());
        let error = ApiError::from(RequestError::Refused(taken));
        assert_eq!(error.status, 409);
        assert_eq!(error.to_string(), "name conflicts with an existing object");
        assert_eq!(
            error.for_docker().to_string(),
            "rpc error: code = AlreadyExists desc = name conflicts with an existing object"
        );
        let error = ApiError::from(RequestError::Refused(CommandError::OutOfSequence));
        assert_eq!(
            error.for_docker(),
            ApiError::new(500, "rpc error: code = Unknown desc = update out of sequence")
                .with_code(ErrorCode::OutOfSequence)
        );
        let no_leader = CommandError::NotLeader { leader: None };
        let error = ApiError::from(RequestError::NoQuorum(no_leader, " Start pi2.".into()));
        assert_eq!(error.to_string(), "The swarm does not have a leader. Start pi2.");
        assert_eq!(
            error.for_docker().to_string(),
            "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too \
             few managers are online. Make sure more than half of the managers are online. Start pi2."
        );
        for (failure, status) in [
            (RequestError::NoSwarm, 503),
            (RequestError::LastManager, 503),
            (RequestError::Manager(String::new()), 503),
            (RequestError::Join(Problem::default()), 503),
            (RequestError::JoinRefused(Problem::default()), 400),
        ] {
            assert_eq!(ApiError::from(failure).status, status);
        }
    }
}
