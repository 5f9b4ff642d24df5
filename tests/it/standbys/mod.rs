//! Standby copies, their promotion, and takeovers.

mod age;
mod alarms;
mod architectures;
mod checksums;
mod contents;
mod deploy_rounds;
mod destinations;
pub(crate) mod interruptions;
mod kept_history;
mod lost_times;
mod old_card;
mod planned;
pub(crate) mod project_commands;
mod promotion;
mod takeover;
mod waiting;
mod write_hint;
