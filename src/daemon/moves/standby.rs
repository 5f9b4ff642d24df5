//! Performs the operations of `logic::standby::Coordinator`.

use std::cell::Cell;

use skep_logic::standby::io::{Action, Operation};
use skep_logic::volume_moves::io::Failure;
use skep_model::standby::{FailureKind, NodeAction, Summary};
use skep_model::standby_history::HistoryAction;
use skep_transfer::Message;

use super::link::Links;
use super::relay;

pub(super) fn perform(
    links: &Links,
    operation: &Operation,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Summary, Failure> {
    use NodeAction::{
        History, ReceiveHistory, ReceiveRestore, ReceiveRound, ReceiveSlice, SendHistory,
        SendRestore, SendRound, SendSlice,
    };
    let (holder, standby, summary) = (operation.holder, operation.standby, Cell::default());
    let request = |action| Message::Standby(operation.request(action));
    let copy = |from, send, to, receive| {
        links.open(to, request(receive), &|target| {
            links.open(from, request(send), &|source| {
                relay::run((from, source), (to, target), &|_, _| is_wanted())
                    .map(|it| summary.set(it))
            })
        })
    };
    match operation.action {
        Action::Round(round) => copy(holder, SendRound(round), standby, ReceiveRound(round)),
        Action::Slice(length) => copy(holder, SendSlice(length), standby, ReceiveSlice),
        Action::StageRestore(point) => copy(standby, SendRestore(point), holder, ReceiveRestore),
        Action::CopyHistory => copy(holder, SendHistory, standby, ReceiveHistory),
        Action::KeptRound(round) => {
            copy(holder, SendRound(round), standby, History(HistoryAction::ReceiveRound(round)))
        }
        Action::CopyKeptHistory => {
            copy(holder, History(HistoryAction::Send), standby, History(HistoryAction::Receive))
        }
        Action::OnHolder(action) => links.call(holder, request(action)),
        Action::OnStandby(action) => links.call(standby, request(action)),
        Action::Prefetch(ref image) => links
            .slow_fetches
            .prefetch_image(&links.rpc, standby, image, is_wanted)
            .map(|is_done| summary.set(Summary { has_more_work: !is_done, ..Summary::default() }))
            .map_err(|it| Failure::Refused(standby, FailureKind::Other, it.into())),
    }?;
    Ok(summary.get())
}
