//! Selects a container's AppArmor profile, and loads the default one into the kernel.
//!
//! Each daemon process loads the profile for its first container, which replaces the version of an
//! earlier release, and again if it has been unloaded. If that fails, containers start without it
//! and the node has a warning. A profile that a service names must already be loaded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use skep_base::id::TaskId;
use skep_base::sync::Mutex;
use skep_model::service::{Confinement, ContainerOptions, DEFAULT_APPARMOR_PROFILE};
use skep_os::child;

use super::error::RuntimeError;
use super::{Runtime, prepare};

const PROFILE: &str = include_str!("apparmor.profile");

/// Lists the loaded profiles as `NAME (MODE)`.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// Pins the meaning of the profile's rules. AppArmor 2 lacks the file.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";

const PARSER_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the default profile.
#[derive(Debug, Default)]
pub(super) struct DefaultProfile {
    /// Whether this process has loaded it. Locked while the parser runs.
    is_current: Mutex<bool>,
    /// Why new containers run without it.
    failure: Mutex<Option<String>>,
}

impl DefaultProfile {
    /// Loads nothing, but reports a missing parser before the first container starts.
    pub(super) fn new() -> Self {
        let is_needed = is_enabled() && !is_loaded(DEFAULT_APPARMOR_PROFILE);
        let failure = is_needed.then(find_parser).and_then(Result::err);
        Self { failure: Mutex::new(failure), ..Self::default() }
    }

    /// Loads the profile if necessary, and returns whether the kernel has it.
    fn ensure_loaded(&self) -> bool {
        let mut is_current = self.is_current.lock();
        if *is_current && is_loaded(DEFAULT_APPARMOR_PROFILE) {
            return true;
        }
        let result = run_parser("--replace");
        *is_current = result.is_ok();
        // The version that an earlier daemon loaded is better than none.
        let failure = result.err().filter(|_| !is_loaded(DEFAULT_APPARMOR_PROFILE));
        if let Some(reason) = &failure {
            log::warn!("{}", warning(reason));
        }
        let is_available = failure.is_none();
        *self.failure.lock() = failure;
        is_available
    }
}

impl Runtime {
    /// The profile for a new container, or `None` if it runs unconfined.
    pub(super) fn select_apparmor_profile<'a>(
        &self,
        options: &'a ContainerOptions,
    ) -> Result<Option<&'a str>, RuntimeError> {
        match options.apparmor_profile.as_str() {
            "" => {
                let is_wanted = options.is_confined(Confinement::AppArmor) && is_enabled();
                let is_available = is_wanted && self.apparmor.ensure_loaded();
                Ok(is_available.then_some(DEFAULT_APPARMOR_PROFILE))
            }
            name if is_enabled() && is_loaded(name) => Ok(Some(name)),
            name => {
                let remedy = if is_enabled() {
                    "load it with apparmor_parser -r FILE"
                } else {
                    "enable AppArmor, or remove the security option"
                };
                Err(RuntimeError::Spec(format!(
                    "the AppArmor profile {name:?} is not loaded on this node: {remedy}"
                )))
            }
        }
    }

    /// The profile of a task's container, as `inspect` shows it. Empty without AppArmor.
    pub fn apparmor_profile(&self, task: TaskId) -> String {
        let read = || {
            let text = fs::read(self.paths(task).exec.join("bundle/config.json")).ok()?;
            let config: Value = serde_json::from_slice(&text).ok()?;
            Some(config["process"]["apparmorProfile"].as_str().unwrap_or("unconfined").to_owned())
        };
        is_enabled().then(read).flatten().unwrap_or_default()
    }

    /// Loads the default profile again if the task uses it and it has been unloaded, as
    /// `aa-remove-unknown` does. `runc exec` would fail without it.
    pub(super) fn restore_apparmor_profile(&self, task: TaskId) {
        if self.apparmor_profile(task) == DEFAULT_APPARMOR_PROFILE {
            self.apparmor.ensure_loaded();
        }
    }

    /// Whether new containers get the default profile.
    pub fn applies_apparmor(&self) -> bool {
        is_enabled() && self.apparmor_warning().is_none()
    }

    /// The node's warning if AppArmor is enabled but the default profile cannot be loaded.
    pub fn apparmor_warning(&self) -> Option<String> {
        self.apparmor.failure.lock().as_deref().map(warning)
    }
}

/// Tests whether a daemon could load the default profile, without loading it. Returns `None` if
/// AppArmor is not enabled, and otherwise the profile's name or a warning.
pub(crate) fn check() -> Option<Result<&'static str, String>> {
    let test = || {
        // The list is readable only with the privileges to manage profiles.
        fs::read(LOADED_PROFILES).map_err(|err| format!("cannot read {LOADED_PROFILES}: {err}"))?;
        run_parser("--skip-kernel-load")
    };
    is_enabled().then(|| test().map(|()| DEFAULT_APPARMOR_PROFILE).map_err(|it| warning(&it)))
}

fn warning(reason: &str) -> String {
    format!(
        "containers start without an AppArmor profile: {reason}; after a fix, restart them with \
         skep service update --force"
    )
}

/// Uses the same conditions as runc, which refuses a profile otherwise.
fn is_enabled() -> bool {
    Path::new(LOADED_PROFILES).exists()
        && fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|it| it.starts_with(b"Y"))
}

fn is_loaded(name: &str) -> bool {
    let list = fs::read_to_string(LOADED_PROFILES).unwrap_or_default();
    list.lines().any(|line| line.rsplit_once(" (").is_some_and(|(loaded, _)| loaded == name))
}

fn find_parser() -> Result<PathBuf, String> {
    let mut paths = prepare::PATH.split(':').map(|dir| Path::new(dir).join("apparmor_parser"));
    paths
        .find(|path| path.exists())
        .ok_or_else(|| "apparmor_parser is missing (install the package apparmor)".to_owned())
}

fn run_parser(action: &str) -> Result<(), String> {
    let abi = if Path::new(ABI_FILE).exists() { "abi <abi/3.0>,\n" } else { "" };
    let mut command = Command::new(find_parser()?);
    command.args([action, "--skip-cache", "--quiet"]);
    let reason = match child::run(&mut command, [abi, PROFILE].concat().as_bytes(), PARSER_TIMEOUT)
    {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stderr);
            text.trim().lines().last().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Err(error) => error.to_string(),
    };
    Err(format!("apparmor_parser failed: {reason}"))
}
