//! Tests of the whole Raft state machine: randomized cluster simulations, scripted transcripts and
//! the paper's claims.

mod cluster;
mod codec;
mod compaction;
mod display;
mod fuzz;
mod heartbeats;
mod member;
mod paper;
mod random;
mod script;
mod simulation;
mod slow_disk;
