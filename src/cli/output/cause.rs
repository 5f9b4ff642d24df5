//! Rewords a task's error so that the cause comes first and survives truncation.
//!
//! The API keeps Docker's texts, which put the cause last. Most of them come from runc, the kernel or a
//! registry, and have no code. A match only changes the order of the words, and decides nothing.

/// A fragment of an error, and the cause that it indicates. The first match wins.
const CAUSES: [(&str, &str); 18] = [
    ("using the disk reserve", "no space left on device (disk reserve reached)"),
    ("no space left on device", "no space left on device"),
    ("quota exceeded", "no space left on device"),
    ("pull access denied", "pull access denied"),
    ("incorrect username or password", "registry login failed"),
    ("failed to lookup address", "DNS lookup failed"),
    ("host not found", "DNS lookup failed"),
    ("timeout: resolve", "DNS lookup failed"),
    ("the registry answered 429", "registry rate limit (429)"),
    ("the registry answered 5", "registry server error"),
    ("invalid peer certificate", "registry certificate rejected"),
    ("no matching manifest", "no image for this platform"),
    ("failed verification", "image failed verification"),
    ("executable file not found", "executable not found"),
    ("exec format error", "exec format error"),
    ("no such file or directory", "no such file or directory"),
    ("permission denied", "permission denied"),
    ("read-only file system", "read-only file system"),
];

/// Fragments of a failed pull that indicate a network problem.
const NETWORK_ERRORS: [&str; 5] =
    ["connection refused", "connection reset", "unreachable", "no route to host", "timeout: "];

/// `error` with its cause in front; unchanged if it starts with the cause or has no known one.
#[must_use]
pub(crate) fn lead_with_cause(error: &str) -> String {
    // The output of a health check may contain any of the other fragments.
    if let Some((_, reason)) = error.split_once("dockerexec: unhealthy container (") {
        let reason = reason.trim_suffix(')');
        return format!("unhealthy: {}", reason.trim_prefix("its health "));
    }
    if let Some(exit) = error.strip_suffix(": OOM killed") {
        return format!("OOM killed: {}", exit.trim_prefix("task: "));
    }
    if let Some(rest) = error.strip_prefix("invalid mount config for type ")
        && let Some((_, reason)) = rest.split_once(": ")
    {
        return reason.to_owned();
    }
    let pull = error.strip_prefix("No such image: ");
    let lower = error.to_lowercase();
    let matched = CAUSES.iter().find(|(fragment, _)| lower.contains(fragment)).map(|it| it.1);
    let is_network = pull.is_some() && NETWORK_ERRORS.iter().any(|it| lower.contains(it));
    match matched.or(is_network.then_some("registry unreachable")) {
        Some(cause) if !lower.starts_with(cause) => format!("{cause}: {}", pull.unwrap_or(error)),
        Some(_) | None => error.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::ellipsis;

    #[test]
    fn the_cause_fits_the_truncated_column() {
        let pull = |reason: &str| format!("No such image: hub.lan/db:2: {reason}");
        let get =
            |reason: &str| pull(&format!("cannot get https://hub.lan/v2/db/manifests/2: {reason}"));
        for (error, expected) in [
            ("task: non-zero exit (137): OOM killed".to_owned(), "OOM killed: non-zero exit (13…"),
            (
                "task: non-zero exit (143): dockerexec: unhealthy container (its health check \
                 exited with 1: permission denied)"
                    .to_owned(),
                "unhealthy: check exited with …",
            ),
            (pull("cannot write /a: no space left on device"), "no space left on device: hub.…"),
            (
                "cannot make \"/a\": No space left on device (os error 28)".to_owned(),
                "no space left on device: cann…",
            ),
            (pull("pull access denied for hub.lan/db, rep"), "pull access denied: hub.lan/d…"),
            (get("io: failed to lookup address information"), "DNS lookup failed: hub.lan/db…"),
            (get("timeout: resolve"), "DNS lookup failed: hub.lan/db…"),
            (get("timeout: connect"), "registry unreachable: hub.lan…"),
            (get("io: Connection refused (os error 111)"), "registry unreachable: hub.lan…"),
            (get("the registry answered 429"), "registry rate limit (429): hu…"),
            (pull("manifest for hub.lan/db:2 not found"), "No such image: hub.lan/db:2: …"),
            (
                "starting container failed: exec: \"x\": executable file not found".to_owned(),
                "executable not found: startin…",
            ),
            (
                "invalid mount config for type \"bind\": bind source path does not exist: /a"
                    .to_owned(),
                "bind source path does not exi…",
            ),
            ("task: non-zero exit (3)".to_owned(), "task: non-zero exit (3)"),
        ] {
            assert_eq!(ellipsis(&lead_with_cause(&error), 30), expected);
        }
    }
}
