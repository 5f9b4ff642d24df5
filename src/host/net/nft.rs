//! Runs the `nft` program, passing each transaction on stdin.
//!
//! The child inherits the calling thread's network namespace, and changes that namespace's rules.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use skep_os::child::{self, ChildError};

use super::program;

/// Timeout for one transaction, which blocks other table changes. The first one loads kernel
/// modules, which is slow on small boards.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// An error running `nft`.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The program is not installed.
    #[error("nft is not installed (install it: apt install nftables, or apk add nftables)")]
    Missing,
    /// The program cannot be run.
    #[error("cannot run {path}", path = .path.display())]
    Run { path: PathBuf, source: io::Error },
    /// The program timed out and was killed.
    #[error("nft did not {operation} within {} s and was killed", .timeout.as_secs())]
    Timeout { operation: String, timeout: Duration },
    /// The kernel lacks what the table needs.
    #[error(
        "the kernel lacks a netfilter feature that the table needs: nft reports {stderr:?} (load or build \
         nf_tables, nft_ct, nft_masq, nft_nat, nft_chain_nat, nft_reject_inet, nft_socket and nft_tproxy)"
    )]
    Kernel {
        /// The first line of nft's stderr.
        stderr: String,
    },
    /// The table is gone: another program has flushed the rules.
    #[error("the nft table is gone: another program has flushed the rules")]
    TableMissing,
    /// nft refused the transaction.
    #[error("nft refused to {operation}: {stderr}")]
    Refused {
        operation: String,
        /// The first line of nft's stderr.
        stderr: String,
    },
}

/// The `nft` program.
#[derive(Clone, Debug)]
pub(super) struct Nft {
    path: PathBuf,
    timeout: Duration,
}

impl Nft {
    /// Finds the program.
    pub(super) fn find() -> Result<Self, NftError> {
        program::find("nft")
            .map(|path| Self { path, timeout: TRANSACTION_TIMEOUT })
            .ok_or(NftError::Missing)
    }

    /// Applies one transaction atomically.
    pub(super) fn apply(&self, operation: &str, transaction: &str) -> Result<(), NftError> {
        if transaction.is_empty() {
            return Ok(());
        }
        let output = self.output(operation, &["-f", "-"], transaction)?;
        if output.status.success() {
            return Ok(());
        }
        Err(classify_error(operation, transaction, &String::from_utf8_lossy(&output.stderr)))
    }

    /// Returns the output of `nft list …` with handles, or an empty string if the object does not
    /// exist.
    pub(super) fn list(&self, object: &[&str]) -> Result<String, NftError> {
        let output = self.output("list the rules", &[&["-a", "list"], object].concat(), "")?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns all tables with handles, but without counter values and set elements.
    pub(super) fn ruleset(&self) -> Result<String, NftError> {
        let output = self.output("list the rules", &["-a", "-s", "-t", "list", "ruleset"], "")?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn output(&self, operation: &str, args: &[&str], input: &str) -> Result<Output, NftError> {
        let mut command = Command::new(&self.path);
        command.args(args).current_dir(Path::new("/"));
        child::run(&mut command, input.as_bytes(), self.timeout).map_err(|err| match err {
            ChildError::Io(source) => NftError::Run { path: self.path.clone(), source },
            ChildError::Timeout(timeout) => {
                NftError::Timeout { operation: operation.to_owned(), timeout }
            }
        })
    }
}

/// Classifies nft's error output.
fn classify_error(operation: &str, transaction: &str, stderr: &str) -> NftError {
    let first = stderr.lines().find(|line| !line.trim().is_empty()).unwrap_or("nothing").to_owned();
    let is_full_table = transaction.contains("chain postrouting");
    if stderr.contains("Operation not supported") || stderr.contains("Protocol not supported") {
        return NftError::Kernel { stderr: first };
    }
    if stderr.contains("No such file or directory") {
        // When the whole table is being created, this can only mean a missing expression or chain
        // type.
        return if is_full_table {
            NftError::Kernel { stderr: first }
        } else {
            NftError::TableMissing
        };
    }
    NftError::Refused { operation: operation.to_owned(), stderr: first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_nft_is_killed() {
        let path = child::hanging_program("nft");
        let nft = Nft { path: path.clone(), timeout: Duration::from_millis(200) };
        let err = nft.apply("allow task traffic", "x").unwrap_err();
        assert_eq!(err.to_string(), "nft did not allow task traffic within 0 s and was killed");
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn nft_errors_are_classified() {
        let not_found =
            "/dev/stdin:1:1-9: Error: Could not process rule: No such file or directory";
        assert!(matches!(
            classify_error("add", "add element …", not_found),
            NftError::TableMissing
        ));
        assert!(matches!(
            classify_error("make", "chain postrouting", not_found),
            NftError::Kernel { .. }
        ));
        let unsupported = "\nError: Could not process rule: Operation not supported\n";
        let NftError::Kernel { stderr } = classify_error("make", "x", unsupported) else {
            panic!()
        };
        assert!(stderr.starts_with("Error: Could"));
        assert!(matches!(classify_error("make", "x", "syntax error"), NftError::Refused { .. }));
    }
}
