//! Runs Debian's registry as a child process.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use super::TempDir;

/// Returns a loopback address unique to one registry, so that other tests and runs cannot take the
/// chosen port before the registry binds it.
fn unique_address() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed))
}

/// A registry on a free loopback port, killed on drop.
pub(super) struct Registry {
    child: Child,
    pub(super) address: SocketAddr,
    _dir: TempDir,
}

impl Registry {
    /// `extra` goes into its configuration.
    pub(super) fn start(extra: &str) -> Self {
        Self::start_at(&format!("{}:0", unique_address()), extra, "")
    }

    /// Starts on a free port of `address`. `http` is added to the configuration's `http` section.
    pub(super) fn start_at(address: &str, extra: &str, http: &str) -> Self {
        let dir = TempDir::new();
        let address = TcpListener::bind(address).unwrap().local_addr().unwrap();
        let config = dir.path("config.yml");
        let text = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage:\n  filesystem:\n    rootdirectory: {}\n\
             http:\n  addr: {address}\n{http}{extra}\n",
            dir.path("data").display()
        );
        fs::write(&config, text).unwrap();
        let child = Command::new("docker-registry")
            .args(["serve", &config.display().to_string()])
            .stdout(Stdio::null())
            .stderr(fs::File::create(dir.path("log")).unwrap())
            .spawn()
            .expect("docker-registry is needed by this test");
        let mut registry = Self { child, address, _dir: dir };
        let deadline = Instant::now() + Duration::from_secs(30);
        while TcpStream::connect(address).is_err() {
            assert!(registry.child.try_wait().unwrap().is_none(), "the registry exited");
            assert!(Instant::now() < deadline, "the registry does not listen");
            std::thread::sleep(Duration::from_millis(10));
        }
        registry
    }

    /// `ADDRESS:PORT/name`.
    pub(super) fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Copies an image with skopeo.
pub(super) fn copy(from: &str, to: &str, extra: &[&str]) {
    let base = ["copy", "--quiet", "--src-tls-verify=false", "--dest-tls-verify=false"];
    let args: Vec<&str> = base.iter().chain(extra).copied().chain([from, to]).collect();
    super::run("skopeo", &args);
}

/// Reads a file as text.
pub(super) fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}
