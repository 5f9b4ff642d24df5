//! Simulated clients and the invariants on their responses. A client has one request in flight. On
//! timeout it retries at another manager with the same request id.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::command::CommandError;
use skep_logic::command::Reply;
use skep_logic::store::ApplyResult;
use skep_logic::view::View;

use super::commands::Waiter;
use super::reference::ReferenceState;
use super::{Event, MachineEvent, World};
use crate::faults::count;
use crate::random::{Random, Stream};
use crate::trace::trace;

/// Client request timeout.
const REQUEST_TIMEOUT: Span = Span::from_secs(3);

/// First request id for clients. A join uses its node id, which is lower.
const CLIENT_REQUESTS: u128 = 1_000_000;

/// The request in flight.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub request: RequestId,
    pub command: Command,
    /// Highest index acknowledged to any client when the request was first sent.
    min_index: u64,
    /// Number of attempts.
    attempts: u32,
    /// How often a leader may have received it. Managers repeat commands too.
    submissions: u32,
}

#[derive(Debug)]
pub(crate) struct Client {
    pub current: Option<PendingRequest>,
    /// Timer generation. Incrementing it cancels earlier timers.
    pub timer_generation: u64,
    /// Leader hint from the last response.
    pub hint: Option<NodeId>,
    /// Maximum pause between requests.
    pub pause: Span,
}

/// History of the responses to all clients.
#[derive(Debug, Default)]
pub(crate) struct ResponseHistory {
    /// Highest index of an acknowledged write or of a read.
    min_index: u64,
    first_responses: BTreeMap<RequestId, String>,
    /// Leadership transfers. They write nothing and may get two responses.
    transfers: BTreeSet<RequestId>,
    /// Rejected requests, with the commit index at the time.
    rejected: BTreeMap<RequestId, u64>,
}

impl ResponseHistory {
    /// Discards history after index `retained`. Returns the number of acknowledged writes lost.
    fn discard_after(&mut self, retained: u64, old: &ReferenceState) -> u64 {
        let all = self.first_responses.len();
        let is_retained = |request: &RequestId| {
            old.applied.get(request).is_none_or(|(index, _)| *index <= retained)
        };
        self.first_responses.retain(|request, _| is_retained(request));
        self.rejected.retain(|_, index| *index <= retained);
        self.min_index = self.min_index.min(retained);
        (all - self.first_responses.len()) as u64
    }
}

impl Client {
    pub(crate) fn new(index: usize, random: &mut Random) -> Self {
        let pause = Span::from_millis([300, 1_500, 5_000][random.index(Stream::Client(index), 3)]);
        Self { current: None, timer_generation: index as u64 * 1_000_000, hint: None, pause }
    }

    /// The user of the scenarios with accidents or standbys.
    pub(crate) const fn data_user() -> Self {
        Self { current: None, timer_generation: 0, hint: None, pause: Span::from_secs(4) }
    }

    /// Lowers the read floor after the entries beyond `retained` were discarded.
    fn discard_after(&mut self, retained: u64) {
        if let Some(current) = &mut self.current {
            current.min_index = current.min_index.min(retained);
        }
    }
}

impl World {
    /// Forgets the responses that depend on the entries of `old` beyond `retained`.
    pub(super) fn discard_responses(&mut self, retained: u64, old: &ReferenceState) {
        let lost = self.responses.discard_after(retained, old);
        count(&mut self.counts, "acknowledged writes discarded", lost);
        self.script.clear();
        for client in &mut self.clients {
            client.discard_after(retained);
        }
    }

