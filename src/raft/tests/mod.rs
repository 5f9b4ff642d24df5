//! Tests of the whole Raft state machine: scripted transcripts, fuzzed messages and the paper's
//! claims. `tests/sim/raft_alone` simulates clusters with random faults.

mod cluster;
mod codec;
mod compaction;
mod display;
mod fuzz;
mod heartbeats;
mod jitter;
mod member;
mod paper;
mod script;
mod slow_disk;
