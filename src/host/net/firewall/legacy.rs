//! Reads and changes the `filter` table of iptables-legacy, which nft does not show.
//!
//! The kernel does not report changes of this table. However, every iptables-legacy command that
//! can change it holds a lock file, so inotify reports when such a command has finished.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::chains::{AcceptRule, Chain, Hook, Insertion, Rule, Table, Verdict, words};
use crate::net::program::{self, ProgramError};

const LOCK_FILE: &str = "/run/xtables.lock";

/// Lists the legacy tables of the calling thread's network namespace.
const TABLE_NAMES_FILE: &str = "/proc/thread-self/net/ip_tables_names";

/// Whether the table exists. Running iptables-legacy to find out would create it.
pub(super) fn is_in_use() -> bool {
    fs::read_to_string(TABLE_NAMES_FILE).is_ok_and(|names| names.lines().any(|it| it == "filter"))
}

/// Returns a descriptor that becomes readable when an iptables-legacy command has finished.
pub(super) fn watch() -> io::Result<Inotify> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(LOCK_FILE)?;
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    inotify.add_watch(LOCK_FILE, AddWatchFlags::IN_CLOSE)?;
    Ok(inotify)
}

/// The iptables program with the legacy backend.
#[derive(Debug)]
pub(super) struct Iptables(PathBuf);

impl Iptables {
    pub(super) fn find() -> Option<Self> {
        let is_legacy = |path: &PathBuf| {
            program::run(path, &["--version"]).is_ok_and(|it| !it.contains("nf_tables"))
        };
        let found = program::find("iptables-legacy");
        found.or_else(|| program::find("iptables").filter(is_legacy)).map(Self)
    }

    /// Reads the table. `iptables-save` does not take the lock, so this causes no inotify event.
    pub(super) fn table(&self) -> Result<Table, ProgramError> {
        let mut save = self.0.clone().into_os_string();
        save.push("-save");
        Ok(parse(&program::run(save.as_ref(), &["-t", "filter"])?))
    }

    /// Runs one command per line.
    pub(super) fn apply(&self, commands: &str) -> Result<(), ProgramError> {
        for command in commands.lines() {
            program::run(&self.0, &[vec!["-w"], words(command)].concat())?;
        }
        Ok(())
    }
}

/// Parses the output of `iptables-save -t filter`.
pub(super) fn parse(listing: &str) -> Table {
    let mut table = Table::default();
    for line in listing.lines() {
        match words(line).as_slice() {
            ["-A", name, rule @ ..] => {
                let Some(chain) = table.chains.iter_mut().find(|it| it.name == *name) else {
                    continue;
                };
                let (verdict, matches_all) = classify(rule);
                let id = chain.rules.len() + 1;
                chain.rules.push(Rule { text: rule.join(" "), id, verdict, matches_all });
            }
            [name, policy, ..] => {
                let Some(name) = name.strip_prefix(':') else { continue };
                let hook = match name {
                    "INPUT" => Some(Hook::Input),
                    "FORWARD" => Some(Hook::Forward),
                    "OUTPUT" => Some(Hook::Output),
                    _ => None,
                };
                let drops = *policy == "DROP";
                table.chains.push(Chain { name: name.to_owned(), hook, drops, rules: Vec::new() });
            }
            _ => {}
        }
    }
    table
}

/// Returns a rule's verdict, and whether it applies to every new connection.
fn classify(mut words: &[&str]) -> (Verdict, bool) {
    let mut matches_all = true;
    loop {
        words = match words {
            [] => return (Verdict::Continue, matches_all),
            ["-j" | "-g", target, ..] => {
                let verdict = match *target {
                    "ACCEPT" => Verdict::Accept,
                    "DROP" | "REJECT" => Verdict::Block,
                    "RETURN" => Verdict::Return,
                    // A target such as LOG names no chain, so evaluation continues after it.
                    chain => Verdict::Jump(chain.to_owned()),
                };
                return (verdict, matches_all);
            }
            ["-m", _, "--state" | "--ctstate", states, rest @ ..] if states.contains("NEW") => rest,
            ["-m", "comment", "--comment", _, rest @ ..] => rest,
            [_, rest @ ..] => {
                matches_all = false;
                rest
            }
        };
    }
}

/// The arguments that add the missing rules, one command per line.
pub(super) fn insert_commands(missing: &[Insertion<'_>]) -> String {
    let command = |Insertion { chain, before, rule }: &Insertion<'_>| match before {
        Some(number) => format!("-I {chain} {number} {}\n", rule.text),
        None => format!("-A {chain} {}\n", rule.text),
    };
    missing.iter().map(command).collect()
}

/// The arguments that delete the daemon's rules.
pub(super) fn delete_commands(table: &Table, rules: &[AcceptRule]) -> String {
    let command = |(chain, rule): &(&str, &Rule)| format!("-D {chain} {}\n", rule.text);
    table.installed(rules).iter().map(command).collect()
}
