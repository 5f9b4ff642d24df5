//! The socket on 2377/udp with which the machines of a site find each other.
//!
//! A datagram that no key of the site file opens gets no response. An answer goes only to the source
//! of its question, and has the same size. A recent question is answered only once, and answers have a
//! rate limit. The replay of an older one reveals that a machine has the key, and nothing else. Enough
//! recorded questions can use up the limit, which silences a machine as a flood of its link would.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod private_file;
mod seal;

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use aws_lc_rs::aead::NONCE_LEN;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_model::address::RPC_PORT;
use skep_model::site::file::SiteKey;
use skep_model::site::{Answer, Instance, Message, Question, Standing};

use self::seal::{DATAGRAM_BYTES, Sealer};
use crate::net::address;

/// In each [`RATE_WINDOW`], at most [`ASKERS_MAX`] daemons get [`ANSWERS_MAX`] answers each. Further
/// questions are dropped.
const RATE_WINDOW: Duration = Duration::from_secs(1);
const ASKERS_MAX: usize = 32;
const ANSWERS_MAX: u8 = 12;

/// The nonces of this many answered questions are kept. A further one replaces the oldest.
const NONCES_MAX: usize = 256;

/// A message that one of the keys has opened.
#[derive(Debug)]
pub enum Received {
    Question(Asker),
    Answer(Ipv4Addr, Answer),
}

/// A question within the rate limit, with what its answer needs.
#[derive(Debug)]
pub struct Asker {
    question: Question,
    source: SocketAddrV4,
    key: usize,
}

#[derive(Debug)]
pub struct SiteSocket {
    socket: UdpSocket,
    keys: Vec<Sealer>,
    instance: Instance,
    limit: RateLimit,
}

impl SiteSocket {
    /// # Errors
    /// If the port is in use.
    pub fn open(keys: &[SiteKey], instance: Instance) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, RPC_PORT))?;
        socket.set_broadcast(true)?;
        socket.set_nonblocking(true)?;
        let keys = keys.iter().map(Sealer::new).collect();
        Ok(Self { socket, keys, instance, limit: RateLimit::new(Instant::now()) })
    }

    /// Sends a question under each key, to each LAN and to these addresses.
    pub fn ask(&self, question: Question, addresses: &[Ipv4Addr]) {
        for target in address::broadcast_addresses().iter().chain(addresses) {
            for key in &self.keys {
                self.send(key, &Message::Question(question), SocketAddrV4::new(*target, RPC_PORT));
            }
        }
    }

    pub fn answer(&self, Asker { question, source, key }: &Asker, standing: Standing) {
        let (from, asker) = (self.instance, source.ip().octets());
        let answer = Answer { from, challenge: question.challenge, asker, standing };
        self.send(&self.keys[*key], &Message::Answer(answer), *source);
    }

    /// A failure is like a lost datagram, as while the network is not up yet.
    fn send(&self, key: &Sealer, message: &Message, target: SocketAddrV4) {
        let sent = key.seal(message).and_then(|datagram| self.socket.send_to(&datagram, target));
        log_err!(debug, sent, "cannot send a site message to {target}");
    }

    /// Waits for one datagram. `None` after the timeout, and for a datagram that is dropped.
    pub fn receive(&mut self, timeout: Option<Duration>) -> Option<Received> {
        // `poll` rounds down to milliseconds.
        let timeout = timeout.map_or(PollTimeout::NONE, |timeout| {
            PollTimeout::try_from(timeout + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
        });
        poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], timeout).ok()?;
        // The extra byte reveals a datagram that is too long.
        let mut buffer = [0; DATAGRAM_BYTES + 1];
        let (length, SocketAddr::V4(source)) = self.socket.recv_from(&mut buffer).ok()? else {
            return None;
        };
        let mut keys = self.keys.iter().enumerate();
        match keys.find_map(|(index, key)| Some((index, key.open(&buffer[..length])?)))? {
            (_, Message::Answer(answer)) => Some(Received::Answer(*source.ip(), answer)),
            (key, Message::Question(question)) => {
                let nonce = *buffer.first_chunk()?;
                let is_due = question.from != self.instance
                    && self.limit.admit(Instant::now(), question.from, nonce);
                is_due.then_some(Received::Question(Asker { question, source, key }))
            }
        }
    }
}

#[derive(Debug)]
struct RateLimit {
    window_start: Instant,
    answers: BTreeMap<Instance, u8>,
    nonces: VecDeque<[u8; NONCE_LEN]>,
}

impl RateLimit {
    const fn new(now: Instant) -> Self {
        Self { window_start: now, answers: BTreeMap::new(), nonces: VecDeque::new() }
    }

    fn admit(&mut self, now: Instant, asker: Instance, nonce: [u8; NONCE_LEN]) -> bool {
        if self.nonces.contains(&nonce) {
            return false;
        }
        if now.duration_since(self.window_start) >= RATE_WINDOW {
            self.window_start = now;
            self.answers.clear();
        }
        if self.answers.len() >= ASKERS_MAX && !self.answers.contains_key(&asker) {
            return false;
        }
        let answers = self.answers.entry(asker).or_default();
        if *answers == ANSWERS_MAX {
            return false;
        }
        *answers += 1;
        if self.nonces.len() == NONCES_MAX {
            self.nonces.pop_front();
        }
        self.nonces.push_back(nonce);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_gets_no_answer_and_new_questions_have_a_limit() {
        let now = Instant::now();
        let mut limit = RateLimit::new(now);
        let mut admit = |now, asker, nonce| limit.admit(now, asker, [nonce; NONCE_LEN]);
        assert_eq!((0..100).filter(|_| admit(now, 1, 0)).count(), 1);
        assert_eq!((1..100).filter(|it| admit(now, 1, *it)).count(), usize::from(ANSWERS_MAX) - 1);
        assert_eq!((100..200).filter(|it| admit(now, (*it).into(), *it)).count(), ASKERS_MAX - 1);
        assert!(admit(now + RATE_WINDOW, 1, 200) && !admit(now + RATE_WINDOW, 1, 0));
    }
}
