//! Looks up time zones in the host's database.

use std::path::Path;

use jiff::tz::TimeZone;

const DATABASE: &str = "/usr/share/zoneinfo";

/// The zone's current rule as a POSIX `TZ` value, which is the last line of its file (RFC 9636).
pub fn zone_rule(name: &str) -> Result<String, String> {
    if name.is_empty() || name.eq_ignore_ascii_case("UTC") {
        return Ok("UTC0".to_owned());
    }
    let is_part = |part: &str| !part.is_empty() && !part.contains('.');
    let read = || {
        let bytes = std::fs::read(Path::new(DATABASE).join(name)).ok()?;
        let rule = bytes.strip_prefix(b"TZif")?.rsplit(|it| *it == b'\n').nth(1)?;
        String::from_utf8(rule.to_vec()).ok().filter(|it| TimeZone::posix(it).is_ok())
    };
    name.split('/').all(is_part).then(read).flatten().ok_or_else(|| {
        format!(
            "unknown time zone {name:?}: use a name such as Europe/Berlin, and check that the \
             manager has the package tzdata"
        )
    })
}
