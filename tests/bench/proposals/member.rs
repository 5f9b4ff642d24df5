//! One member: the production manager and log, wired as in the daemon (one event loop, one log
//! thread), with plain TCP instead of the manager RPC.
//!
//! Each iteration reads inputs, steps the manager, sends messages, passes writes to the log thread
//! as one batch, and sends responses.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{ClusterId, NodeId, RequestId};
use skep_base::rng::Rng;
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::manager::Manager;
use skep_logic::manager::io::{Config, Input, Output};
use skep_model::node::{NodeDescription, Role};
use skep_os::clock::Clock;
use skep_os::disk::wal::WalStats;
use skep_os::disk::{Wal, load_or_create_key};
use skep_os::entropy;
use skep_raft::codec;
use skep_raft::io::{Recovered, Ticket, Timing, Write as LogWrite};

use super::log::{LogRequest, LogThread};
use super::wire::{self, MemberStats};

/// As in `daemon::lifecycle::node`.
const SNAPSHOT_AFTER_BYTES: u64 = 4 << 20;

/// Bytes before the payload of a message between members: its last four are the length.
const HEADER_BYTES: usize = 8;

/// Send buffer limit per peer. Messages beyond it are dropped, which Raft tolerates.
const UNSENT_BYTES_MAX: usize = 16 << 20;

/// How long the members wait for each other at the start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const READ_BYTES: usize = 64 << 10;

const WAKER_TOKEN: u64 = 0;
const PEER_LISTENER_TOKEN: u64 = 1;
const CLIENT_LISTENER_TOKEN: u64 = 2;
const FIRST_CONNECTION_TOKEN: u64 = 3;

/// Command-line options of a member.
pub(crate) struct Options {
    /// 1, 2, …
    pub(crate) id: u128,
    /// Whether this member bootstraps the cluster.
    pub(crate) bootstraps: bool,
    pub(crate) dir: PathBuf,
    /// Listen address for clients.
    pub(crate) clients: SocketAddr,
    /// All members, this one included, by id.
    pub(crate) peers: Vec<SocketAddr>,
}

enum Remote {
    /// A peer that has not sent its id yet.
    UnidentifiedPeer,
    Peer(NodeId),
    Client,
}

struct Connection {
    stream: TcpStream,
    remote: Remote,
    input: Vec<u8>,
    output: Vec<u8>,
}

struct Member {
    clock: Clock,
    manager: Manager,
    log: LogThread,
    epoll: Epoll,
    connections: BTreeMap<u64, Connection>,
    next_token: u64,
    /// The token of the outgoing connection to each peer.
    peer_tokens: BTreeMap<NodeId, u64>,
    request_ids: Rng,
    waiting: BTreeMap<RequestId, u64>,
    inputs: Vec<Input>,
    writes: Vec<(Ticket, LogWrite)>,
    stats: WalStats,
    buffer: Vec<u8>,
}

/// Runs until it is killed.
pub(crate) fn run(options: &Options) -> ! {
    let clock = Clock::new();
    std::fs::create_dir_all(&options.dir).unwrap();
    let key = load_or_create_key(&options.dir).unwrap();
    let (wal, _empty) = Wal::open(&options.dir, &key).unwrap();
    let config = Config {
        node: NodeId::new(options.id),
        cluster: ClusterId::new(1),
        seed: entropy::bytes32().unwrap(),
        report_batch: Span::from_millis(100),
        snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        advertise: "127.0.0.1".to_owned(),
        feature_level: OLDEST_LEVEL,
        timing: Timing::default(),
    };
    let manager = Manager::new(config, Recovered::default(), clock.now()).unwrap();
    let log = LogThread::start(wal);
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).unwrap();
    let local_address = options.peers[usize::try_from(options.id - 1).unwrap()];
    let listeners = [
        (PEER_LISTENER_TOKEN, listen(local_address)),
        (CLIENT_LISTENER_TOKEN, listen(options.clients)),
    ];
    for (token, listener) in &listeners {
        epoll.add(listener, EpollEvent::new(EpollFlags::EPOLLIN, *token)).unwrap();
    }
    epoll.add(log.waker.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, WAKER_TOKEN)).unwrap();
    let mut member = Member {
        clock,
        manager,
        log,
        epoll,
        connections: BTreeMap::new(),
        next_token: FIRST_CONNECTION_TOKEN,
        peer_tokens: BTreeMap::new(),
        request_ids: Rng::from_entropy(entropy::bytes32().unwrap()),
        waiting: BTreeMap::new(),
        inputs: Vec::new(),
        writes: Vec::new(),
        stats: WalStats::default(),
        buffer: vec![0; READ_BYTES],
    };
    member.connect_peers(options);
    if options.bootstraps {
        let description = description(options.id);
        let mut outputs = Vec::new();
        member.manager.bootstrap(member.clock.now(), description, &mut outputs);
        member.perform(outputs);
    }
    let [peers, clients] = listeners;
    loop {
        member.poll_once(&peers.1, &clients.1);
    }
}

