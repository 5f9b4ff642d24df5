//! Validates each key of the configuration file and applies it to a [`Config`].

use std::path::{Path, PathBuf};

use log::LevelFilter;
use skep_base::nearest::nearest;
use skep_host::images::ProxyConfig;

use super::json::{Node, Problem, Value};
use super::{Config, docker_keys, restrictions};
use crate::options;

/// The keys that skep applies, and the flags that override them.
const KEYS: [(&str, Option<&str>); 13] = [
    ("cluster-upgrade", None),
    ("data-root", Some("--data-root")),
    ("debug", None),
    ("insecure-registries", Some("--insecure-registry")),
    ("ip-forward-no-drop", Some("--ip-forward-no-drop")),
    ("labels", Some("--label")),
    ("live-restore", None),
    ("log-level", None),
    ("metrics-addr", Some("--metrics-addr")),
    ("node-generic-resources", Some("--node-generic-resource")),
    ("proxies", None),
    ("registry-ca", Some("--registry-ca")),
    ("registry-mirrors", Some("--registry-mirror")),
];

/// The keys below `proxies`, and the environment variables that they replace.
const PROXY_KEYS: [(&str, &str); 3] =
    [("http-proxy", "HTTP_PROXY"), ("https-proxy", "HTTPS_PROXY"), ("no-proxy", "NO_PROXY")];

/// One key of the file with its value.
pub(super) struct Setting<'a> {
    pub(super) key: &'a str,
    pub(super) node: &'a Node,
}

