//! Checks runc's version and runs the runc commands that the daemon issues itself. The shim runs
//! `create` and `start` for tasks.

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use nix::unistd::Pid;
use skep_os::child::{self, ChildError};

use super::error::{IoContext, RuntimeError, runc_advice};
use super::prepare::PATH;

/// Timeout for runc commands issued by the daemon.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Major, minor and patch.
type VersionNumber = (u32, u32, u32);

/// The oldest supported version, as shipped in Debian 12.
const VERSION_MIN: VersionNumber = (1, 1, 5);
const VERSION_MIN_TEXT: &str = "1.1.5";

/// Container escape vulnerabilities, and the release of each branch that fixed them.
const VULNERABILITIES: [(&str, &[VersionNumber]); 3] = [
    ("CVE-2024-21626", &[(1, 1, 12)]),
    ("CVE-2024-45310", &[(1, 1, 14), (1, 2, 0)]),
    ("CVE-2025-31133, CVE-2025-52565, CVE-2025-52881", &[(1, 2, 8), (1, 3, 3), (1, 4, 0)]),
];

/// The runc binary and its state directory.
#[derive(Clone, Debug)]
pub(super) struct Runc {
    pub(super) path: PathBuf,
    pub(super) root: PathBuf,
    pub(super) version: RuncVersion,
    timeout: Duration,
}

/// A container's state according to runc's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RuncState {
    /// Absent or partially created.
    Incomplete,
    /// Created but not started.
    Created,
    Started,
}

/// The parsed output of `runc --version`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RuncVersion {
    /// The text after `runc version`.
    pub text: String,
    number: VersionNumber,
    /// The revision of Debian's package, which may hold fixes that the number does not show.
    debian: Option<String>,
}

impl RuncVersion {
    /// From the output of `runc --version`.
    #[must_use]
    pub(crate) fn parse(output: &str) -> Option<Self> {
        let mut lines = output.lines();
        let text = lines.next()?.strip_prefix("runc version ")?.trim().to_owned();
        let mut parts = text.split(['.', '-', '+', '~', ' ']).map_while(|part| part.parse().ok());
        let number = (parts.next()?, parts.next()?, parts.next()?);
        let commit = lines.find_map(|line| line.strip_prefix("commit: "));
        let debian = [Some(text.as_str()), commit].into_iter().flatten().find_map(|text| {
            let (_, revision) = text.split_once("+deb")?;
            revision.starts_with(|c: char| c.is_ascii_digit()).then(|| revision.to_owned())
        });
        Some(Self { text, number, debian })
    }

    /// New enough to work with.
    #[must_use]
    pub(crate) fn is_supported(&self) -> bool {
        self.number >= VERSION_MIN
    }

    /// A log warning that lists this version's known vulnerabilities, if any.
    #[must_use]
    pub(crate) fn warning(&self) -> Option<String> {
        let is_fixed = |fixes: &[VersionNumber]| {
            fixes
                .iter()
                .any(|fix| (fix.0, fix.1) == (self.number.0, self.number.1) && self.number >= *fix)
                || fixes.iter().all(|fix| self.number >= *fix)
        };
        // Debian's 1.1.5+ds1-1+deb12u1 backports the fix for the first CVE.
        let patched = usize::from(self.debian.is_some() && self.number >= VERSION_MIN);
        let unfixed = VULNERABILITIES.iter().skip(patched).filter(|(_, fixes)| !is_fixed(fixes));
        let names: Vec<&str> = unfixed.map(|(name, _)| *name).collect();
        if names.is_empty() {
            return None;
        }
        // The version does not show backported fixes, nor always that a distribution built it.
        Some(format!(
            "runc {} has known container escape vulnerabilities ({}) unless its package's changelog \
             lists them as fixed: {}",
            self.text,
            names.join(", "),
            runc_advice()
        ))
    }
}

impl Runc {
    /// Locates runc and checks its version.
    pub(super) fn open(path: &Path, root: &Path) -> Result<Self, RuntimeError> {
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let path = &locate(path, &search_path)?;
        let output = run(Command::new(path).arg("--version"), "runc --version", COMMAND_TIMEOUT)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = RuncVersion::parse(&text).ok_or_else(|| {
            RuntimeError::Runc(format!("{path:?} printed an unrecognized version: {}", text.trim()))
        })?;
        if !version.is_supported() {
            return Err(RuntimeError::OldRunc { found: version.text, minimum: VERSION_MIN_TEXT });
        }
        Ok(Self { path: path.to_owned(), root: root.to_owned(), version, timeout: COMMAND_TIMEOUT })
    }

    /// Whether runc has state for this container.
    pub(super) fn has_container(&self, id: &str) -> bool {
        self.root.join(id).exists()
    }

    /// The container's state according to runc's files.
    pub(super) fn state(&self, id: &str) -> RuncState {
        read_state(&self.root, id)
    }

    /// Creates a container without a shim, and returns the process that waits for its start.
    pub(super) fn create(&self, id: &str, bundle: &Path) -> Result<Pid, RuntimeError> {
        let pid_file = bundle.join("pid");
        let mut command = Command::new(&self.path);
        command.env_clear().env("PATH", PATH).arg("--root").arg(&self.root);
        command.args(["create", "--bundle"]).arg(bundle).arg("--pid-file").arg(&pid_file).arg(id);
        let output = run(&mut command, "runc create", self.timeout)?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return Err(RuntimeError::Runc(format!("runc create failed: {}", text.trim())));
        }
        let text = std::fs::read_to_string(&pid_file).context("read", &pid_file)?;
        let pid = text.trim().parse().map_err(std::io::Error::other);
        pid.map(Pid::from_raw).context("read", &pid_file)
    }

    /// Force-deletes a container. Succeeds if it does not exist.
    pub(super) fn delete(&self, id: &str) -> Result<(), RuntimeError> {
        if !self.has_container(id) {
            return Ok(());
        }
        let mut command = Command::new(&self.path);
        command.arg("--root").arg(&self.root).args(["delete", "--force", id]);
        let output = run(&mut command, "runc delete", self.timeout)?;
        if output.status.success() || !self.has_container(id) {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        Err(RuntimeError::Runc(format!("runc delete failed: {}", text.trim())))
    }
}

