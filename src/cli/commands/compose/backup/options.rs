//! Finds the options with which a project was deployed, so that a backup from cron needs none.

use std::path::Path;
use std::rc::Rc;

use skep_compose::load::Need;
use skep_compose::project::Project;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::label;

use crate::context::Context;
use crate::deploy::apply::project_files;
use crate::deploy::cluster;
use crate::deploy::input_files;
use crate::deploy::load::{LoadOptions, load_silently};
use crate::deploy::spec::key_of;
use crate::error::CliError;

/// The options of the last deploy. Those of this command only select the project, unless the deploy's
/// no longer load it.
pub(super) fn as_deployed(given: &LoadOptions, ctx: &mut Context) -> Result<LoadOptions, CliError> {
    let Some(file) = load_names(given) else { return Ok(given.clone()) };
    let name = file.root.str_at("name").unwrap_or_default();
    let services: Vec<Service> = cluster::list(&ctx.client, "/services", name)?;
    let mut specs = Vec::from_iter(services.into_iter().map(|service| service.spec));
    specs.retain(|spec| !spec.kind().is_one_off());
    let mut deployed = given.clone();
    if let Some(stored) = project_files::fetch(name, &ctx.client)? {
        apply(&mut deployed, &stored.options, &file.directory);
        // The pipes of the last deploy are gone.
        if stored.has_piped_compose_file() {
            deployed.files.clone_from(&given.files);
        }
        if stored.has_piped_env_file() && !given.env_files.is_empty() {
            deployed.env_files.clone_from(&given.env_files);
        }
    }
    if deployed.files.is_empty() {
        deployed.files = files_in_labels(&specs, &file);
    }
    let loaded = load_names(&deployed).filter(|other| other.root.str_at("name") == Some(name));
    let Some(loaded) = loaded else {
        input_files::check_unloadable(&deployed, &ctx.client)?;
        ctx.print_error(
            "WARNING: the files of the last deploy no longer load, so the backup has the options of \
             this command",
        )?;
        return Ok(given.clone());
    };
    deployed.profiles.extend(deployed_profiles(&specs, &loaded));
    Ok(deployed)
}

/// The project with the services of all profiles, whose data belongs to it too.
pub(super) fn load_all_profiles(options: &LoadOptions) -> Option<Project> {
    load_names(&LoadOptions { profiles: vec!["*".to_owned()], ..options.clone() })
}

pub(super) fn finds_no_file(options: &LoadOptions) -> bool {
    let host = Rc::new(options.host.for_reload(<_>::default()));
    let options = LoadOptions { need: Need::Names, host, ..options.clone() };
    options.files.is_empty() && load_silently(&options).is_ok_and(|(_, it)| it.found_no_file)
}

/// Prints nothing, because the caller loads the project again.
fn load_names(options: &LoadOptions) -> Option<Project> {
    let options = LoadOptions {
        need: Need::Names,
        skip_consistency: true,
        host: Rc::new(options.host.for_reload(<_>::default())),
        ..options.clone()
    };
    let (project, diagnostics) = load_silently(&options).ok()?;
    project.filter(|_| diagnostics.errors.is_empty())
}

/// Replaces the options with the stored ones, whose paths are relative to `directory`.
pub(super) fn apply(options: &mut LoadOptions, stored: &[String], directory: &Path) {
    let values = |flag: &'static str| {
        stored
            .as_chunks::<2>()
            .0
            .iter()
            .filter(move |pair| pair[0] == flag)
            .map(|pair| pair[1].clone())
    };
    let paths =
        |flag| Vec::from_iter(values(flag).map(|path| directory.join(path).display().to_string()));
    options.name = values("-p").next().or(options.name.take());
    // The deploy may have taken its files from `COMPOSE_FILE`, which the managers do not record.
    if values("-f").next().is_some() {
        options.files = paths("-f");
    }
    options.env_files = paths("--env-file");
    options.project_directory =
        paths("--project-directory").pop().or(options.project_directory.take());
    options.profiles = values("--profile").collect();
}

/// The Compose files of a service that was deployed with more of them than `file` has, as with
/// `COMPOSE_FILE`. Otherwise none.
fn files_in_labels(specs: &[ServiceSpec], file: &Project) -> Vec<String> {
    let lists = specs.iter().filter_map(|spec| label::CONFIG_FILES.get(&spec.labels));
    let is_extension = |paths: &Vec<String>| {
        paths.first().is_some_and(|first| Path::new(first).parent() == Some(&file.directory))
            && paths.iter().all(|path| Path::new(path).is_file())
            && paths.iter().any(|path| !file.files.iter().any(|loaded| loaded == Path::new(path)))
    };
    lists.filter(is_extension).max_by_key(Vec::len).unwrap_or_default()
}

/// The inactive profiles whose services are all deployed, by an earlier command or `COMPOSE_PROFILES`.
fn deployed_profiles(specs: &[ServiceSpec], file: &Project) -> Vec<String> {
    let (mut deployed, mut absent) = (Vec::new(), Vec::new());
    for (key, service) in &file.inactive {
        let profiles = service.items_at("profiles").iter().filter_map(|profile| profile.as_str());
        let is_deployed = specs.iter().any(|spec| key_of(spec) == key);
        if is_deployed { &mut deployed } else { &mut absent }.extend(profiles.map(str::to_owned));
    }
    deployed.retain(|profile| !absent.contains(profile));
    deployed.sort_unstable();
    deployed.dedup();
    deployed
}
