//! Simulated clients and the invariants on their responses. A client has one request in flight. On
//! timeout it retries at another manager with the same request id.

use std::collections::{BTreeMap, BTreeSet};

use skep::base::id::{NodeId, RequestId};
use skep::base::rng::Rng;
use skep::base::time::Span;
use skep::logic::manager::io::{Command, CommandError, Reply, View};
use skep::logic::store::ApplyResult;

use super::truth::Truth;
use super::{Event, What, World};
use crate::faults::count;
use crate::trace::trace;

/// Client request timeout.
const PATIENCE: Span = Span::from_secs(3);

/// First request id for joins. Client request ids start at 1.
pub(super) const JOIN_REQUESTS: RequestId = RequestId::new(1 << 100);

/// The request in flight.
#[derive(Debug)]
pub(crate) struct Current {
    pub request: RequestId,
    pub command: Command,
    /// Highest index acknowledged to any client when the request was first sent.
    floor: u64,
    /// Number of attempts.
    asked: u32,
}

#[derive(Debug)]
pub(crate) struct Client {
    pub current: Option<Current>,
    /// Timer generation. Incrementing it cancels earlier timers.
    pub turn: u64,
    /// Leader hint from the last response.
    hint: Option<NodeId>,
    /// Maximum pause between requests.
    pub pause: Span,
}

/// History of the responses to all clients.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// Highest index of an acknowledged write or of a read.
    floor: u64,
    first: BTreeMap<RequestId, String>,
    /// Leadership transfers. They write nothing and may get two responses.
    transfers: BTreeSet<RequestId>,
    /// Rejected requests, with the commit index at the time.
    refused: BTreeMap<RequestId, u64>,
}

impl Answers {
    /// Discards history after index `held`. Returns the number of acknowledged writes lost.
    pub(crate) fn give_up(&mut self, held: u64, old: &Truth) -> u64 {
        let all = self.first.len();
        let is_held =
            |request: &RequestId| old.applied.get(request).is_none_or(|(index, _)| *index <= held);
        self.first.retain(|request, _| is_held(request));
        self.refused.retain(|_, index| *index <= held);
        self.floor = self.floor.min(held);
        (all - self.first.len()) as u64
    }
}

impl Client {
    pub(crate) fn new(number: u64, rng: &mut Rng) -> Self {
        let pause = Span::from_millis([300, 1_500, 5_000][usize::try_from(rng.below(3)).unwrap()]);
        Self { current: None, turn: number * 1_000_000, hint: None, pause }
    }

    /// Lowers the read floor after the entries beyond `held` were discarded.
    pub(crate) fn give_up(&mut self, held: u64) {
        if let Some(current) = &mut self.current {
            current.floor = current.floor.min(held);
        }
    }
}

