//! The registry logins in Docker's `config.json`.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use serde_json::{Map, Value};

use super::credential_helper::Helper;
use super::error::{CliError, plain};
use crate::base::{base64, text_file};
use crate::model::engine::image::AuthConfig;
use crate::model::image_ref::{DEFAULT_DOMAIN, registry_of};

/// The key under which Docker stores a login for Docker Hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// A larger file is refused.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The file's content, including the keys that only Docker uses.
pub(super) struct DockerConfig {
    pub(super) path: PathBuf,
    root: Map<String, Value>,
}

impl DockerConfig {
    /// Reads the file in `DOCKER_CONFIG`, or else in `~/.docker`. A missing file has no logins.
    pub(super) fn load() -> Result<Self, CliError> {
        let directory = std::env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty());
        let directory = directory.map(PathBuf::from);
        let directory = directory.or_else(|| Some(std::env::home_dir()?.join(".docker")));
        let no_home = || plain("cannot find config.json: set HOME or DOCKER_CONFIG");
        let path = directory.ok_or_else(no_home)?.join("config.json");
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
        let invalid = |why: String| plain(format!("{}: {why}", path.display()));
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(invalid("the file is larger than 1 MiB".to_owned()));
        }
        let text = text_file::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        let text = if text.trim().is_empty() { "{}" } else { &text };
        // Errors of an untyped decode give a position and never quote the input.
        let root = serde_json::from_str(text).map_err(|error| {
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

    /// The login for `registry`, such as `docker.io` or `pi-1:5000`.
    pub(super) fn login(&self, registry: &str) -> Result<Option<AuthConfig>, CliError> {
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
        };
        if !field("auth").is_empty() {
            let text = base64::decode(&field("auth")).and_then(|it| String::from_utf8(it).ok());
            let Some((user, password)) = text.as_deref().and_then(|it| it.split_once(':')) else {
                return Err(plain(format!(
                    "{}: \"auth\" of {registry} is not USER:PASSWORD in base64; run 'skep login \
                     {registry}'",
                    self.path.display()
                )));
            };
            (login.username, login.password) = (user.to_owned(), password.to_owned());
        }
        let parts = [&login.username, &login.identitytoken, &login.registrytoken];
        Ok(parts.iter().any(|part| !part.is_empty()).then_some(login))
    }

    /// The credential helper that holds the login for `registry`, unless the file itself does.
    pub(super) fn helper(&self, registry: &str) -> Option<Helper> {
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

/// The key under which Docker stores the login for `registry`.
pub(super) fn key(registry: &str) -> &str {
    if registry == DEFAULT_DOMAIN { HUB_KEY } else { registry }
}

/// Docker Desktop keeps its own tokens below Docker Hub's key; those entries are not logins.
fn is_key_of(key: &str, registry: &str) -> bool {
    !key.is_empty() && !key.ends_with("-token") && registry_of(key) == registry
}
