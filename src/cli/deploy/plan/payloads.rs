//! Plans a stack's secrets or configs.
//!
//! Their content cannot change. If a file differs from the stored object, the deploy creates the
//! next version, `NAME.v2`, and services roll over to it. The daemon compares secrets, because a
//! hash in a label would let anyone who can list secrets guess a weak password.
//!
//! A version is removed once not even a rollback needs it. Content from a Compose file may be
//! empty.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::base64;
use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::Payload as Wanted;
use skep_model::engine::Driver;
use skep_model::engine::payload::{Payload, PayloadComparison, PayloadSpec};
use skep_model::payload::NAME_CHARS_MAX;
use skep_model::problem::Problem;

use crate::client::Client;
use crate::deploy::removal::Removal;
use crate::deploy::spec::stack_of;
use crate::error::CliError;

/// Stands for the ID of an object until the deploy has created it.
const PLACEHOLDER_ID: &str = "0000000000000000000000000";

/// The changes to the objects of one kind.
#[derive(Default)]
pub(crate) struct PayloadPlan {
    /// `secret` or `config`.
    pub kind: &'static str,
    pub create: Vec<PayloadSpec>,
    /// Existing objects with their new labels.
    pub relabel: Vec<Payload>,
    /// The name and ID of the version to use, by the name in the file.
    versions: BTreeMap<String, (String, String)>,
    superseded: Vec<Removal>,
}

impl PayloadPlan {
    pub(crate) fn new(
        client: &Client,
        kind: &'static str,
        desired: &[Wanted],
        diagnostics: &mut Diagnostics,
    ) -> Result<Self, CliError> {
        let mut plan = Self { kind, ..Self::default() };
        if desired.is_empty() {
            return Ok(plan);
        }
        let existing: Vec<Payload> = client.get(&format!("/{kind}s"))?;
        for desired in desired {
            let name = &desired.name;
            match (&desired.data, existing.iter().find(|it| it.spec.name == *name)) {
                (Some(_), _) if plan.versions.contains_key(name) => desired.origin.error(
                    diagnostics,
                    format!("another {kind} in the file is also named {name:?}: rename one"),
                ),
                (Some(data), first) => {
                    let version = plan.add(client, desired, data, &existing)?;
                    if version != *name && first.is_some_and(|first| is_shared(desired, first)) {
                        let message = format!(
                            "this stack uses the changed content as {version}; other users of \
                             {kind} {name} keep the old content"
                        );
                        desired.origin.warning(diagnostics, message);
                    }
                }
                (None, Some(found)) => plan.select_version(name, name, &found.id),
                (None, None) => {
                    let message =
                        Problem::new(format!("the external {kind} {name:?} does not exist"))
                            .about(name)
                            .mention("create it with", format!("skep {kind} create {name} FILE"));
                    desired.origin.error(diagnostics, message);
                    plan.select_version(name, name, PLACEHOLDER_ID);
                }
            }
        }
        Ok(plan)
    }

    /// Returns the name of the version to use.
    fn add(
        &mut self,
        client: &Client,
        desired: &Wanted,
        data: &[u8],
        existing: &[Payload],
    ) -> Result<String, CliError> {
        let mut spec = PayloadSpec {
            name: desired.name.clone(),
            labels: desired.labels.clone(),
            data: base64::encode(data),
            driver: None,
            version_of: String::new(),
            templating: desired
                .templating
                .then(|| Driver { name: "golang".into(), ..<_>::default() }),
        };
        let is_in_stack = |it: &Payload| stack_of(&it.spec.labels) == stack_of(&desired.labels);
        let is_version = |it: &&Payload| match it.spec.version_of.as_str() {
            "" => it.spec.name == desired.name,
            first => first == desired.name && is_in_stack(it),
        };
        let versions: Vec<&Payload> = existing.iter().filter(is_version).collect();
        let mut current = None;
        for version in &versions {
            if current.is_none() && self.has_content(client, version, &spec)? {
                current = Some(*version);
            } else if is_in_stack(version) && !is_shared(desired, version) {
                let (name, id) = (version.spec.name.clone(), version.id.clone());
                self.superseded.push(Removal::new(self.kind, name, id));
            }
        }
        spec.name = match current {
            Some(current) => current.spec.name.clone(),
            None => next_name(&desired.name, &versions, existing),
        };
        if spec.name != desired.name {
            spec.version_of.clone_from(&desired.name);
        }
        self.select_version(&desired.name, &spec.name, current.map_or(PLACEHOLDER_ID, |it| &it.id));
        let name = spec.name.clone();
        match current {
            None => self.create.push(spec),
            Some(current) if is_in_stack(current) && current.spec.labels != spec.labels => {
                let spec = PayloadSpec { labels: spec.labels, ..current.spec.clone() };
                self.relabel.push(Payload { spec, ..current.clone() });
            }
            Some(_) => {}
        }
        Ok(name)
    }

