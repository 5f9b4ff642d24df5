//! Finds how the project that a restore would start differs from the deployed one.
//!
//! The folder may have edits that were never deployed, and no file has the variables that `up` took
//! from its shell. No sentence has the value of a variable, because that may be a password.

use std::collections::{BTreeMap, BTreeSet};

use skep_compose::diagnostic::Diagnostics;
use skep_compose::project::Project;
use skep_compose::stack::{Defaults, Stack};
use skep_compose::translate::translate;
use skep_model::data_name::DataName;
use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::project::{ProjectFile, ProjectFiles, ProjectState};
use skep_model::engine::service::ServiceSpec;
use skep_model::label::FILE_IMAGE;
use skep_model::problem::Problem;

use super::previous::{is_mounted, label};
use crate::client::Client;
use crate::deploy::deployed::Deployed;
use crate::deploy::load::{LoadOptions, load_silently};
use crate::deploy::plan::payloads::PayloadPlan;
use crate::deploy::spec::{is_unnamed, key_of, mounts};
use crate::deploy::unsaved_variables;
use crate::error::CliError;

/// Returns one sentence for each difference. `files` are those that the backup saves.
pub(super) fn find(
    project: &Deployed,
    options: &LoadOptions,
    files: &ProjectFiles,
    last_deploy: &ProjectFiles,
    state: &ProjectState,
    client: &Client,
) -> Result<Vec<Problem>, CliError> {
    let mut differences = edited_files(last_deploy, files);
    let has_deployed_files = differences.is_empty();
    let unsaved =
        unsaved_variables::not_in_files(last_deploy, options, &project.services).join(", ");
    if !unsaved.is_empty() {
        let source =
            if last_deploy.has_piped_env_file() { "a pipe or its shell" } else { "its shell" };
        let text = format!(
            "the last deploy took the values of {unsaved} from {source}, which no backup saves"
        );
        differences.push(text.into());
    }
    let Some((file, stack)) = load_without_shell(&project.name, options) else {
        differences.push("the saved files need variables of the shell, which no backup has".into());
        return Ok(differences);
    };
    differences.extend(external_payloads(&stack));
    for service in project.services.iter().filter(|service| service.was_rolled_back()) {
        let key = key_of(&service.spec);
        let text =
            format!("service {key} was rolled back, and the saved files may be those that failed");
        differences.push(text.into());
    }
    let deployed = Vec::from_iter(
        project.services.iter().map(|it| &it.spec).filter(|spec| !spec.kind().is_one_off()),
    );
    let plan = |kind, saved| PayloadPlan::new(client, kind, saved, &mut Diagnostics::default());
    let (secrets, configs) = (plan("secret", &stack.secrets)?, plan("config", &stack.configs)?);
    for saved in stack.services.iter().map(|service| &service.spec) {
        if let Some(deployed) = deployed.iter().find(|spec| spec.name == saved.name) {
            differences.extend(changed_mounts(deployed, saved));
            differences.extend(changed_variables(deployed, saved).map(Problem::new));
            // A deploy that does not wait records its files, and may be rolled back later.
            if has_deployed_files {
                let changed = changed_container(deployed, saved, &secrets, &configs);
                differences.extend(changed.map(Problem::new));
            }
        }
    }
    // The claims are all that is left of the mounts of a project that is down.
    if deployed.is_empty() {
        let data = state.groups.iter().flat_map(|group| &group.data);
        differences.extend(data.filter(|name| !is_mounted(name, project, &file)).map(|name| {
            let text = format!(
                "the project has used {}, but the saved files do not mount it",
                label(name)
            );
            Problem::new(text).about(name)
        }));
    }
    Ok(differences)
}

/// Only the cluster has these, and a restore on another one needs the same values.
fn external_payloads(stack: &Stack) -> impl Iterator<Item = Problem> {
    let kinds = [("secret", &stack.secrets), ("config", &stack.configs)];
    kinds.into_iter().flat_map(|(kind, payloads)| {
        payloads.iter().filter(|payload| payload.data.is_none()).map(move |payload| {
            let name = &payload.name;
            format!("the external {kind} {name} is not in the backup, so keep a copy of its value")
                .into()
        })
    })
}

