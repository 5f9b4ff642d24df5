//! Completes a probe's environment, finds its program and executes it, by the rules of `runc exec`.
//! All paths are those of the container.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};

/// How much of `/etc/passwd` is searched.
const PASSWD_BYTES_MAX: u64 = 4 << 20;

/// Returns `env`, with the user's home directory as `HOME` if that is missing or empty.
pub(super) fn environment(env: &[String], uid: u32) -> Vec<String> {
    let mut env = env.to_vec();
    if variable(&env, "HOME").is_empty() {
        let passwd = read_passwd().unwrap_or_default();
        let entry = format!("HOME={}", home_directory(&String::from_utf8_lossy(&passwd), uid));
        match env.iter_mut().find(|entry| *entry == "HOME=") {
            Some(empty) => *empty = entry,
            None => env.push(entry),
        }
    }
    env
}

/// The value of a variable, or an empty string.
fn variable<'a>(env: &'a [String], name: &str) -> &'a str {
    env.iter().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Reads `/etc/passwd` if it is a regular file. The caller is still root, so links through `/proc`,
/// which could lead out of the container, are not followed.
fn read_passwd() -> Option<Vec<u8>> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let file = File::from(openat2(AT_FDCWD, "/etc/passwd", how).ok()?);
    file.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    file.take(PASSWD_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// The home directory in the first entry with this user ID, or `/` if there is no such entry.
fn home_directory(passwd: &str, uid: u32) -> &str {
    let home = passwd.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        (fields.nth(2)?.parse() == Ok(uid)).then(|| fields.nth(2).unwrap_or_default())
    });
    home.unwrap_or("/")
}

/// Starts a new session and executes the program. Returns only with an error message.
pub(super) fn execute(argv: &[String], env: &[String]) -> Result<Infallible, String> {
    let name = argv.first().map_or("", String::as_str);
    let failure = |reason: &str| format!("exec {name:?} failed: {reason}");
    let path = find(name, variable(env, "PATH"))
        .ok_or_else(|| failure("executable file not found in $PATH"))?;
    let c_string = |text: &String| CString::new(text.as_str());
    let c_strings = |all: &[String]| all.iter().map(c_string).collect::<Result<Vec<_>, _>>();
    let (Ok(path), Ok(argv), Ok(env)) = (c_string(&path), c_strings(argv), c_strings(env)) else {
        return Err(failure("an argument contains a NUL byte"));
    };
    nix::unistd::setsid()
        .and_then(|_| nix::unistd::execve(&path, &argv, &env))
        .map_err(|errno| failure(errno.desc()))
}

/// Resolves a name without a slash to the first executable file in `search_path`. Relative
/// directories are skipped, because runc refuses the programs in them.
fn find(name: &str, search_path: &str) -> Option<String> {
    if name.contains('/') {
        return Some(name.to_owned());
    }
    let is_executable = |path: &String| {
        std::fs::metadata(path)
            .is_ok_and(|meta| !meta.is_dir() && meta.permissions().mode() & 0o111 != 0)
    };
    let directories = search_path.split(':').filter(|directory| directory.starts_with('/'));
    directories.map(|directory| format!("{directory}/{name}")).find(is_executable)
}