/// As [`Runc::state`], for runc's state directory `root`.
pub(super) fn read_state(root: &Path, id: &str) -> RuncState {
    let directory = root.join(id);
    if !directory.join("state.json").exists() {
        RuncState::Incomplete
    } else if directory.join("exec.fifo").exists() {
        RuncState::Created
    } else {
        RuncState::Started
    }
}

/// Resolves the absolute path, so that the shim runs the binary that was checked despite its
/// different directory and `PATH`. A bare name is searched in `search_path`, then on the shim's `PATH`.
fn locate(program: &Path, search_path: &OsStr) -> Result<PathBuf, RuntimeError> {
    let failed = |source| RuntimeError::NoRunc { path: program.to_owned(), source };
    if program.components().count() > 1 {
        return std::path::absolute(program).map_err(failed);
    }
    let found = std::env::split_paths(search_path)
        .chain(std::env::split_paths(PATH))
        .map(|dir| dir.join(program))
        .find(|path| is_program(path))
        .ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
    std::path::absolute(found).map_err(failed)
}

fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

fn run(
    command: &mut Command,
    description: &str,
    timeout: Duration,
) -> Result<Output, RuntimeError> {
    child::run(command, b"", timeout).map_err(|err| match err {
        ChildError::Io(source) => {
            RuntimeError::NoRunc { path: command.get_program().into(), source }
        }
        ChildError::Timeout(timeout) => {
            RuntimeError::Timeout { what: description.to_owned(), timeout }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn located_path_is_absolute() {
        let search_path = "/nonexistent:/usr/sbin:/bin".as_ref();
        assert_eq!(locate("sh".as_ref(), search_path).unwrap(), Path::new("/bin/sh"));
        // A daemon may have no search path.
        assert!(locate("sh".as_ref(), "".as_ref()).unwrap().is_absolute());
        assert_eq!(locate("/x/runc".as_ref(), search_path).unwrap(), Path::new("/x/runc"));
        let here = std::env::current_dir().unwrap();
        assert_eq!(locate("x/runc".as_ref(), search_path).unwrap(), here.join("x/runc"));
        assert!(matches!(
            locate("no-such".as_ref(), search_path),
            Err(RuntimeError::NoRunc { .. })
        ));
    }

    #[test]
    fn hung_runc_times_out() {
        let version = version("1.1.5", "x");
        let timeout = Duration::from_millis(200);
        let path = child::hanging_program("runc");
        let runc = Runc { path: path.clone(), root: "/".into(), version, timeout };
        let err = runc.delete("usr").unwrap_err();
        assert_eq!(err.to_string(), "runc delete did not exit within 0 s and was killed");
        assert!(err.is_temporary());
        std::fs::remove_file(path).unwrap();
    }

    fn version(text: &str, commit: &str) -> RuncVersion {
        RuncVersion::parse(&format!("runc version {text}\ncommit: {commit}\nspec: 1.0.2\n"))
            .unwrap()
    }

    #[test]
    fn warning_lists_known_cves() {
        let plain = version("1.1.5", "v1.1.5-0-gf19387a6");
        assert!(plain.is_supported());
        assert!(plain.warning().unwrap().contains("CVE-2024-21626"));
        let debian = version("1.1.5+ds1", "1.1.5+ds1-1+deb12u1");
        let warning = debian.warning().unwrap();
        assert!(!warning.contains("CVE-2024-21626") && warning.contains("CVE-2025-31133"));
        assert!(version("1.2.7", "x").warning().unwrap().contains("CVE-2025-52881"));
        for good in ["1.2.8", "1.3.3", "1.4.0", "1.4.2", "2.0.0"] {
            assert_eq!(version(good, "x").warning(), None, "{good}");
        }
        assert!(version("1.3.2", "x").warning().is_some());
    }

    #[test]
    fn advice_allows_for_backports_and_names_a_source() {
        let source = "github.com/opencontainers/runc/releases";
        for (text, commit) in [
            ("1.1.5+ds1", "1.1.5+ds1-1+deb12u1"),
            ("1.1.15+ds1", "1.1.15+ds1-2+b4"),
            ("1.1.12-0ubuntu3.1", ""),
            ("1.2.5", ""),
        ] {
            let warning = version(text, commit).warning().unwrap();
            assert!(warning.contains("changelog") && warning.contains(source), "{warning}");
        }
        let too_old = RuntimeError::OldRunc { found: "1.0.0".into(), minimum: VERSION_MIN_TEXT };
        assert!(too_old.to_string().contains(source), "{too_old}");
    }

    #[test]
    fn old_and_unparsable_versions_are_rejected() {
        assert!(!version("1.1.4", "x").is_supported());
        assert!(!version("1.0.0-rc93", "x").is_supported());
        assert!(version("1.3.0-rc.1", "x").is_supported());
        assert_eq!(RuncVersion::parse("something else\n"), None);
        assert_eq!(RuncVersion::parse("runc version unknown\n"), None);
    }
}
