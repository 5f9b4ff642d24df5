//! Exercises encryption and decompression on the target CPU: WAL recovery, TLS between two
//! processes, and image unpacking.
//!
//! A user-mode emulator exposes too little of the kernel to run the daemon, and full-system
//! emulators have newer CPUs, which select different cipher code. `release.sh` builds this like the
//! release binary and runs it as `processor DIR IMAGE`.

#![allow(
    unsafe_code,
    clippy::exit,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "test: performs I/O, forks and panics on errors"
)]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};
use skep_base::encoding::wire::{Entry, LogRecord};
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;
use skep_host::images::{ImageStore, Limits, RegistryConfig, host_platform};
use skep_host::peers::{Clocks, Endpoint, ExpectedPeer, Listener};
use skep_host::pki::{Authority, Credentials, NodeKey, SigningRequest, Trust};
use skep_model::node::Role;
use skep_model::protocol::peer::Call;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};
use skep_os::disk::{LogKey, Wal};

/// After 2038.
const NOW: Wall = Wall(70 * 365 * 86_400_000_000);

fn main() {
    let args: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [dir, image] = &args[..] else { panic!("usage: processor DIR IMAGE") };
    // The order matters: forking is only safe while the process has a single thread.
    check_wal_recovery(dir);
    println!("log recovered");
    tls_handshake_between_processes();
    println!("TLS between two processes");
    check_image_unpack(&dir.join("images"), image);
    println!("image unpacked");
}

/// Runs `child` in a forked process and returns its exit status.
fn run_forked(child: impl FnOnce(), parent: impl FnOnce()) -> WaitStatus {
    // SAFETY: there is no other thread yet.
    match unsafe { fork() }.unwrap() {
        ForkResult::Child => {
            child();
            std::process::exit(0);
        }
        ForkResult::Parent { child } => {
            parent();
            waitpid(child, None).unwrap()
        }
    }
}

fn check_wal_recovery(dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    let key = LogKey::new([3; 32]);
    let entry = |index: u64| Entry { term: 1, index, data: format!("entry {index}").into_bytes() };
    let status = run_forked(
        || {
            let (mut wal, _) = Wal::open(dir, &key).unwrap();
            for index in 1..=100 {
                wal.append(&[LogRecord::Entry(entry(index))]).unwrap();
            }
            std::process::abort();
        },
        || {},
    );
    assert!(matches!(status, WaitStatus::Signaled(_, Signal::SIGABRT, _)), "{status:?}");
    let (_, recovered) = Wal::open(dir, &key).unwrap();
    assert_eq!(recovered.entries, (1..=100).map(entry).collect::<Vec<_>>());
}

/// Unpacks an image with a gzip and a zstd layer. The output must match the image's digests.
fn check_image_unpack(dir: &Path, image: &Path) {
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    let config = RegistryConfig { limits, ..RegistryConfig::default() };
    let store = ImageStore::open(dir, host_platform(), config).unwrap();
    store.load(fs::File::open(image).unwrap(), &mut |_| {}).unwrap();
    let layers = store.layers(&store.resolve("packed:1").unwrap()).unwrap();
    let [upper, lower] = &layers[..] else { panic!("two layers: {layers:?}") };
    for file in [upper.join("zstd"), lower.join("gzip")] {
        assert!(fs::metadata(&file).unwrap().len() > 100_000, "{file:?}");
    }
}

fn endpoint(authority: &Authority, node: u128, role: Role) -> Endpoint {
    let key = NodeKey::generate().unwrap();
    let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
    let validity = Validity::from_base(NOW, CERTIFICATE_LIFETIME);
    let certificate = authority.issue(&request, NodeId::new(node), role, validity).unwrap();
    let roots = vec![authority.root().clone()];
    let credentials = Credentials::new(key, certificate, roots.clone(), NOW).unwrap();
    let clocks = Clocks { system: Arc::new(|| NOW), build: NOW };
    Endpoint::new(&credentials, Trust::new(roots).unwrap(), clocks).unwrap()
}

fn tls_handshake_between_processes() {
    let authority = Authority::generate(ClusterId::new(1), NOW).unwrap();
    let manager = endpoint(&authority, 1, Role::Manager);
    let worker = endpoint(&authority, 2, Role::Worker);
    let (read, mut write) = std::io::pipe().unwrap();
    let status = run_forked(
        || {
            let mut address = String::new();
            BufReader::new(read).read_line(&mut address).unwrap();
            let call = worker.dial(
                address.trim().parse().unwrap(),
                ExpectedPeer::AnyManager,
                Call::Session,
            );
            assert_eq!(smol::block_on(call).unwrap().server.identity.node, NodeId::new(1));
        },
        || {
            let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let listener = Listener::bind(any, manager).unwrap();
            writeln!(write, "{}", listener.address().unwrap()).unwrap();
            let accepted = smol::block_on(async {
                listener.accept().await.handshake().await.unwrap().welcome().await
            });
            accepted.unwrap();
        },
    );
    assert!(matches!(status, WaitStatus::Exited(_, 0)), "{status:?}");
}
