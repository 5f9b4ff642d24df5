//! A service's `volumes` and `tmpfs`.

use std::path::PathBuf;

use skep_base::units::parse_ram;
use skep_model::data_name::DataName;
use skep_model::engine::container_spec::{BindOptions, Mount, TmpfsOptions, VolumeOptions};
use skep_model::engine::{Driver, Labels};
use skep_model::label;
use skep_model::local_data::path_volume_name;

use super::Scope;
use super::field::{Field, octal};
use super::standby::Standbys;
use crate::stack::{Origin, Service};

/// Returns the mounts, the relative paths among their sources in resolved form, and their standbys.
pub(super) fn translate(
    scope: &Scope<'_>,
    service: &Field<'_>,
    key: &str,
) -> (Vec<Mount>, Vec<PathBuf>, Standbys) {
    let mut builder =
        Builder { scope, service: key, local_paths: Vec::new(), standbys: Standbys::default() };
    let mut mounts: Vec<Mount> =
        service.list("volumes").iter().filter_map(|item| builder.mount(item)).collect();
    mounts.extend(service.list("tmpfs").iter().filter_map(|item| item.parse(short_tmpfs)));
    (mounts, builder.local_paths, builder.standbys)
}

/// Applies `volumes_from`. The loader has made each source a dependency, so there is no cycle.
pub(super) fn inherit(scope: &Scope<'_>, services: &mut [Service]) {
    let fields = scope.services();
    let mut pending = Vec::new();
    for (index, (_, field)) in fields.iter().enumerate() {
        // A later source hides the mounts of an earlier one.
        for entry in field.list("volumes_from").into_iter().rev() {
            let text = entry.as_text().unwrap_or_default();
            let (key, mode) = text.split_once(':').unwrap_or((&text, "rw"));
            match fields.iter().position(|it| it.0 == key).filter(|_| matches!(mode, "ro" | "rw")) {
                Some(source) => pending.push((index, source, mode == "ro", entry)),
                None => entry.error(
                    "write SERVICE[:ro] with a service of this file, or mount the other project's \
                     volumes as external ones",
                ),
            }
        }
    }
    while let Some(at) =
        pending.iter().position(|entry| pending.iter().all(|other| other.0 != entry.1))
    {
        let (index, source, read_only, entry) = pending.remove(at);
        let (source, service) = (services[source].clone(), &mut services[index]);
        let mut inherited = source.spec.task_template.container_spec.unwrap_or_default().mounts;
        inherited.retain(|it| it.r#type != "tmpfs");
        if inherited.is_empty() {
            entry
                .error("that service has no `volumes`: list the paths of its image's VOLUME there");
        }
        let mounts = &mut service.spec.task_template.container_spec.get_or_insert_default().mounts;
        inherited.retain(|mount| mounts.iter().all(|own| own.target != mount.target));
        for mut mount in inherited {
            let paths = source.local_paths.iter().filter(|it| it.as_os_str() == &*mount.source);
            service.local_paths.extend(paths.cloned());
            mount.source = mount.source.replace("{{.Task.Slot}}", "1");
            mount.read_only |= read_only;
            mounts.push(mount);
        }
    }
}

/// The name of the volume that the file calls `key`, if that volume must already exist.
pub(super) fn external(scope: &Scope<'_>, key: &str) -> Option<(DataName, Origin)> {
    let (definition, name) = scope.definition("volumes", key)?;
    definition.flag("external").then(|| (DataName::new(name), definition.origin()))
}

struct Builder<'a> {
    scope: &'a Scope<'a>,
    service: &'a str,
    local_paths: Vec<PathBuf>,
    standbys: Standbys,
}

