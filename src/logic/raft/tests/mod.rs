//! Tests of the whole Raft state machine: randomized cluster simulations, scripted transcripts and
//! the paper's claims.

mod beats;
mod codec;
mod compaction;
mod hostile;
mod lab;
mod member;
mod net;
mod paper;
mod random;
mod script;
mod show;
mod slow_disk;
