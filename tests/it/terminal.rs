//! A pseudo-terminal for testing interactive output.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

use rustix::termios::{Winsize, tcsetwinsize};

use crate::node::{Node, WAIT_TIMEOUT, pause};

/// A program running on a pseudo-terminal.
pub(crate) struct Terminal {
    pub(crate) master: OwnedFd,
    child: Child,
    pub(crate) text: String,
}

impl Terminal {
    pub(crate) fn new(node: &Node, program: &Path, args: &[&str]) -> Self {
        let pty = nix::pty::openpty(None, None).expect("a terminal");
        // The terminal closes with `master` only if no child has inherited it.
        nix::fcntl::fcntl(
            &pty.master,
            nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::FD_CLOEXEC),
        )
        .expect("fcntl");
        let size = Winsize { ws_row: 31, ws_col: 97, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&pty.master, size).expect("size");
        let slave = || Stdio::from(pty.slave.try_clone().expect("slave"));
        let mut child = node.command("setsid");
        child.args(["--ctty", "--wait"]).arg(program).args(args);
        child.env("HOME", &node.dir).env_remove("DOCKER_HOST");
        let child = child.stdin(slave()).stdout(slave()).stderr(slave()).spawn().expect("setsid");
        nix::fcntl::fcntl(
            &pty.master,
            nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK),
        )
        .expect("fcntl");
        Self { master: pty.master, child, text: String::new() }
    }

    pub(crate) fn send_keys(&self, text: &str) {
        let written = nix::unistd::write(self.master.as_fd(), text.as_bytes()).expect("write");
        assert_eq!(written, text.len());
    }

    /// Waits for `expected` in the output and consumes the output through it. Returns the preceding
    /// text.
    pub(crate) fn wait_for(&mut self, expected: &str) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut master = File::from(self.master.try_clone().expect("master"));
        while !self.text.contains(expected) {
            let mut bytes = [0; 4096];
            let count = master.read(&mut bytes).unwrap_or(0);
            self.text += &String::from_utf8_lossy(&bytes[..count]);
            assert!(Instant::now() < deadline, "no {expected:?} in {:?}", self.text);
            pause();
        }
        let (before, rest) = self.text.split_once(expected).expect("a match");
        let (before, rest) = (before.to_owned(), rest.to_owned());
        self.text = rest;
        before
    }

    /// The output that follows what [`Self::wait_for`] has consumed, once the program has ended.
    pub(crate) fn read_to_end(mut self) -> String {
        assert!(self.child.wait().expect("wait").success(), "{}", self.text);
        let mut rest = Vec::new();
        // A terminal reports its end as an error.
        drop(File::from(self.master).read_to_end(&mut rest));
        self.text + &String::from_utf8_lossy(&rest)
    }

    pub(crate) fn wait_exit_code(mut self) -> i32 {
        self.child.wait().expect("wait").code().expect("a code")
    }
}