impl Builder<'_> {
    fn mount(&mut self, item: &Field<'_>) -> Option<Mount> {
        // `consistency` only concerns Docker Desktop.
        item.get("consistency");
        let Some(kind) = item.choice("type", &["volume", "bind", "tmpfs"]) else {
            item.skip();
            return None;
        };
        let mut mount = Mount {
            r#type: kind.to_owned(),
            source: item.text("source").unwrap_or_default(),
            target: item.text("target").unwrap_or_default(),
            read_only: item.flag("read_only"),
            ..Mount::default()
        };
        // The short syntax allows the options of a bind on a volume, and the reverse.
        for other in ["volume", "bind", "tmpfs"].into_iter().filter(|other| *other != kind) {
            if let Some(options) = item.get(other).filter(|it| !it.children().is_empty()) {
                report_misplaced(&options, kind);
            }
        }
        match kind {
            "bind" => self.bind(item, &mut mount),
            "volume" => self.volume(item, &mut mount),
            _ => {
                mount.tmpfs_options = item.get("tmpfs").map(|options| TmpfsOptions {
                    size_bytes: options.bytes("size").unwrap_or_default(),
                    mode: options.mode("mode").unwrap_or_default(),
                    options: Vec::new(),
                });
            }
        }
        self.standbys.add(item, &DataName::new(&mount.source));
        Some(mount)
    }

    fn host_path(&mut self, field: &Field<'_>, source: &str) -> String {
        let path = self.scope.resolve(field, source);
        let text = path.to_string_lossy().into_owned();
        if !source.starts_with('/') {
            self.local_paths.push(path);
        }
        text
    }

    fn bind(&mut self, item: &Field<'_>, mount: &mut Mount) {
        if mount.source.is_empty() {
            item.error("a bind mount needs a source");
        }
        // A source that starts with a template is absolute once a node has expanded it.
        if !mount.source.starts_with("{{") {
            mount.source = self.host_path(item, &mount.source);
        }
        let Some(options) = item.get("bind") else { return };
        let recursive =
            options.choice("recursive", &["enabled", "disabled", "writable", "readonly"]);
        // A directory in place of a missing socket would stop its server from starting.
        let create = options.boolean("create_host_path").unwrap_or(true);
        mount.bind_options = Some(BindOptions {
            propagation: options.text("propagation").unwrap_or_default(),
            non_recursive: recursive == Some("disabled"),
            create_mountpoint: create && !mount.source.ends_with(".sock"),
            read_only_non_recursive: recursive == Some("writable"),
            read_only_force_recursive: recursive == Some("readonly"),
        });
    }

    fn volume(&mut self, item: &Field<'_>, mount: &mut Mount) {
        let mut options = VolumeOptions::default();
        if let Some(settings) = item.get("volume") {
            options.no_copy = settings.flag("nocopy");
            options.subpath = settings.text("subpath").unwrap_or_default();
            options.labels = settings.text_map("labels");
        }
        match self.scope.definition("volumes", &mount.source) {
            Some((definition, name)) => {
                self.standbys.add(&definition, &DataName::new(&name));
                mount.source = name;
                self.apply_definition(&definition, &mut options);
            }
            // Compose keeps an anonymous volume when it replaces a container. A task would get a
            // new one, so the volume needs a name.
            None => {
                let service = self.scope.service_name(self.service);
                mount.source = path_volume_name(&service, &mount.target, "{{.Task.Slot}}");
                options.labels.extend(self.scope.labels(None));
            }
        }
        mount.volume_options = Some(options);
    }

    fn apply_definition(&mut self, definition: &Field<'_>, options: &mut VolumeOptions) {
        if let Some(extensions) = definition.get("x-skep") {
            for (key, label) in [("pinned", label::PINNED), ("shareable", label::SHAREABLE)] {
                if let Some(value) = extensions.boolean(key) {
                    label.set(&mut options.labels, value);
                }
            }
        }
        if definition.flag("external") {
            return;
        }
        options.labels.extend(self.scope.labels(Some(definition)));
        let mut driver_options: Labels = definition.text_map("driver_opts");
        if let Some(driver) = definition.get("driver")
            && let Some(name) = driver.as_text().filter(|name| name != "local")
        {
            return driver.error(format!(
                "the volume driver {name:?} is not supported: use the local driver, with \
                 driver_opts for NFS or CIFS"
            ));
        }
        let is_bind = |list: &String| list.split(',').any(|it| matches!(it, "bind" | "rbind"));
        if driver_options.get("o").is_some_and(is_bind)
            && let Some(device) = driver_options.get_mut("device").filter(|it| !it.is_empty())
        {
            *device = self.host_path(definition, device);
        }
        if !driver_options.is_empty() {
            let driver = Driver { name: "local".to_owned(), options: driver_options };
            options.driver_config = Some(driver);
        }
    }
}

/// Reports the options of a mount type other than `kind`. One that restricts access is an error.
fn report_misplaced(options: &Field<'_>, kind: &str) {
    let restricts_access = |(key, option): &(&str, Field<'_>)| match *key {
        "subpath" | "mode" => true,
        "recursive" => matches!(option.node.as_str(), Some("disabled" | "readonly")),
        _ => false,
    };
    match options.children().into_iter().find(restricts_access) {
        Some((key, _)) => options.refuse(format!(
            "`{key}` does not apply to a {kind} mount: remove it, or change the mount's type"
        )),
        None => options.ignore(&format!("these options do not apply to a {kind} mount")),
    }
}

/// Parses `PATH[:OPTION,…]`.
fn short_tmpfs(text: &str) -> Result<Mount, String> {
    let (target, list) = text.split_once(':').unwrap_or((text, ""));
    let mut mount =
        Mount { r#type: "tmpfs".to_owned(), target: target.to_owned(), ..Mount::default() };
    let mut options = TmpfsOptions::default();
    for option in list.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) if !size.ends_with('%') => {
                options.size_bytes = parse_ram(size).map_err(|e| e.to_string())?
            }
            Some(("mode", mode)) => options.set_mode(octal(mode)?),
            Some((key, value)) => options.options.push(vec![key.to_owned(), value.to_owned()]),
            None if matches!(option, "ro" | "rw") => mount.read_only = option == "ro",
            None => options.options.push(vec![option.to_owned()]),
        }
    }
    mount.tmpfs_options = Some(options);
    Ok(mount)
}