impl Setting<'_> {
    /// Applies the setting unless a flag in `args` overrides it. Returns a warning if it has no
    /// effect.
    pub(super) fn apply(
        &self,
        config: &mut Config,
        args: &[String],
    ) -> Result<Option<Problem>, Problem> {
        let ignored = |reason: &str| Ok(Some(self.problem(&format!("ignored: {reason}"))));
        if let Some(reason) = restrictions::refusal(self.key, &self.node.value) {
            return Err(self.problem(&reason));
        }
        if let Some(advice) = docker_keys::advice(self.key) {
            return ignored(&format!("skep does not implement this Docker setting ({advice})"));
        }
        let Some((_, flag)) = KEYS.iter().find(|(key, _)| *key == self.key) else {
            return Err(self.problem(&format!("unknown key; {}", suggestion(self.key))));
        };
        if self.is_unset() {
            return Ok(None);
        }
        if self.key == "live-restore" && !self.boolean()? {
            return ignored("containers always keep running when the daemon stops");
        }
        let before = config.options.clone();
        self.set(config)?;
        config.has_settings = true;
        let is_given = |flag: &&str| args.iter().any(|arg| arg.split('=').next() == Some(*flag));
        match flag.filter(is_given) {
            Some(flag) if config.options != before => {
                config.options = before;
                ignored(&format!("the daemon's option {flag} overrides it"))
            }
            Some(_) | None => Ok(None),
        }
    }

    fn set(&self, config: &mut Config) -> Result<(), Problem> {
        let options = &mut config.options;
        match self.key {
            "cluster-upgrade" => config.allows_cluster_upgrade = self.boolean()?,
            "data-root" => options.data_root = self.data_root()?,
            "debug" if self.boolean()? => config.log_level = Some(LevelFilter::Debug),
            "insecure-registries" => {
                let check = |text: &str| options::check_insecure_registry(strip_scheme(text));
                let registries = self.list(&check)?;
                options.insecure_registry =
                    registries.iter().map(|text| strip_scheme(text).to_owned()).collect();
            }
            "ip-forward-no-drop" => options.ip_forward_no_drop = self.boolean()?,
            "labels" => options.label = self.list(&options::check_label)?,
            "log-level" => config.log_level = config.log_level.or(Some(self.log_level()?)),
            "metrics-addr" => {
                let text = self.text()?;
                options::parse_metrics_address(text).map_err(|reason| self.problem(&reason))?;
                options.metrics_addr = Some(text.to_owned());
            }
            "node-generic-resources" => {
                let check = |text: &str| options::check_generic_resources(&[text.to_owned()]);
                options.node_generic_resource = self.list(&check)?;
                options::check_generic_resources(&options.node_generic_resource)
                    .map_err(|reason| self.problem(&reason))?;
            }
            "proxies" => config.proxy_variables = self.proxies()?,
            "registry-ca" => {
                let path = self.path()?;
                options::check_registry_ca(&path).map_err(|reason| self.problem(&reason))?;
                options.registry_ca = Some(path);
            }
            "registry-mirrors" => {
                options.registry_mirror =
                    self.list(&|text| options::parse_mirror(text).map(drop))?;
            }
            // `"debug": false` and `"live-restore": true` are the defaults.
            _ => {}
        }
        Ok(())
    }

    fn problem(&self, reason: &str) -> Problem {
        Problem { line: self.node.line, key: self.key.to_owned(), reason: reason.to_owned() }
    }

    /// Docker treats `null` and `""` as absent, and its sample file is full of them.
    fn is_unset(&self) -> bool {
        matches!(self.node.value, Value::Null) || self.text().is_ok_and(str::is_empty)
    }

    fn wrong_type(&self, expected: &str) -> Problem {
        let found = match self.node.value {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number => "a number",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Object(_) => "an object",
        };
        self.problem(&format!("expected {expected}, found {found}"))
    }

    fn boolean(&self) -> Result<bool, Problem> {
        match self.node.value {
            Value::Bool(value) => Ok(value),
            _ => Err(self.wrong_type("true or false without quotes")),
        }
    }

    fn text(&self) -> Result<&str, Problem> {
        match &self.node.value {
            Value::Text(text) => Ok(text),
            _ => Err(self.wrong_type("a string in double quotes")),
        }
    }

    fn list(&self, check: &dyn Fn(&str) -> Result<(), String>) -> Result<Vec<String>, Problem> {
        let Value::List(items) = &self.node.value else {
            return Err(self.wrong_type("a list such as [\"a\", \"b\"]"));
        };
        let checked = |node| {
            let item = Setting { key: self.key, node };
            let text = item.text()?;
            check(text).map(|()| text.to_owned()).map_err(|reason| item.problem(&reason))
        };
        items.iter().map(checked).collect()
    }

    fn path(&self) -> Result<PathBuf, Problem> {
        let text = self.text()?;
        if !text.starts_with('/') || text.contains(char::is_control) {
            return Err(self.problem(&format!("{text:?}: write an absolute path")));
        }
        // Interface and table names are derived from the data root, so drop a trailing slash.
        Ok(Path::new(text).components().collect())
    }

    fn data_root(&self) -> Result<PathBuf, Problem> {
        let root = self.path()?;
        // Both programs have a directory `volumes`, which `skep uninstall` deletes.
        let has = |name: &str| root.join(name).exists();
        if has("engine-id") || (has("containers") && has("image")) {
            let reason = "holds Docker's data; remove the key or give skep its own directory";
            return Err(self.problem(&format!("{root:?} {reason}")));
        }
        Ok(root)
    }

    fn log_level(&self) -> Result<LevelFilter, Problem> {
        let text = self.text()?;
        match text.to_ascii_lowercase().as_str() {
            "trace" => Ok(LevelFilter::Trace),
            "debug" => Ok(LevelFilter::Debug),
            "info" => Ok(LevelFilter::Info),
            "warn" | "warning" => Ok(LevelFilter::Warn),
            "error" | "fatal" | "panic" => Ok(LevelFilter::Error),
            _ => Err(self.problem(&format!("{text:?}: use debug, info, warn or error"))),
        }
    }

    fn proxies(&self) -> Result<Vec<(&'static str, String)>, Problem> {
        let Value::Object(members) = &self.node.value else {
            return Err(self.wrong_type("an object such as {\"https-proxy\": \"URL\"}"));
        };
        let mut variables = Vec::new();
        for (name, node) in members {
            let member = Setting { key: &format!("{}.{name}", self.key), node };
            let Some((_, variable)) = PROXY_KEYS.iter().find(|(key, _)| key == name) else {
                return Err(member.problem("unknown key; use http-proxy, https-proxy or no-proxy"));
            };
            if member.is_unset() {
                continue;
            }
            let text = member.text()?;
            if name != "no-proxy" && !ProxyConfig::is_valid_server(text) {
                // The value may contain a password.
                return Err(member.problem("write an http:// or https:// URL"));
            }
            variables.push((*variable, text.to_owned()));
        }
        Ok(variables)
    }
}

/// Docker accepts a URL as an insecure registry.
fn strip_scheme(registry: &str) -> &str {
    let host = registry.strip_prefix("http://").or_else(|| registry.strip_prefix("https://"));
    host.map_or(registry, |host| host.trim_end_matches('/'))
}

fn suggestion(unknown: &str) -> String {
    let name = unknown.trim_matches(['-', ' ']).to_ascii_lowercase();
    if PROXY_KEYS.iter().any(|(key, _)| *key == name) {
        return "put it inside \"proxies\": { }".to_owned();
    }
    let by_flag = KEYS.iter().find(|(_, flag)| flag.is_some_and(|flag| flag[2..] == name));
    let known = KEYS.iter().map(|(key, _)| *key).chain(docker_keys::all());
    match by_flag.map(|(key, _)| *key).or_else(|| nearest(&name, known)) {
        Some(key) => format!("did you mean \"{key}\"?"),
        None => "for the list of keys, see skep help install".to_owned(),
    }
}