fn listen(at: SocketAddr) -> TcpListener {
    let listener = TcpListener::bind(at).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

fn description(id: u128) -> NodeDescription {
    NodeDescription { hostname: format!("member{id}"), ..NodeDescription::default() }
}

impl Member {
    /// Connects to all others, which start at the same time.
    fn connect_peers(&mut self, options: &Options) {
        let deadline = Instant::now() + START_TIMEOUT;
        for (id, at) in (1..).zip(&options.peers).filter(|(id, _)| *id != options.id) {
            let mut stream = loop {
                match TcpStream::connect(at) {
                    Ok(stream) => break stream,
                    Err(error) => {
                        assert!(Instant::now() < deadline, "member {id} at {at}: {error}")
                    }
                }
                std::thread::sleep(Duration::from_millis(20));
            };
            stream.write_all(&options.id.to_le_bytes()).unwrap();
            let peer = NodeId::new(id);
            let token = self.register(stream, Remote::Peer(peer));
            self.peer_tokens.insert(peer, token);
            self.inputs.push(Input::Reachable { peer });
        }
    }

    fn register(&mut self, stream: TcpStream, remote: Remote) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        stream.set_nonblocking(true).unwrap();
        stream.set_nodelay(true).unwrap();
        let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
        self.epoll.add(&stream, EpollEvent::new(flags, token)).unwrap();
        self.connections
            .insert(token, Connection { stream, remote, input: Vec::new(), output: Vec::new() });
        token
    }

    fn poll_once(&mut self, peers: &TcpListener, clients: &TcpListener) {
        let mut events = [EpollEvent::empty(); 256];
        let count = self.epoll.wait(&mut events, self.timeout()).unwrap_or(0);
        for event in &events[..count] {
            match event.data() {
                WAKER_TOKEN => self.read_log_progress(),
                PEER_LISTENER_TOKEN => self.accept(peers, || Remote::UnidentifiedPeer),
                CLIENT_LISTENER_TOKEN => self.accept(clients, || Remote::Client),
                token => self.serve(token),
            }
        }
        let now = self.clock.now();
        if self.manager.deadline().is_some_and(|at| at <= now.mono) {
            self.inputs.push(Input::Tick);
        }
        let mut outputs = Vec::new();
        for input in std::mem::take(&mut self.inputs) {
            self.manager.step(now, input, &mut outputs);
        }
        self.perform(outputs);
    }

    /// The epoll timeout, rounded up to milliseconds. Infinite if there is no deadline.
    fn timeout(&self) -> EpollTimeout {
        if !self.inputs.is_empty() {
            return EpollTimeout::ZERO;
        }
        let Some(at) = self.manager.deadline() else { return EpollTimeout::NONE };
        let remaining_ms = at.since(self.clock.now().mono).0.div_ceil(1_000);
        EpollTimeout::try_from(remaining_ms.min(60_000)).unwrap()
    }

    fn read_log_progress(&mut self) {
        let _wakeups = self.log.waker.read();
        let progress = self.log.progress();
        self.stats = progress.stats;
        self.inputs.extend(progress.ticket.map(|ticket| Input::Persisted { ticket }));
        self.inputs.extend(progress.snapshot.map(|index| Input::SnapshotSaved { index }));
    }

    fn accept(&mut self, listener: &TcpListener, remote: impl Fn() -> Remote) {
        while let Ok((stream, _from)) = listener.accept() {
            self.register(stream, remote());
        }
    }

    /// Flushes pending output and reads available input.
    fn serve(&mut self, token: u64) {
        let Some(mut connection) = self.connections.remove(&token) else { return };
        send(&mut connection);
        loop {
            match connection.stream.read(&mut self.buffer) {
                Ok(0) => {
                    return assert!(
                        matches!(connection.remote, Remote::Client),
                        "a peer disconnected"
                    );
                }
                Ok(count) => {
                    connection.input.extend_from_slice(&self.buffer[..count]);
                    if count < self.buffer.len() {
                        break;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => {
                    return assert!(matches!(connection.remote, Remote::Client), "{error}");
                }
            }
        }
        let used = self.parse_frames(token, &mut connection);
        connection.input.drain(..used);
        self.connections.insert(token, connection);
    }

    /// Turns whole frames into inputs; returns how many bytes they took.
    fn parse_frames(&mut self, token: u64, connection: &mut Connection) -> usize {
        let mut used = 0;
        if let (Remote::UnidentifiedPeer, Some(id)) =
            (&connection.remote, connection.input.first_chunk())
        {
            connection.remote = Remote::Peer(NodeId::new(u128::from_le_bytes(*id)));
            used = 16;
        }
        match connection.remote {
            Remote::UnidentifiedPeer => {}
            Remote::Peer(from) => {
                while let Some(frame) = message(&connection.input[used..]) {
                    used += frame.len();
                    let message = codec::decode_message(frame).unwrap();
                    self.inputs.push(Input::Peer { from, message });
                }
            }
            Remote::Client => {
                while let Some((body, bytes)) = wire::decode_frame(&connection.input[used..]) {
                    used += bytes;
                    match command(body) {
                        Some(command) => {
                            let request = RequestId::new(self.request_ids.next_u128());
                            self.waiting.insert(request, token);
                            self.inputs.push(Input::Command { request, command });
                        }
                        None => {
                            wire::encode_frame(
                                &mut connection.output,
                                wire::OK,
                                &self.local_stats().encode(),
                            );
                            send(connection);
                        }
                    }
                }
            }
        }
        used
    }

    fn local_stats(&self) -> MemberStats {
        let raft = self.manager.raft();
        let WalStats { bytes, syncs, appends } = self.stats;
        let is_leader = u64::from(self.manager.is_leader());
        let voters = u64::try_from(raft.members().voters.len()).unwrap();
        MemberStats { is_leader, voters, commit: raft.commit(), bytes, syncs, appends }
    }

    /// Sends messages before writing the log, because replication takes longer.
    fn perform(&mut self, outputs: Vec<Output>) {
        let mut touched = Vec::new();
        let mut responses = Vec::new();
        let mut snapshots = Vec::new();
        for output in outputs {
            match output {
                Output::Persist { ticket, write, urgent: _ } => self.writes.push((ticket, write)),
                Output::SaveSnapshot { snapshot } => snapshots.push(snapshot),
                Output::Send { to, message } => {
                    let Some(token) = self.peer_tokens.get(&to) else { continue };
                    let Some(connection) = self.connections.get_mut(token) else { continue };
                    if connection.output.len() < UNSENT_BYTES_MAX {
                        connection.output.extend(codec::encode_message(&message).unwrap());
                        touched.push(*token);
                    }
                }
                Output::Reply { request, reply } => {
                    if let Some(token) = self.waiting.remove(&request) {
                        responses.push((token, reply.map(drop)));
                    }
                }
                Output::Leader { term, leader } => eprintln!("term {term}: leader {leader:?}"),
                Output::Assign { .. } | Output::Mesh { .. } => {}
                Output::Removed => panic!("this member was removed"),
                Output::Fatal { reason } => panic!("{reason}"),
            }
        }
        touched.dedup();
        for token in touched {
            self.connections.get_mut(&token).into_iter().for_each(send);
        }
        if !self.writes.is_empty() {
            self.log.submit(LogRequest::Batch(std::mem::take(&mut self.writes)));
        }
        snapshots.into_iter().for_each(|snapshot| self.log.submit(LogRequest::Snapshot(snapshot)));
        for (token, reply) in responses {
            let Some(connection) = self.connections.get_mut(&token) else { continue };
            match reply {
                Ok(()) => wire::encode_frame(&mut connection.output, wire::OK, &[]),
                Err(error) => {
                    wire::encode_frame(
                        &mut connection.output,
                        wire::REFUSED,
                        error.to_string().as_bytes(),
                    );
                }
            }
            send(connection);
        }
    }
}

/// Writes pending output until the socket would block.
fn send(connection: &mut Connection) {
    let mut sent = 0;
    while sent < connection.output.len() {
        match connection.stream.write(&connection.output[sent..]) {
            Ok(count) => sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => {
                assert!(matches!(connection.remote, Remote::Client), "{error}");
                sent = connection.output.len();
            }
        }
    }
    connection.output.drain(..sent);
}

/// The first message, if it is complete.
fn message(bytes: &[u8]) -> Option<&[u8]> {
    let (header, _rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [.., a, b, c, d] = *header;
    let length = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap();
    assert!(length <= codec::MESSAGE_FRAME_BYTES_MAX, "a message of {length} bytes");
    bytes.get(..HEADER_BYTES + length)
}

/// Decodes a client request. `None` is a request for statistics.
fn command(body: &[u8]) -> Option<Command> {
    let (request_type, rest) = body.split_first().unwrap();
    match *request_type {
        wire::SET => {
            let (length, rest) = rest.split_first().unwrap();
            let (name, payload) = rest.split_at(usize::from(*length));
            let name = String::from_utf8(name.to_vec()).unwrap();
            let payload = payload.to_vec();
            Some(Command::SetResource { kind: "bench".to_owned(), name, payload })
        }
        wire::ADD => {
            let (id, address) = rest.split_first_chunk().unwrap();
            let id = u128::from_le_bytes(*id);
            Some(Command::AddNode {
                id: NodeId::new(id),
                description: Box::new(description(id)),
                role: Role::Manager,
                address: "127.0.0.1".to_owned(),
                manager: Some(String::from_utf8(address.to_vec()).unwrap()),
            })
        }
        wire::STATS => None,
        other => panic!("unknown request type {other}"),
    }
}
