//! Admits only requests that have a known `Host` header and the token.
//!
//! The token is the first segment of every path. A cookie is unsuitable, because browsers send it to
//! every port of the host. The `Host` check stops DNS rebinding, in which a web site points its own
//! name at this server.

use std::net::IpAddr;

use aws_lc_rs::hmac;

use super::http::{Refusal, Request};
use crate::error::{CliError, plain};

const UNKNOWN_HOST: Refusal = Refusal {
    status: "421 Misdirected Request",
    message: "Unknown Host header. Use an IP address, or start skep dashboard with --allow-host NAME.",
};

const WRONG_TOKEN: Refusal = Refusal {
    status: "403 Forbidden",
    message: "The token is missing or wrong. Open the URL that skep dashboard printed; it changes \
              at each start.",
};

/// 128 random bits in hexadecimal.
pub(super) fn new_token() -> Result<String, CliError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| plain(format!("cannot generate a token: {error}")))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

#[derive(Debug)]
pub(super) struct Guard {
    /// The token is checked through its HMAC, which the library compares in constant time.
    key: hmac::Key,
    tag: hmac::Tag,
    /// The accepted host names.
    names: Vec<String>,
    is_loopback: bool,
}

impl Guard {
    pub(super) fn new(
        token: &str,
        listen_ip: IpAddr,
        hostname: &str,
        allowed_hosts: &[String],
    ) -> Result<Self, CliError> {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if let Some(name) =
            allowed_hosts.iter().find(|it| it.is_empty() || !it.chars().all(is_valid))
        {
            return Err(plain(format!(
                "invalid --allow-host {name:?}: expected a host name without a scheme or port"
            )));
        }
        let is_loopback = listen_ip.is_loopback();
        let mut names = [allowed_hosts, &["localhost".to_owned()]].concat();
        if !is_loopback {
            names.extend([hostname.to_owned(), format!("{hostname}.local")]);
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
        Ok(Self { tag: hmac::sign(&key, token.as_bytes()), key, names, is_loopback })
    }

    /// Returns the path after the token: empty, or starting with `/`.
    pub(super) fn admit<'a>(&self, request: &'a Request) -> Result<&'a str, Refusal> {
        if !self.accepts_host(&request.host) {
            return Err(UNKNOWN_HOST);
        }
        let path = request.path.strip_prefix('/').ok_or(WRONG_TOKEN)?;
        let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        hmac::verify(&self.key, token.as_bytes(), self.tag.as_ref())
            .map_err(|_mismatch| WRONG_TOKEN)?;
        Ok(rest)
    }

    /// Ignores the port, which a tunnel may change.
    fn accepts_host(&self, host: &str) -> bool {
        let name = match host.rsplit_once(':') {
            Some((name, port)) if port.parse::<u16>().is_ok() => name,
            Some(_) | None => host,
        };
        let unbracketed = name.strip_circumfix('[', ']');
        let ip = unbracketed.unwrap_or(name).parse::<IpAddr>();
        ip.is_ok_and(|ip| ip.is_loopback() || !self.is_loopback)
            || self.names.iter().any(|known| known.eq_ignore_ascii_case(name))
    }
}
