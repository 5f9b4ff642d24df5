//! The round that a holder asks for when its host shuts down.
//!
//! The holder repeats its request until it gets a result, so a new leader needs no stored state.
//! Only a round that begins after the request counts, because an earlier one may lack what the
//! services saved on exit.

#[derive(Debug, Default)]
pub(super) struct LastRound {
    token: Option<u64>,
    state: State,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Done,
    Due,
    Running,
    Failed(String),
}

impl LastRound {
    /// Returns false for a repeated request.
    pub(super) fn request(&mut self, token: u64) -> bool {
        let is_new = self.token.replace(token) != Some(token);
        if is_new {
            self.state = State::Due;
        }
        is_new
    }

    pub(super) const fn is_pending(&self) -> bool {
        matches!(self.state, State::Due | State::Running)
    }

    /// Returns whether the caller has to start the round. A cancelled one starts again.
    pub(super) fn begin(&mut self) -> bool {
        if self.is_pending() {
            self.state = State::Running;
        }
        self.is_pending()
    }

    /// Records the end of any round.
    pub(super) fn end(&mut self, error: Option<String>) {
        if self.state == State::Running {
            self.state = error.map_or(State::Done, State::Failed);
        }
    }

    pub(super) fn give_up(&mut self, reason: String) {
        self.state = State::Failed(reason);
    }

    /// `Ok(false)` until the round has ended.
    pub(super) fn result(&self) -> Result<bool, String> {
        match &self.state {
            State::Failed(reason) => Err(reason.clone()),
            state => Ok(*state == State::Done),
        }
    }
}
