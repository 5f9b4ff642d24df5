//! Closed-loop load generator. Each client has its own connection and overwrites its own key with
//! 256 bytes. One thread drives all clients, so the overhead is the same for skep and etcd.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::{grpc, json, wire};

/// Bytes of a value.
pub(crate) const VALUE_BYTES: usize = 256;

/// Response timeout, after which the run fails.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The client protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    /// skep's benchmark protocol: [`wire`].
    Frames,
    /// etcd's native gRPC API.
    Grpc,
    /// etcd's JSON gateway, with keep-alive.
    Json,
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct LoadResult {
    pub(crate) seconds: f64,
    /// Latency of each put, in microseconds, ascending.
    pub(crate) micros: Vec<u32>,
}

pub(crate) struct Client {
    stream: TcpStream,
    key: Vec<u8>,
    value: Vec<u8>,
    input: Vec<u8>,
    output: Vec<u8>,
    grpc: grpc::GrpcState,
    sent_at: Instant,
}

/// Measures puts for `duration`, after a warm-up of a tenth of that.
pub(crate) fn run(
    protocol: Protocol,
    to: SocketAddr,
    count: usize,
    duration: Duration,
) -> Result<LoadResult, String> {
    let describe = |error: &dyn std::fmt::Display| format!("{protocol:?} at {to}: {error}");
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).map_err(|e| describe(&e))?;
    let mut clients = Vec::new();
    for number in 0..count {
        let client = Client::new(protocol, to, number).map_err(|e| describe(&e))?;
        let event = EpollEvent::new(EpollFlags::EPOLLIN, u64::try_from(number).unwrap());
        epoll.add(&client.stream, event).map_err(|e| describe(&e))?;
        clients.push(client);
    }
    let start = Instant::now();
    let (from, until) = (start + duration / 10, start + duration + duration / 10);
    let mut micros = Vec::new();
    for client in &mut clients {
        client.put(protocol, start).map_err(|e| describe(&e))?;
    }
    let mut events = [EpollEvent::empty(); 128];
    loop {
        let wait = EpollTimeout::try_from(RESPONSE_TIMEOUT).unwrap();
        let ready = epoll.wait(&mut events, wait).map_err(|e| describe(&e))?;
        if ready == 0 {
            return Err(describe(&"timed out"));
        }
        for event in &events[..ready] {
            let client = &mut clients[usize::try_from(event.data()).unwrap()];
            if !client.receive(protocol).map_err(|e| describe(&e))? {
                continue;
            }
            let now = Instant::now();
            if now >= until {
                micros.sort_unstable();
                let seconds = (until - from).as_secs_f64();
                return Ok(LoadResult { seconds, micros });
            }
            if now >= from {
                let latency = now - client.sent_at;
                micros.push(u32::try_from(latency.as_micros()).unwrap_or(u32::MAX));
            }
            client.put(protocol, now).map_err(|e| describe(&e))?;
        }
    }
}

impl Client {
    fn new(protocol: Protocol, to: SocketAddr, number: usize) -> std::io::Result<Self> {
        let stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        let mut client = Self {
            stream,
            key: format!("client-{number}").into_bytes(),
            value: vec![b'v'; VALUE_BYTES],
            input: Vec::new(),
            output: Vec::new(),
            grpc: grpc::GrpcState::default(),
            sent_at: Instant::now(),
        };
        if protocol == Protocol::Grpc {
            client.stream.write_all(&grpc::preface())?;
        }
        client.stream.set_nonblocking(true)?;
        Ok(client)
    }

    /// Sends the next put. The request is much smaller than the socket buffer.
    fn put(&mut self, protocol: Protocol, now: Instant) -> std::io::Result<()> {
        self.sent_at = now;
        self.output.clear();
        match protocol {
            Protocol::Frames => {
                let mut body = vec![u8::try_from(self.key.len()).unwrap()];
                body.extend_from_slice(&self.key);
                body.extend_from_slice(&self.value);
                wire::encode_frame(&mut self.output, wire::SET, &body);
            }
            Protocol::Grpc => self.grpc.put(&mut self.output, &self.key, &self.value),
            Protocol::Json => json::put(&mut self.output, &self.key, &self.value),
        }
        self.stream.write_all(&self.output)
    }

    /// Reads available data. Returns true once the response is complete.
    fn receive(&mut self, protocol: Protocol) -> Result<bool, String> {
        let mut buffer = [0; 4096];
        match self.stream.read(&mut buffer) {
            Ok(0) => return Err("the connection was closed".to_owned()),
            Ok(count) => self.input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error.to_string()),
        }
        let (used, done) = match protocol {
            Protocol::Frames => match wire::decode_frame(&self.input) {
                None => (0, false),
                Some((&[wire::OK], used)) => (used, true),
                Some((body, _)) => return Err(String::from_utf8_lossy(body).into_owned()),
            },
            Protocol::Grpc => {
                self.output.clear();
                let parsed = self.grpc.parse_frames(&self.input, &mut self.output)?;
                self.stream.write_all(&self.output).map_err(|e| e.to_string())?;
                parsed
            }
            Protocol::Json => json::parse_response(&self.input)?,
        };
        self.input.drain(..used);
        Ok(done)
    }
}
