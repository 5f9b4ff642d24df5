//! Finds a name in `/etc/hosts`. The file is read line by line, because it may be a large
//! blocklist.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The addresses of `name`. `localhost` and its subdomains need no entry (RFC 6761, section 6.3).
pub(super) fn lookup(name: &str) -> Vec<IpAddr> {
    let name = name.trim_end_matches('.');
    let found = File::open("/etc/hosts").map(|file| find(BufReader::new(file), name));
    let found = found.unwrap_or_default();
    let is_localhost =
        name.rsplit('.').next().is_some_and(|it| it.eq_ignore_ascii_case("localhost"));
    if found.is_empty() && is_localhost {
        return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    found
}

fn find(file: impl BufRead, name: &str) -> Vec<IpAddr> {
    let address = |line: Vec<u8>| {
        let line = String::from_utf8_lossy(&line);
        let mut fields = line.split('#').next()?.split_whitespace();
        let ip = fields.next()?.parse().ok()?;
        fields.any(|it| it.trim_end_matches('.').eq_ignore_ascii_case(name)).then_some(ip)
    };
    file.split(b'\n').map_while(Result::ok).filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_names_and_aliases_outside_comments() {
        let file = b"# caf\xe9\n10.0.0.1 other # hub\njunk hub\n10.0.0.2\tnas HUB.\r\nfd00::2 hub";
        assert_eq!(format!("{:?}", find(&file[..], "hub")), "[10.0.0.2, fd00::2]");
        assert_eq!(format!("{:?}", lookup("unlisted.localhost.")), "[127.0.0.1, ::1]");
    }
}