impl World {
    /// Sends a client's next request or retries the current one.
    pub(super) fn client(&mut self, client: usize, turn: u64) {
        if self.clients[client].turn != turn && turn != 0 {
            return;
        }
        self.clients[client].turn += 1;
        let turn = self.clients[client].turn;
        if self.clients[client].current.is_none() {
            let Some(command) = self.next_command(client) else {
                return self.after(Span::from_millis(500), Event::Client(client, turn));
            };
            self.requests += 1;
            let request = RequestId::new(self.requests);
            trace!(self.now, "client {client} sends {request:?} {}", brief(&command));
            let floor = self.answers.floor;
            if matches!(command, Command::Transfer { .. }) {
                self.answers.transfers.insert(request);
            }
            self.clients[client].current = Some(Current { request, command, floor, asked: 0 });
        }
        self.after(PATIENCE, Event::Client(client, turn));
        let managers: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].manager.is_some()).collect();
        let hint = self.clients[client].hint.take();
        let hinted = managers.iter().find(|n| Some(self.machines[**n].id) == hint).copied();
        if managers.is_empty() {
            return;
        }
        let any = managers[usize::try_from(self.rng.below(managers.len() as u64)).unwrap()];
        let to = hinted.unwrap_or(any);
        let Some(current) = &mut self.clients[client].current else { return };
        current.asked += 1;
        let (request, command) = (current.request, Box::new(current.command.clone()));
        let life = self.machines[to].life;
        let what = What::Command(request, command, client);
        self.after(Span(200), Event::Machine(to, life, what));
    }

    /// Checks a response when the manager sends it, not when the client receives it.
    pub(super) fn heard_reply(
        &mut self,
        machine: usize,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        if self.is_out(machine) {
            return self.invariant_who_is_out_tells_what_was(machine, request, reply);
        }
        match reply {
            Ok(Reply::View(view)) => self.invariant_reads_are_what_was_committed(view),
            Ok(Reply::Created { .. } | Reply::Done) => {
                self.invariant_acknowledged_is_committed(request, reply);
            }
            Err(
                CommandError::NotLeader { .. } | CommandError::Unavailable | CommandError::Busy(_),
            ) => {}
            // A joining node retries with the same id, so a request that a full disk rejected can
            // still succeed.
            Err(CommandError::Storage(_)) if request >= JOIN_REQUESTS => {}
            Err(_) => {
                // For a retried request, the other attempt may still be accepted: the client
                // ignores the first response.
                let mut current = self.clients.iter().filter_map(|client| client.current.as_ref());
                if current.any(|it| it.request == request && it.asked == 1) {
                    let index = self.truth.len();
                    self.answers.refused.entry(request).or_insert(index);
                }
                self.invariant_what_was_refused_changes_nothing();
            }
        }
    }

    /// A manager of a superseded epoch acknowledges only what was already committed.
    fn invariant_who_is_out_tells_what_was(
        &mut self,
        machine: usize,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        let truth = self.truth_for(machine);
        let known = match reply {
            Ok(Reply::View(view)) => view.index <= truth.len(),
            Ok(Reply::Created { .. } | Reply::Done) => truth.applied.contains_key(&request),
            Err(_) => true,
        };
        assert!(known, "invariant_old_epoch_acks_only_committed: {request:?} {reply:?}");
        count(&mut self.counts, "responses from the old epoch", 1);
    }

    fn invariant_acknowledged_is_committed(
        &mut self,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        if self.answers.transfers.contains(&request) {
            return;
        }
        let applied = self.truth.applied.get(&request);
        let Some((index, result)) = applied.copied() else {
            panic!("invariant_acknowledged_is_committed: {request:?} {reply:?}");
        };
        let good = match (reply, result) {
            (Ok(Reply::Created { id }), ApplyResult::Created(made)) => made.id() == *id,
            (Ok(Reply::Done), ApplyResult::Done) => true,
            _ => false,
        };
        assert!(good, "invariant_acknowledged_is_committed: {request:?} {reply:?} {result:?}");
        self.answers.floor = self.answers.floor.max(index);
        let said = format!("{reply:?}");
        let first = self.answers.first.entry(request).or_insert_with(|| said.clone());
        assert_eq!(*first, said, "invariant_retries_are_idempotent: {request:?}");
        count(&mut self.counts, "acknowledged", 1);
    }

    /// A view holds exactly what was committed at its index.
    fn invariant_reads_are_what_was_committed(&mut self, view: &View) {
        let known = view.index <= self.truth.len();
        assert!(known, "invariant_reads_match_committed: {}", view.index);
        if view.index == self.truth.last.0 {
            let store = &self.truth.store;
            let same = view.services.iter().eq(store.services())
                && view.nodes.iter().map(|(node, _)| node).eq(store.nodes())
                && view.networks.iter().eq(store.networks())
                && view.secrets.iter().eq(store.secrets())
                && view.configs.iter().eq(store.configs())
                && view.cluster.as_ref() == store.cluster()
                && view.tasks.iter().map(|it| it.id).eq(store.tasks().map(|it| it.id));
            assert!(same, "invariant_reads_match_committed: {}", view.index);
        }
        count(&mut self.counts, "reads", 1);
    }

    pub(super) fn invariant_what_was_refused_changes_nothing(&self) {
        for request in self.answers.refused.keys() {
            if let Some((index, result)) = self.truth.applied.get(request) {
                let stale = *result == ApplyResult::Stale;
                assert!(stale, "invariant_rejected_has_no_effect: {request:?} {index}");
            }
        }
    }

    /// Delivers a response to a client.
    pub(super) fn answered(
        &mut self,
        client: usize,
        request: RequestId,
        reply: Result<Reply, CommandError>,
    ) {
        let current = self.clients[client].current.as_ref();
        let Some(current) = current.filter(|current| current.request == request) else { return };
        trace!(self.now, "client {client} receives {request:?} {}", told(&reply));
        let floor = current.floor;
        let again = match reply {
            Ok(Reply::View(view)) => {
                let index = view.index;
                let held = index >= floor;
                assert!(held, "invariant_reads_are_linearizable: {index} of {floor}");
                // A read that was in flight when its index was discarded says nothing about the new
                // history.
                self.answers.floor = self.answers.floor.max(index.min(self.truth.len()));
                None
            }
            Ok(Reply::Created { .. } | Reply::Done) => None,
            Err(CommandError::NotLeader { leader }) => {
                self.clients[client].hint = leader;
                Some(if leader.is_some() { 5 } else { 200 })
            }
            Err(CommandError::Unavailable | CommandError::Busy(_)) => Some(200),
            Err(error) => {
                trace!(self.now, "client {client} is refused: {error}");
                count(&mut self.counts, "refused commands", 1);
                None
            }
        };
        self.clients[client].turn += 1;
        let turn = self.clients[client].turn;
        let wait = if let Some(millis) = again {
            self.soon(millis)
        } else {
            self.clients[client].current = None;
            let pause = if self.faults { self.clients[client].pause.0 / 1_000 } else { 20 };
            self.soon(pause)
        };
        self.after(wait, Event::Client(client, turn));
    }
}

fn told(reply: &Result<Reply, CommandError>) -> String {
    match reply {
        Ok(Reply::View(view)) => format!("a view at {}", view.index),
        other => format!("{other:?}"),
    }
}

fn brief(command: &Command) -> String {
    match command {
        Command::CreateService { spec } => {
            let spec = spec.as_spec();
            format!("create {} {:?} {}", spec.name, spec.mode, spec.task.container.image)
        }
        Command::UpdateService { id, version, spec } => {
            let spec = spec.as_ref().map(|spec| spec.as_spec());
            let what = spec.map(|it| (&it.mode, &it.task.container.image, it.task.force_update));
            format!("update {id} from {version} to {what:?}")
        }
        other => format!("{other:?}"),
    }
}
