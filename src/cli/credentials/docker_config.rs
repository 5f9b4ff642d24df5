//! The registry logins in Docker's `config.json`.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use skep_base::{base64, text_file};
use skep_model::engine::image::AuthConfig;
use skep_model::image::reference::{DEFAULT_DOMAIN, registry_of};
use skep_model::problem::Problem;

use super::helper::Helper;
use crate::error::{CliError, plain};

/// The key under which Docker stores a login for Docker Hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// A larger file is refused.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The file's content, including the keys that only Docker uses. `Display` gives its path.
pub(crate) struct DockerConfig {
    path: PathBuf,
    root: Map<String, Value>,
}

/// The directory of Docker's CLI: `DOCKER_CONFIG`, or else `~/.docker`.
pub(crate) fn directory() -> Result<PathBuf, CliError> {
    let directory = std::env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty());
    let directory = directory.map(PathBuf::from);
    let directory = directory.or_else(|| Some(std::env::home_dir()?.join(".docker")));
    directory.ok_or_else(|| plain("cannot find config.json: set HOME or DOCKER_CONFIG"))
}

impl DockerConfig {
    /// Reads the file in [`directory`]. A missing file has no logins.
    pub(crate) fn load() -> Result<Self, CliError> {
        let path = directory()?.join("config.json");
        let mut bytes = Vec::new();
        let read =
            File::open(&path).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        match read {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(CliError::File { path: path.display().to_string(), source })
            }
            _ => Self::parse(path, &bytes),
        }
    }

    fn parse(path: PathBuf, bytes: &[u8]) -> Result<Self, CliError> {
        let invalid = |reason: String| plain(format!("{}: {reason}", path.display()));
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(invalid("the file is larger than 1 MiB".to_owned()));
        }
        let text = text_file::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        let text = if text.trim().is_empty() { "{}" } else { &text };
        // Errors of an untyped decode give a position and never quote the input.
        let root = serde_json::from_slice(text.as_bytes()).map_err(|error| {
            invalid(format!("invalid JSON: {error}; repair or remove the file"))
        })?;
        let Value::Object(root) = root else {
            return Err(invalid("expected a JSON object; repair or remove the file".to_owned()));
        };
        for key in ["auths", "credHelpers"] {
            if root.get(key).is_some_and(|value| !value.is_object() && !value.is_null()) {
                return Err(invalid(format!("\"{key}\" must be a JSON object")));
            }
        }
        Ok(Self { path, root })
    }

    /// The name that `docker context use` has stored.
    pub(crate) fn current_context(&self) -> Option<&str> {
        self.root.get("currentContext")?.as_str().filter(|name| !name.is_empty())
    }

    /// The login for `registry`, such as `docker.io` or `pi-1:5000`.
    pub(crate) fn login(&self, registry: &str) -> Result<Option<AuthConfig>, CliError> {
        if let Some(helper) = self.helper(registry) {
            return helper.get(key(registry));
        }
        let Some(entry) = self.entry("auths", registry) else { return Ok(None) };
        let field = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        let mut login = AuthConfig {
            username: field("username"),
            password: field("password"),
            auth: String::new(),
            serveraddress: key(registry).to_owned(),
            identitytoken: field("identitytoken"),
            registrytoken: field("registrytoken"),
            store_if_needed: false,
        };
        if !field("auth").is_empty() {
            let text = base64::decode(&field("auth")).and_then(|it| String::from_utf8(it).ok());
            let Some((user, password)) = text.as_deref().and_then(|it| it.split_once(':')) else {
                return Err(plain(
                    Problem::new(format!(
                        "{self}: \"auth\" of {registry} is not USER:PASSWORD in base64"
                    ))
                    .separated_by("; ")
                    .run("run", format!("skep login {registry}")),
                ));
            };
            (login.username, login.password) = (user.to_owned(), password.to_owned());
        }
        let parts = [&login.username, &login.identitytoken, &login.registrytoken];
        Ok(parts.iter().any(|part| !part.is_empty()).then_some(login))
    }

    /// Saves a user name and password, in the file or with its credential helper.
    pub(crate) fn save_login(
        &mut self,
        registry: &str,
        login: &AuthConfig,
    ) -> Result<(), CliError> {
        let entry = match self.helper(registry) {
            Some(helper) => helper.store(key(registry), login).map(|()| json!({}))?,
            None => {
                let pair = format!("{}:{}", login.username, login.password);
                json!({"auth": base64::encode(pair.as_bytes())})
            }
        };
        self.remove_entries(registry);
        self.root.entry("auths").or_insert(Value::Null)[key(registry)] = entry;
        self.save()
    }

    /// Removes the login for `registry`. Returns whether there was one.
    pub(crate) fn remove_login(&mut self, registry: &str) -> Result<bool, CliError> {
        let erased = self.helper(registry).map_or(Ok(false), |it| it.erase(key(registry)))?;
        if self.remove_entries(registry) { self.save().map(|()| true) } else { Ok(erased) }
    }

    fn remove_entries(&mut self, registry: &str) -> bool {
        let Some(Value::Object(auths)) = self.root.get_mut("auths") else { return false };
        let before = auths.len();
        auths.retain(|key, _| !is_key_of(key, registry));
        auths.len() < before
    }

    fn save(&self) -> Result<(), CliError> {
        let text = serde_json::to_string_pretty(&self.root).map_err(CliError::BadJson)? + "\n";
        // Replace the target of a symbolic link, not the link.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_missing| self.path.clone());
        write_private(&path, &text).map_err(|error| plain(format!("cannot write {self}: {error}")))
    }

    /// The credential helper that holds the login for `registry`, unless the file itself does.
    pub(crate) fn helper(&self, registry: &str) -> Option<Helper> {
        let name = self.entry("credHelpers", registry).or_else(|| self.root.get("credsStore"));
        let name = name?.as_str().filter(|name| !name.is_empty())?;
        Some(Helper::new(name, self.path.display().to_string()))
    }

    /// The value for `registry` in one of the file's maps. Older clients wrote URLs as keys.
    fn entry(&self, map: &str, registry: &str) -> Option<&Value> {
        let map = self.root.get(map)?.as_object()?;
        let by_url = || map.iter().find(|(key, _)| is_key_of(key, registry)).map(|(_, it)| it);
        map.get(key(registry)).or_else(by_url)
    }
}