    /// Sends a client's next request or retries the current one.
    pub(super) fn client_step(&mut self, client: usize, timer_generation: u64) {
        if self.clients[client].timer_generation != timer_generation && timer_generation != 0 {
            return;
        }
        self.clients[client].timer_generation += 1;
        let timer_generation = self.clients[client].timer_generation;
        if self.clients[client].current.is_none() {
            let Some(command) = self.next_command(client) else {
                return self
                    .schedule(Span::from_millis(500), Event::Client(client, timer_generation));
            };
            self.requests += 1;
            let request = RequestId::new(CLIENT_REQUESTS + self.requests);
            trace!(self.now, "client {client} sends {request:?} {}", format_command(&command));
            if self.scenario.accidents {
                self.record_request(request, &command);
            }
            let min_index = self.responses.min_index;
            if matches!(command, Command::Transfer { .. }) {
                self.responses.transfers.insert(request);
            }
            self.clients[client].current =
                Some(PendingRequest { request, command, min_index, attempts: 0, submissions: 0 });
        }
        self.schedule(REQUEST_TIMEOUT, Event::Client(client, timer_generation));
        let managers: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].manager().is_some()).collect();
        let hint = self.clients[client].hint.take();
        let hinted = managers.iter().find(|n| Some(self.machines[**n].id) == hint).copied();
        if managers.is_empty() {
            return;
        }
        let any = managers[self.random.index(Stream::Client(client), managers.len())];
        let to = hinted.unwrap_or(any);
        let Some(current) = &mut self.clients[client].current else { return };
        current.attempts += 1;
        let (request, command) = (current.request, Box::new(current.command.clone()));
        let incarnation = self.machines[to].incarnation;
        let event = MachineEvent::Command(request, command, Waiter::Client(client));
        self.schedule(Span(200), Event::Machine(to, incarnation, event));
    }

    /// Records that a leader may receive a request. An earlier rejection of it is then not final.
    pub(super) fn record_submission(&mut self, request: RequestId) {
        let current = self.clients.iter_mut().filter_map(|client| client.current.as_mut());
        current.filter(|it| it.request == request).for_each(|it| it.submissions += 1);
        self.responses.rejected.remove(&request);
    }

    /// Checks a response when the manager sends it, not when the client receives it.
    pub(super) fn check_reply(
        &mut self,
        machine: usize,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        if self.is_superseded(machine) {
            return self.invariant_old_epoch_acks_only_committed(machine, request, reply);
        }
        match reply {
            Ok(Reply::View(view)) => self.invariant_reads_match_committed(view),
            Ok(Reply::Created { .. } | Reply::Done) => {
                self.invariant_acknowledged_is_committed(request, reply);
            }
            Err(
                CommandError::NotLeader { .. } | CommandError::Unavailable | CommandError::Busy(_),
            ) => {}
            Err(_) => {
                // For a retried request, the other attempt may still be accepted: the client
                // ignores the first response.
                let mut current = self.clients.iter().filter_map(|client| client.current.as_ref());
                if current
                    .any(|it| it.request == request && it.attempts == 1 && it.submissions == 1)
                {
                    let index = self.reference.len();
                    self.responses.rejected.entry(request).or_insert(index);
                    self.check_rejected(&request);
                }
            }
        }
    }

    /// A manager of a superseded epoch acknowledges only what was already committed.
    fn invariant_old_epoch_acks_only_committed(
        &mut self,
        machine: usize,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        let reference = self.reference_for(machine);
        let is_known = match reply {
            Ok(Reply::View(view)) => view.index <= reference.len(),
            Ok(Reply::Created { .. } | Reply::Done) => reference.applied.contains_key(&request),
            Err(_) => true,
        };
        assert!(is_known, "invariant_old_epoch_acks_only_committed: {request:?} {reply:?}");
        count(&mut self.counts, "responses from the old epoch", 1);
    }

    fn invariant_acknowledged_is_committed(
        &mut self,
        request: RequestId,
        reply: &Result<Reply, CommandError>,
    ) {
        if self.responses.transfers.contains(&request) {
            return;
        }
        let applied = self.reference.applied.get(&request);
        let Some((index, result)) = applied.copied() else {
            panic!("invariant_acknowledged_is_committed: {request:?} {reply:?}");
        };
        let good = match (reply, result) {
            (Ok(Reply::Created { id }), ApplyResult::Created(created)) => created.id() == *id,
            (Ok(Reply::Done), ApplyResult::Done) => true,
            _ => false,
        };
        assert!(good, "invariant_acknowledged_is_committed: {request:?} {reply:?} {result:?}");
        self.responses.min_index = self.responses.min_index.max(index);
        let formatted = format!("{reply:?}");
        let first =
            self.responses.first_responses.entry(request).or_insert_with(|| formatted.clone());
        assert_eq!(*first, formatted, "invariant_retries_are_idempotent: {request:?}");
        count(&mut self.counts, "acknowledged", 1);
    }

    /// A view holds exactly what was committed at its index.
    fn invariant_reads_match_committed(&mut self, view: &View) {
        let is_known = view.index <= self.reference.len();
        assert!(is_known, "invariant_reads_match_committed: {}", view.index);
        if view.index == self.reference.last.0 {
            let store = &self.reference.store;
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

    pub(super) fn invariant_rejected_has_no_effect(&self) {
        self.responses.rejected.keys().for_each(|request| self.check_rejected(request));
    }

    fn check_rejected(&self, request: &RequestId) {
        if let Some((index, result)) = self.reference.applied.get(request) {
            let stale = *result == ApplyResult::Stale;
            assert!(stale, "invariant_rejected_has_no_effect: {request:?} {index}");
        }
    }

    /// Delivers a response to a client.
    pub(super) fn deliver_response(
        &mut self,
        client: usize,
        request: RequestId,
        reply: Result<Reply, CommandError>,
    ) {
        let current = self.clients[client].current.as_ref();
        let Some(current) = current.filter(|current| current.request == request) else { return };
        trace!(self.now, "client {client} receives {request:?} {}", format_reply(&reply));
        let min_index = current.min_index;
        let retry_millis = match reply {
            Ok(Reply::View(view)) => {
                let index = view.index;
                let is_fresh = index >= min_index;
                assert!(is_fresh, "invariant_reads_are_linearizable: {index} of {min_index}");
                // A read that was in flight when its index was discarded says nothing about the new
                // history.
                self.responses.min_index =
                    self.responses.min_index.max(index.min(self.reference.len()));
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
                self.script.clear();
                None
            }
        };
        self.clients[client].timer_generation += 1;
        let timer_generation = self.clients[client].timer_generation;
        let wait = if let Some(millis) = retry_millis {
            self.random.delay(Stream::Client(client), millis)
        } else {
            self.clients[client].current = None;
            let pause = if self.faults_enabled && self.script.is_empty() {
                self.clients[client].pause.0 / 1_000
            } else {
                20
            };
            self.random.delay(Stream::Client(client), pause)
        };
        self.schedule(wait, Event::Client(client, timer_generation));
    }
}

fn format_reply(reply: &Result<Reply, CommandError>) -> String {
    match reply {
        Ok(Reply::View(view)) => format!("a view at {}", view.index),
        other => format!("{other:?}"),
    }
}

fn format_command(command: &Command) -> String {
    match command {
        Command::CreateService { spec } => {
            let spec = spec.as_spec();
            format!("create {} {:?} {}", spec.name, spec.mode, spec.task.container.image)
        }
        Command::UpdateService { id, version, spec } => {
            let spec = spec.as_ref().map(|spec| spec.as_spec());
            let summary = spec.map(|it| (&it.mode, &it.task.container.image, it.task.force_update));
            format!("update {id} from {version} to {summary:?}")
        }
        other => format!("{other:?}"),
    }
}