fn edited_files(deployed: &ProjectFiles, saved: &ProjectFiles) -> Vec<Problem> {
    // The last deploy may have come from another folder.
    let is_same = |old: &ProjectFile, file: &ProjectFile| {
        let name = old.path.strip_prefix(&deployed.directory);
        old.path == file.path
            || (name.is_some() && name == file.path.strip_prefix(&saved.directory))
    };
    let edited = saved.files.iter().filter(|file| {
        deployed.files.iter().any(|old| is_same(old, file) && old.data != file.data)
    });
    let describe = |file: &ProjectFile| {
        let mut failed_files = deployed.failed_deploy.iter().flat_map(|failed| &failed.files);
        let has_failed = failed_files.any(|failed| failed.data == file.data);
        let state = if has_failed { "whose deploy has failed" } else { "that was not deployed" };
        Problem::new(format!("{} has an edit {state}", file.path)).about(&file.path)
    };
    edited.map(describe).collect()
}

fn load_without_shell(project: &str, options: &LoadOptions) -> Option<(Project, Stack)> {
    let options = LoadOptions { name: Some(project.to_owned()), ..options.with_saved_input_only() };
    let (file, diagnostics) = load_silently(&options).ok()?;
    let file = file.filter(|_| diagnostics.errors.is_empty())?;
    let (stack, diagnostics) = translate(&file, &*options.host, Defaults::Compose);
    diagnostics.errors.is_empty().then_some((file, stack))
}

/// The sources that the file names, by their targets.
fn sources(spec: &ServiceSpec) -> BTreeMap<&str, &str> {
    let named =
        mounts(spec).iter().filter(|it| !it.source.is_empty() && !is_unnamed(it, &spec.name));
    named.map(|mount| (mount.target.as_str(), mount.source.as_str())).collect()
}

fn changed_mounts(deployed: &ServiceSpec, saved: &ServiceSpec) -> Vec<Problem> {
    let saved_sources = sources(saved);
    let mut differences = Vec::new();
    for mount in mounts(deployed).iter().filter(|mount| !mount.source.is_empty()) {
        let saved_source = saved_sources.get(mount.target.as_str());
        let replacement = match saved_source {
            Some(source) if *source == mount.source => continue,
            Some(source) => label(&DataName::new(*source)),
            None if is_unnamed(mount, &deployed.name) => continue,
            None => "nothing".to_owned(),
        };
        let text = format!(
            "service {} was deployed with {} at {}, but the saved files mount {replacement} there",
            key_of(deployed),
            label(&DataName::new(&mount.source)),
            mount.target
        );
        differences.push(Problem::new(text).about(&mount.source).about_all(saved_source));
    }
    differences
}

/// Compares the settings that the daemon stores as they are written.
fn changed_container(
    deployed: &ServiceSpec,
    saved: &ServiceSpec,
    secrets: &PayloadPlan,
    configs: &PayloadPlan,
) -> Option<String> {
    let old = deployed.task_template.container_spec.as_ref()?;
    let mut new = saved.task_template.container_spec.clone()?;
    new.secrets.iter_mut().for_each(|it| secrets.resolve(&mut it.secret_name, &mut it.secret_id));
    new.configs.iter_mut().for_each(|it| configs.resolve(&mut it.config_name, &mut it.config_id));
    let has_secret = |id: &String| old.secrets.iter().any(|it| it.secret_id == *id);
    let has_config = |id: &String| old.configs.iter().any(|it| it.config_id == *id);
    let test = |it: &ContainerSpec| it.healthcheck.clone().unwrap_or_default().test;
    let image = |it: &ServiceSpec| FILE_IMAGE.get(&it.labels).map(str::to_owned);
    let comparisons = [
        ("image", image(deployed).is_none_or(|it| Some(it) == image(saved))),
        ("command", (&old.command, &old.args) == (&new.command, &new.args)),
        ("user", old.user == new.user),
        ("working directory", old.dir == new.dir),
        ("health check", test(old) == test(&new)),
        ("secrets", new.secrets.iter().all(|it| has_secret(&it.secret_id))),
        ("configs", new.configs.iter().all(|it| has_config(&it.config_id))),
    ];
    let changed = comparisons.iter().filter(|(_, is_same)| !is_same).map(|(name, _)| *name);
    let changed = Vec::from_iter(changed).join(", ");
    (!changed.is_empty()).then(|| {
        format!("service {} differs from the saved files in its {changed}", key_of(deployed))
    })
}

fn variables(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.task_template.container_spec.iter().flat_map(|container| &container.env)
}

fn changed_variables(deployed: &ServiceSpec, saved: &ServiceSpec) -> Option<String> {
    let changed = variables(deployed).filter(|old| variables(saved).all(|new| new != *old));
    let names = BTreeSet::from_iter(changed.filter_map(|variable| variable.split('=').next()));
    let names = Vec::from_iter(names).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "service {} was deployed with values of {names} that the saved files do not have",
            key_of(deployed)
        )
    })
}