    fn has_content(
        &self,
        client: &Client,
        stored: &Payload,
        spec: &PayloadSpec,
    ) -> Result<bool, CliError> {
        if self.kind == "config" {
            let same_templating = stored.spec.templating.is_some() == spec.templating.is_some();
            return Ok(stored.spec.data == spec.data && same_templating);
        }
        let path = format!("/skep/secrets/{}/compare", stored.id);
        Ok(client.post_json::<PayloadComparison>(&path, spec)?.equal)
    }

    fn select_version(&mut self, source: &str, name: &str, id: &str) {
        self.versions.insert(source.to_owned(), (name.to_owned(), id.to_owned()));
    }

    /// Points a reference to the file's name at the version to use.
    pub(crate) fn resolve(&self, name: &mut String, id: &mut String) {
        if let Some(version) = self.versions.get(name.as_str()) {
            (*name, *id) = version.clone();
        }
    }

    /// The older versions whose IDs are not in `used`.
    pub(crate) fn obsolete(&self, used: &BTreeSet<&str>) -> Vec<Removal> {
        self.superseded.iter().filter(|it| !used.contains(it.id.as_str())).cloned().collect()
    }
}

/// Whether other stacks may know `version` by its name, which the file then sets with `name`.
fn is_shared(desired: &Wanted, version: &Payload) -> bool {
    let prefix = format!("{}_", stack_of(&desired.labels).unwrap_or_default());
    version.spec.name == desired.name && !desired.name.starts_with(&prefix)
}

/// The name for the version after `versions`.
fn next_name(first: &str, versions: &[&Payload], existing: &[Payload]) -> String {
    let number = |payload: &&Payload| {
        let suffix = payload.spec.name.rsplit_once(".v").filter(|_| payload.spec.name != first);
        suffix.and_then(|(_, number)| number.parse::<u32>().ok()).unwrap_or(1)
    };
    let mut next = versions.iter().map(number).max().map_or(1, |last| u64::from(last) + 1);
    loop {
        let suffix = if next == 1 { String::new() } else { format!(".v{next}") };
        let name: String = first.chars().take(NAME_CHARS_MAX - suffix.len()).collect();
        let name = name + &suffix;
        if existing.iter().all(|it| it.spec.name != name) {
            return name;
        }
        next += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_numbered_and_fit_the_name_limit() {
        let long = "x".repeat(NAME_CHARS_MAX);
        let named = |name: &&str| Payload {
            spec: PayloadSpec { name: (*name).to_owned(), ..PayloadSpec::default() },
            ..Payload::default()
        };
        for (first, versions, others, expected) in [
            ("key", &[][..], &[][..], "key".to_owned()),
            ("key", &["key"], &[], "key.v2".to_owned()),
            ("key", &["key.v9", "key.v10"], &[], "key.v11".to_owned()),
            ("key", &["key"], &["key.v2"], "key.v3".to_owned()),
            ("key.v7", &["key.v7"], &[], "key.v7.v2".to_owned()),
            (&long, &[long.as_str()], &[], format!("{}.v2", &long[3..])),
        ] {
            let existing: Vec<Payload> = versions.iter().chain(others).map(named).collect();
            let versions: Vec<&Payload> = existing.iter().take(versions.len()).collect();
            assert_eq!(next_name(first, &versions, &existing), expected);
        }
    }
}
