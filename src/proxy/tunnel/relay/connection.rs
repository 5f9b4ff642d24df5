//! One connection of the relay protocol, with its TLS session and framing.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};
use skep_base::id::NodeId;
use skep_model::protocol::peer::Caller;
use skep_model::protocol::relay::{FRAME_BYTES, Frame, REQUEST_PREFIX};

use super::Purpose;
use crate::tunnel::credentials::TunnelCredentials;

/// How often a connection is read before it yields to other events.
pub(super) const READS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: TcpStream,
    pub(super) purpose: Purpose,
    /// When the connection times out.
    pub(super) deadline: u64,
    /// When an uplink was accepted.
    pub(super) accepted_at: Option<u64>,
    /// When an uplink sends its next ping.
    pub(super) ping_at: Option<u64>,
    /// The TCP handshake is complete.
    connected: bool,
    /// Limits its own output buffer, so a peer that stops reading makes [`Self::send`] fail.
    tls: Option<Box<rustls::Connection>>,
    /// The first `filled` bytes of the next frame.
    partial: [u8; FRAME_BYTES],
    filled: usize,
}

impl Connection {
    pub(super) fn new(socket: OwnedFd, purpose: Purpose, deadline: u64) -> Self {
        Self {
            socket: socket.into(),
            purpose,
            deadline,
            accepted_at: None,
            ping_at: None,
            connected: purpose == Purpose::Unauthenticated,
            tls: None,
            partial: [0; FRAME_BYTES],
            filled: 0,
        }
    }

    pub(super) const fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Prepares a TLS session with `relay` that sends `request` after its handshake.
    pub(super) fn start_client(
        &mut self,
        credentials: &TunnelCredentials,
        relay: NodeId,
        request: Frame,
    ) -> io::Result<()> {
        let name = ServerName::try_from(format!("n{relay}")).map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::clone(&credentials.client), name);
        let tls = self.tls.insert(Box::new(tls.map_err(io::Error::other)?.into()));
        tls.writer().write_all(&request.encode())
    }

    pub(super) fn start_server(&mut self, credentials: &TunnelCredentials) -> io::Result<()> {
        let tls = ServerConnection::new(Arc::clone(&credentials.server));
        self.tls = Some(Box::new(tls.map_err(io::Error::other)?.into()));
        Ok(())
    }

    /// The authenticated peer, if it is a cluster member.
    pub(super) fn peer(&self, credentials: &TunnelCredentials) -> Option<Caller> {
        credentials.verify(self.tls.as_ref()?.peer_certificates())
    }

    /// Whether the TCP handshake is complete. When it completes, a TLS client sends its prefix.
    pub(super) fn is_connected(&mut self) -> io::Result<bool> {
        if !self.connected {
            if let Some(err) = self.socket.take_error()? {
                return Err(err);
            }
            self.connected = self.socket.peer_addr().is_ok();
            if self.connected && self.has_tls() {
                self.socket.write_all(&[REQUEST_PREFIX])?;
            }
        }
        Ok(self.connected)
    }

    /// Sends a frame, buffering it if the socket is full.
    pub(super) fn send(&mut self, frame: Frame) -> io::Result<()> {
        let tls = self.tls.as_mut().ok_or(ErrorKind::NotConnected)?;
        tls.writer().write_all(&frame.encode())?;
        self.flush()
    }

    /// Whether all output has been written.
    pub(super) fn is_flushed(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| !tls.wants_write())
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            if unless_blocked(tls.write_tls(&mut self.socket))?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Advances the handshake and returns the next frame. Returns `None` if the socket is empty or
    /// `budget`, the number of reads allowed, reaches zero.
    pub(super) fn receive(&mut self, budget: &mut usize) -> io::Result<Option<Frame>> {
        loop {
            self.flush()?;
            let Some(tls) = &mut self.tls else { return Ok(None) };
            match unless_blocked(tls.reader().read(&mut self.partial[self.filled..]))? {
                Some(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Some(bytes) => self.filled += bytes,
                None if *budget == 0 => return Ok(None),
                None => {
                    *budget -= 1;
                    match unless_blocked(tls.read_tls(&mut self.socket))? {
                        None => return Ok(None),
                        Some(0) => return Err(ErrorKind::UnexpectedEof.into()),
                        Some(_) => tls.process_new_packets().map_err(io::Error::other)?,
                    };
                }
            }
            if self.filled == FRAME_BYTES {
                self.filled = 0;
                return Ok(Some(Frame::decode(self.partial)));
            }
        }
    }
}

/// The bytes transferred, or `None` if the call would block.
pub(super) fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(err) if err.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}
