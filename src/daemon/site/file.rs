//! Reads the site file, and resolves its addresses.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::{Duration, Instant};

use skep_base::escape;
use skep_host::peers::{is_host_name, resolve};
use skep_host::site::private_file::make_private;
use skep_model::problem::Problem;
use skep_model::site::file::{FILE_BYTES_MAX, SiteFile, SiteFileError};

/// The time between two lookups of the host names. Their machines may not exist yet.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// As [`read`], after closing the file to other users. A file with a syntax error is closed too,
/// because it may still have a valid key.
pub(super) fn protect_and_read(path: &Path, exec_root: &Path) -> Result<Option<SiteFile>, Problem> {
    if path.is_file()
        && let Err(error) = make_private(path, exec_root)
    {
        let cause = format!("cannot close the site file {path:?} to other users: {error}");
        let remedy = "Put it on a partition where it can have the mode 600, and run";
        return Err(Problem::new(cause).separated_by(". ").run(remedy, "systemctl restart skep"));
    }
    read(path)
}

/// `None` if this machine has no site file.
pub(crate) fn read(path: &Path) -> Result<Option<SiteFile>, Problem> {
    let name = escape::single_line(&path.to_string_lossy()).into_owned();
    let refuse = |reason: &str| Problem::new(format!("cannot use the site file {name}: {reason}"));
    let restart = |problem: Problem, remedy: &str| {
        problem.separated_by(". ").run(format!("{remedy}, and run"), "systemctl restart skep")
    };
    let bytes = match read_bytes(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(restart(refuse(&error.to_string()), "Copy it to this machine again"));
        }
        Err(_) if path.is_symlink() => {
            let problem = refuse("it links to a file that does not exist");
            return Err(restart(problem, "Put the file there or mount its partition"));
        }
        // Windows adds the extension, and hides it.
        Err(_) if path.with_extension("txt").exists() => {
            return Err(restart(refuse("its name ends in .txt"), "Rename it"));
        }
        Err(_) => return Ok(None),
    };
    SiteFile::parse(&bytes).map(Some).map_err(|SiteFileError { line, reason }| {
        let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        let remedy = "Correct it or copy it from another machine of the site";
        restart(refuse(&format!("{place}{reason}")), remedy)
    })
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The addresses of a site file. Lookups run in the background, because a name server that does not
/// respond would break the rounds.
pub(super) struct Addresses {
    listed: Vec<String>,
    resolved: Vec<Ipv4Addr>,
    lookup: Option<smol::Task<Vec<Ipv4Addr>>>,
    next_lookup: Instant,
}

impl Addresses {
    pub(super) fn new(listed: Vec<String>) -> Self {
        let resolved = listed.iter().filter_map(|it| it.parse().ok()).collect();
        Self { listed, resolved, lookup: None, next_lookup: Instant::now() }
    }

    /// The result of the latest lookup. Starts the next one if that is due.
    pub(super) fn current(&mut self) -> &[Ipv4Addr] {
        if let Some(lookup) = self.lookup.take_if(|it| it.is_finished()) {
            self.resolved = smol::block_on(lookup);
            self.next_lookup = Instant::now() + LOOKUP_INTERVAL;
        }
        let is_due = self.lookup.is_none() && Instant::now() >= self.next_lookup;
        if is_due && self.listed.iter().any(|it| is_host_name(it)) {
            let listed = self.listed.clone();
            self.lookup =
                Some(smol::unblock(move || listed.iter().flat_map(|it| look_up(it)).collect()));
        }
        &self.resolved
    }
}

fn look_up(address: &str) -> Vec<Ipv4Addr> {
    let found = smol::block_on(resolve(address)).unwrap_or_default();
    let ipv4 = found.into_iter().filter_map(|address| match address.ip() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    });
    ipv4.collect()
}
