//! Runs the `nft` program, passing each transaction on stdin.
//!
//! The child inherits the calling thread's network namespace, and changes that namespace's rules.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::host::os::child::{self, ChildError};

/// Timeout for one transaction, which blocks other table changes. The first one loads kernel
/// modules, which is slow on small boards.
const LIMIT: Duration = Duration::from_secs(60);

/// Directories searched for `nft` after `PATH`, which may be unset for a daemon.
const DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];

/// An error running `nft`.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The program is not installed.
    #[error("nft is not installed (install it: apt install nftables, or apk add nftables)")]
    Missing,
    /// The program cannot be run.
    #[error("cannot run {path}", path = .path.display())]
    Run {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The program timed out and was killed.
    #[error("nft did not {doing} within {} s and was killed", .limit.as_secs())]
    Late { doing: String, limit: Duration },
    /// The kernel lacks what the table needs.
    #[error(
        "the kernel lacks a netfilter feature that the table needs: nft reports {said:?} (load or build \
         nf_tables, nft_ct, nft_masq, nft_nat, nft_chain_nat, nft_socket and nft_tproxy)"
    )]
    Kernel {
        /// The first line of nft's stderr.
        said: String,
    },
    /// The table is gone: another program has flushed the rules.
    #[error("the nft table is gone: another program has flushed the rules")]
    TableGone,
    /// nft refused the transaction.
    #[error("nft refused to {doing}: {said}")]
    Refused {
        doing: String,
        /// The first line of nft's stderr.
        said: String,
    },
}

/// The `nft` program.
#[derive(Clone, Debug)]
pub(super) struct Nft {
    path: PathBuf,
    limit: Duration,
}

impl Nft {
    /// Finds the program.
    pub(super) fn find() -> Result<Self, NftError> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .chain(DIRS.iter().map(PathBuf::from))
            .map(|dir| dir.join("nft"))
            .find(|path| path.is_file())
            .map(|path| Self { path, limit: LIMIT })
            .ok_or(NftError::Missing)
    }

    /// Applies one transaction atomically.
    pub(super) fn apply(&self, doing: &str, transaction: &str) -> Result<(), NftError> {
        if transaction.is_empty() {
            return Ok(());
        }
        let output = self.output(doing, &["-f", "-"], transaction)?;
        if output.status.success() {
            return Ok(());
        }
        Err(refusal(doing, transaction, &String::from_utf8_lossy(&output.stderr)))
    }

    /// Returns the output of `nft list …` with handles, or an empty string if the object does not
    /// exist.
    pub(super) fn list(&self, what: &[&str]) -> Result<String, NftError> {
        let output = self.output("list the rules", &[&["-a", "list"], what].concat(), "")?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn output(&self, doing: &str, args: &[&str], input: &str) -> Result<Output, NftError> {
        let mut command = Command::new(&self.path);
        command.args(args).current_dir(Path::new("/"));
        child::run(&mut command, input.as_bytes(), self.limit).map_err(|err| match err {
            ChildError::Io(source) => NftError::Run { path: self.path.clone(), source },
            ChildError::Late(limit) => NftError::Late { doing: doing.to_owned(), limit },
        })
    }
}

/// Classifies nft's error output.
fn refusal(doing: &str, transaction: &str, said: &str) -> NftError {
    let first = said.lines().find(|line| !line.trim().is_empty()).unwrap_or("nothing").to_owned();
    let whole = transaction.contains("chain postrouting");
    if said.contains("Operation not supported") || said.contains("Protocol not supported") {
        return NftError::Kernel { said: first };
    }
    if said.contains("No such file or directory") {
        // When the whole table is being created, this can only mean a missing expression or chain
        // type.
        return if whole { NftError::Kernel { said: first } } else { NftError::TableGone };
    }
    NftError::Refused { doing: doing.to_owned(), said: first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_nft_is_killed() {
        let path = child::program_that_stands_still("nft");
        let nft = Nft { path: path.clone(), limit: Duration::from_millis(200) };
        let err = nft.apply("allow task traffic", "x").unwrap_err();
        assert_eq!(err.to_string(), "nft did not allow task traffic within 0 s and was killed");
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn nft_errors_are_classified() {
        let gone = "/dev/stdin:1:1-9: Error: Could not process rule: No such file or directory";
        assert!(matches!(refusal("add", "add element …", gone), NftError::TableGone));
        assert!(matches!(refusal("make", "chain postrouting", gone), NftError::Kernel { .. }));
        let unsupported = "\nError: Could not process rule: Operation not supported\n";
        let NftError::Kernel { said } = refusal("make", "x", unsupported) else { panic!() };
        assert!(said.starts_with("Error: Could"));
        assert!(matches!(refusal("make", "x", "syntax error"), NftError::Refused { .. }));
    }
}