impl fmt::Display for DockerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

/// Replaces a file atomically, with mode 0600.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    if !directory.exists() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        copy_owner_and_mode(directory.parent().unwrap_or(directory), directory);
    }
    let temporary = path.with_extension(format!("json.{}", std::process::id()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    copy_owner_and_mode(if path.exists() { path } else { directory }, &temporary);
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written.and_then(|()| fs::rename(&temporary, path)).inspect_err(|_failed| {
        drop(fs::remove_file(&temporary));
    })
}

/// Keeps a user's file readable for that user after `sudo -E skep login`. Only root can do this.
fn copy_owner_and_mode(from: &Path, to: &Path) {
    drop(fs::metadata(from).and_then(|it| chown(to, Some(it.uid()), Some(it.gid()))));
}

/// The key under which Docker stores the login for `registry`.
pub(crate) fn key(registry: &str) -> &str {
    if registry == DEFAULT_DOMAIN { HUB_KEY } else { registry }
}

/// Docker Desktop keeps its own tokens below Docker Hub's key; those entries are not logins.
fn is_key_of(key: &str, registry: &str) -> bool {
    !key.is_empty() && !key.ends_with("-token") && registry_of(key) == registry
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The login for `registry` as `user:password:identity token`, the helper, or the error.
    fn find(file: &[u8], registry: &str) -> String {
        let found = DockerConfig::parse("c.json".into(), file).and_then(|config| {
            if let Some(helper) = config.helper(registry) {
                return Ok(helper.to_string());
            }
            let format_login =
                |it: AuthConfig| format!("{}:{}:{}", it.username, it.password, it.identitytoken);
            Ok(config.login(registry)?.map_or("none".to_owned(), format_login))
        });
        found.unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn logins_are_found_as_docker_writes_them() {
        // "ann:p:w" and "ann:".
        let auths = r#"{"auths": {
            "https://index.docker.io/v1/": {"auth": "YW5uOnA6dw=="},
            "https://old.lan/v1/": {"username": "bob", "password": "pw"},
            "token.lan": {"auth": "YW5uOg==", "identitytoken": "t"},
            "empty.lan": {},
            "bad.lan:5000": {"auth": "hunter2"}}}"#;
        let helpers = r#"{"credsStore": "pass", "credHelpers": {"a.lan": "ecr", "b.lan": ""}}"#;
        let desktop = r#"{"auths": {"https://index.docker.io/v1/access-token": {"auth": "YTpi"}}}"#;
        for (file, registry, expected) in [
            (auths, "docker.io", "ann:p:w:"),
            (auths, "old.lan", "bob:pw:"),
            (auths, "token.lan", "ann::t"),
            (auths, "empty.lan", "none"),
            (auths, "old.lan:5000", "none"),
            (auths, "bad.lan:5000", "c.json: \"auth\" of bad.lan:5000 is not USER:PASSWORD"),
            (helpers, "a.lan", "the credential helper docker-credential-ecr (named in c.json)"),
            (helpers, "b.lan", "none"),
            (helpers, "docker.io", "the credential helper docker-credential-pass"),
            (desktop, "docker.io", "none"),
            ("", "a.lan", "none"),
            ("\u{feff}{\"auths\": null}\r\n", "a.lan", "none"),
            ("\"hunter2\"", "a.lan", "c.json: expected a JSON object"),
            ("{\"auths\": \"hunter2\"}", "a.lan", "c.json: \"auths\" must be a JSON object"),
            ("{\n\"auths\": hunter2", "a.lan", "c.json: invalid JSON: expected value at line 2"),
        ] {
            let found = find(file.as_bytes(), registry);
            assert!(found.starts_with(expected) && !found.contains("hunter2"), "{file}: {found}");
        }
        let marked = format!("\u{feff}{auths}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(find(&utf16, "docker.io"), "ann:p:w:");
    }
}
