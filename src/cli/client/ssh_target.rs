//! Parses `ssh://[USER@]HOST[:PORT][/SOCKET]`.
//!
//! **Invariant:** no part can be taken for an option of ssh or for shell syntax. ssh passes the user
//! and host to the shell commands of its configuration, and the socket to the remote shell.

use std::net::Ipv6Addr;

/// The node and socket that an `ssh://` host names.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SshTarget {
    user: Option<String>,
    host: String,
    port: Option<u16>,
    /// `None` for the node's default socket.
    socket: Option<String>,
}

impl SshTarget {
    /// Parses the text after `ssh://`. The error never repeats it, as it may contain a password.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (authority, socket) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, address) = match authority.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, authority),
        };
        if user.is_some_and(|user| user.contains(':')) {
            return Err("it must not contain a password; use a key, or let ssh prompt for it");
        } else if user.is_some_and(|user| !is_word(user, "@")) {
            return Err("USER may contain letters, digits and . _ - @, and must not start with -");
        }
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, Some(port)),
            _ => (address, None),
        };
        let bracketed = host.strip_circumfix('[', ']');
        if !bracketed.map_or(is_word(host, ""), |address| address.parse::<Ipv6Addr>().is_ok()) {
            return Err("HOST must be a host name, an IPv4 address or an IPv6 address in brackets");
        }
        let parse_port = |port: &str| port.parse().ok().filter(|port| *port != 0);
        let port = port.map(|port| parse_port(port).ok_or("PORT must be between 1 and 65535"));
        let socket = Some(socket).filter(|socket| socket.len() > 1);
        if socket.is_some_and(|socket| !is_word(socket, "/")) {
            return Err("SOCKET may contain letters, digits and . _ - /");
        }
        Ok(Self {
            user: user.map(str::to_owned),
            host: bracketed.unwrap_or(host).to_owned(),
            port: port.transpose()?,
            socket: socket.map(str::to_owned),
        })
    }

    /// The arguments of ssh that select the node. They end ssh's options.
    pub(super) fn destination(&self) -> Vec<String> {
        let user = self.user.iter().flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]);
        user.chain(port).chain(["--".to_owned(), self.host.clone()]).collect()
    }

    /// The command that the node's shell runs.
    pub(super) fn remote_command(&self) -> String {
        match &self.socket {
            Some(socket) => format!("skep --host unix://{socket} system dial-stdio"),
            None => "skep system dial-stdio".to_owned(),
        }
    }
}

/// Whether `text` has only letters, digits, `._-` and the characters in `extra`, and is no option.
fn is_word(text: &str, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra.contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_become_separate_arguments() {
        for (text, destination, flags) in [
            ("pi", "-- pi", ""),
            ("pi.lan/", "-- pi.lan", ""),
            ("me@corp@10.0.0.1:2222", "-l me@corp -p 2222 -- 10.0.0.1", ""),
            ("[fd00::1]", "-- fd00::1", ""),
            ("me@[::1]:22/run/a.sock", "-l me -p 22 -- ::1", "--host unix:///run/a.sock "),
        ] {
            let target = SshTarget::parse(text).unwrap();
            assert_eq!(target.destination().join(" "), destination);
            assert_eq!(target.remote_command(), format!("skep {flags}system dial-stdio"));
        }
    }

    #[test]
    fn options_and_shell_syntax_are_refused() {
        for (texts, reason) in [
            (&["", "me@", "-v", "a b", "$(id)", "pi;id", "::1", "[pi]", "pi?x=1"][..], "HOST"),
            (&["@pi", "-v@pi", "`id`@pi", "a%h@pi"], "USER"),
            (&["me:secret@pi"], "password"),
            (&["pi:", "pi:0", "pi:65536", "pi:ssh"], "PORT"),
            (&["pi/a b", "pi/a;id", "pi/$HOME", "pi/a\n"], "SOCKET"),
        ] {
            for text in texts {
                let error = SshTarget::parse(text).unwrap_err();
                assert!(error.contains(reason), "{text:?}: {error}");
            }
        }
    }
}
