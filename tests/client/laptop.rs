//! A home directory in which the client runs, and a mock daemon for it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::json;

pub(crate) struct Laptop {
    pub(crate) home: PathBuf,
}

impl Laptop {
    pub(crate) fn new() -> Self {
        // On macOS, `TMPDIR` is too long for the address of a socket.
        let home = nix::unistd::mkdtemp("/tmp/skep-client-XXXXXX").unwrap();
        Self { home: home.canonicalize().unwrap() }
    }

    pub(crate) fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.home.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    /// Puts a shell script on the client's `PATH`.
    pub(crate) fn install(&self, name: &str, script: &str) {
        let path = self.write(&format!("bin/{name}"), &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    pub(crate) fn create_context(&self, name: &str, host: &str) {
        let meta = json!({"Name": name, "Metadata": {}, "Endpoints": {"docker": {"Host": host}}});
        self.write(&format!(".docker/contexts/meta/{name}-digest/meta.json"), &meta.to_string());
    }

    pub(crate) fn use_context(&self, name: &str) {
        self.write(".docker/config.json", &json!({"currentContext": name}).to_string());
    }

    /// The client with these arguments, which spaces separate.
    pub(crate) fn skep(&self, args: &str) -> Command {
        let program = std::env::var_os("SKEP_CLIENT");
        let mut command =
            Command::new(program.unwrap_or_else(|| env!("CARGO_BIN_EXE_skep_client").into()));
        command.env_clear().env("HOME", &self.home).env("PATH", self.home.join("bin"));
        command.env("XDG_RUNTIME_DIR", &self.home).current_dir(&self.home);
        command.args(args.split(' ')).stdin(Stdio::null());
        command
    }

    /// Serves each request on a thread of its own. Returns the value for `-H`.
    pub(crate) fn serve(&self, respond: impl Fn(Request) + Send + Clone + 'static) -> String {
        let path = self.home.join("skep.sock");
        let listener = UnixListener::bind(&path).unwrap();
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let respond = respond.clone();
                std::thread::spawn(move || respond(Request::read(socket.unwrap())));
            }
        });
        format!("unix://{}", path.display())
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.home).unwrap();
    }
}

pub(crate) struct Request {
    /// The method and the target, without the API's version: `GET /_ping`.
    pub(crate) line: String,
    pub(crate) body: Vec<u8>,
    pub(crate) socket: BufReader<UnixStream>,
}

impl Request {
    fn read(socket: UnixStream) -> Self {
        let mut socket = BufReader::new(socket);
        let head = Vec::from_iter(std::iter::from_fn(|| read_line(&mut socket)));
        let mut words = head[0].split(' ');
        let (method, target) = (words.next().unwrap(), words.next().unwrap());
        let path = target.strip_prefix("/v1.").map_or(target, |rest| &rest[2..]);
        let mut body = Vec::new();
        if let Some(length) = head.iter().find_map(|line| line.strip_prefix("content-length: ")) {
            socket.by_ref().take(length.parse().unwrap()).read_to_end(&mut body).unwrap();
        } else if head.iter().any(|line| line == "transfer-encoding: chunked") {
            while let size @ 1.. =
                u64::from_str_radix(&read_line(&mut socket).unwrap(), 16).unwrap()
            {
                socket.by_ref().take(size).read_to_end(&mut body).unwrap();
                assert_eq!(read_line(&mut socket), None);
            }
            assert_eq!(read_line(&mut socket), None);
        }
        Self { line: format!("{method} {path}"), body, socket }
    }

    /// `headers` has whole lines.
    pub(crate) fn respond(self, headers: &str, body: &[u8]) {
        let head = format!("HTTP/1.1 200 OK\r\n{headers}content-length: {}\r\n\r\n", body.len());
        self.socket.into_inner().write_all(&[head.as_bytes(), body].concat()).unwrap();
    }
}

/// `None` for an empty line.
fn read_line(socket: &mut impl BufRead) -> Option<String> {
    socket.lines().next().unwrap().ok().filter(|line| !line.is_empty())
}

/// Standard output of a command that must succeed.
#[track_caller]
pub(crate) fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub(crate) fn assert_fails(command: &mut Command, expected: &str) {
    let output = command.output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && message.contains(expected), "{command:?}: {message}");
}
