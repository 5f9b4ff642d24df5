//! The sequential specification of one config: a register with compare-and-swap on its version.

use crate::history::{INITIAL_VALUE, Operation, Outcome};

#[derive(Clone, Debug)]
pub(crate) struct Register;

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) struct State {
    value: u64,
    version: Version,
}

/// Only a read reveals the version that a write has produced. Clients write only with versions that
/// they have read, so no write can name a version that is still `Above`.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Version {
    Exactly(u64),
    Above(u64),
}

impl porcupine_rs::Model for Register {
    type State = State;
    type Op = Operation;
    type Metadata = ();

    fn init() -> State {
        State { value: INITIAL_VALUE, version: Version::Above(0) }
    }

    fn step(state: &State, operation: &Operation) -> (bool, State) {
        match operation.outcome {
            Outcome::Read { version, value } => {
                let has_version = match state.version {
                    Version::Exactly(current) => version == current,
                    Version::Above(previous) => version > previous,
                };
                let next = State { value, version: Version::Exactly(version) };
                (has_version && value == state.value, next)
            }
            // The checker passes on only those unknown writes that have taken effect.
            Outcome::Written { version, value } | Outcome::Unknown { version, value } => {
                let next = State { value, version: Version::Above(version) };
                (state.version == Version::Exactly(version), next)
            }
            Outcome::Refused { version, .. } => {
                (state.version != Version::Exactly(version), *state)
            }
            Outcome::ReadFailed | Outcome::WriteFailed { .. } => (true, *state),
        }
    }
}
