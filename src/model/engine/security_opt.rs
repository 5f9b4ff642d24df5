//! Parses Docker's `--security-opt` syntax, which Compose files use as `security_opt`.

use super::container_spec::{Privileges, SeLinuxContext, SecurityProfile};
use crate::service::{DEFAULT_APPARMOR_PROFILE, check_apparmor_profile};

impl Privileges {
    /// Applies one option, written as `KEY=VALUE` or `KEY:VALUE`. An option that names a default
    /// clears its field.
    ///
    /// # Errors
    /// When the option is unknown or unsupported. The message lists the alternatives.
    pub fn apply_option(&mut self, option: &str) -> Result<(), String> {
        let (key, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        let mode = |mode: &str| Some(SecurityProfile { mode: mode.into(), profile: String::new() });
        match (key, value) {
            ("no-new-privileges", "" | "1" | "t" | "T" | "true" | "True" | "TRUE") => {
                self.no_new_privileges = true;
            }
            ("no-new-privileges", "0" | "f" | "F" | "false" | "False" | "FALSE") => {
                self.no_new_privileges = false;
            }
            ("seccomp", "unconfined") => self.seccomp = mode("unconfined"),
            ("seccomp", "builtin") => self.seccomp = None,
            ("apparmor", "unconfined") => self.set_app_armor(mode("disabled"), ""),
            ("apparmor", "docker-default" | DEFAULT_APPARMOR_PROFILE) => {
                self.set_app_armor(None, "")
            }
            ("apparmor", name) if check_apparmor_profile(name).is_ok() => {
                self.set_app_armor(None, name)
            }
            ("label", "disable") => {
                self.se_linux_context =
                    Some(SeLinuxContext { disable: true, ..SeLinuxContext::default() });
            }
            ("systempaths", "unconfined") => self.system_paths_unconfined = true,
            _ => return Err(format!("invalid security option {option:?}: {}", remedy(key))),
        }
        Ok(())
    }

    /// Restores the default of an option. Only its key matters, so `seccomp` is enough.
    ///
    /// # Errors
    /// When the key is unknown.
    pub fn remove_option(&mut self, option: &str) -> Result<(), String> {
        match option.split(['=', ':']).next().unwrap_or_default() {
            "no-new-privileges" => self.no_new_privileges = false,
            "seccomp" => self.seccomp = None,
            "apparmor" => self.set_app_armor(None, ""),
            "label" => self.se_linux_context = None,
            "systempaths" => self.system_paths_unconfined = false,
            key => return Err(format!("invalid security option {option:?}: {}", remedy(key))),
        }
        Ok(())
    }

    fn set_app_armor(&mut self, mode: Option<SecurityProfile>, profile: &str) {
        (self.app_armor, self.app_armor_profile) = (mode, profile.to_owned());
    }

    /// The options that differ from the defaults.
    #[must_use]
    pub fn options(&self) -> Vec<String> {
        let all = [
            (self.no_new_privileges, "no-new-privileges"),
            (self.seccomp.as_ref().is_some_and(|it| it.mode == "unconfined"), "seccomp=unconfined"),
            (
                self.app_armor.as_ref().is_some_and(|it| it.mode == "disabled"),
                "apparmor=unconfined",
            ),
            (self.se_linux_context.as_ref().is_some_and(|it| it.disable), "label=disable"),
            (self.system_paths_unconfined, "systempaths=unconfined"),
        ];
        let profile = &self.app_armor_profile;
        let profile = (!profile.is_empty()).then(|| format!("apparmor={profile}"));
        all.into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|it| it.1.to_owned())
            .chain(profile)
            .collect()
    }
}

fn remedy(key: &str) -> &'static str {
    match key {
        "no-new-privileges" => "use no-new-privileges=true or no-new-privileges=false",
        "seccomp" => {
            "custom seccomp profiles are not supported; use seccomp=builtin or seccomp=unconfined"
        }
        "apparmor" => {
            "use apparmor=unconfined, or the name of a profile that is loaded on the nodes"
        }
        "label" => "SELinux labels are not supported; remove it or use label=disable",
        "systempaths" => "remove it or use systempaths=unconfined",
        _ => {
            "use no-new-privileges, seccomp=unconfined, apparmor=unconfined, label=disable or \
             systempaths=unconfined"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_set_and_clear_their_fields() {
        for (options, json) in [
            ("no-new-privileges", r#"{"NoNewPrivileges":true}"#),
            ("no-new-privileges:true", r#"{"NoNewPrivileges":true}"#),
            ("no-new-privileges=true no-new-privileges=false", "{}"),
            ("seccomp:unconfined", r#"{"Seccomp":{"Mode":"unconfined"}}"#),
            ("seccomp=unconfined seccomp=builtin", "{}"),
            ("apparmor=unconfined", r#"{"AppArmor":{"Mode":"disabled"}}"#),
            ("apparmor:unconfined apparmor:docker-default", "{}"),
            ("apparmor=unconfined apparmor=web", r#"{"AppArmorProfile":"web"}"#),
            ("apparmor=web apparmor=skep-default", "{}"),
            ("label:disable", r#"{"SELinuxContext":{"Disable":true}}"#),
            ("systempaths=unconfined", r#"{"SystemPathsUnconfined":true}"#),
        ] {
            let mut privileges = Privileges::default();
            options.split(' ').for_each(|option| privileges.apply_option(option).unwrap());
            assert_eq!(serde_json::to_string(&privileges).unwrap(), json, "{options}");
            privileges.options().iter().for_each(|it| privileges.remove_option(it).unwrap());
            assert_eq!(privileges, Privileges::default(), "{options}");
        }
    }

    #[test]
    fn other_options_are_refused_with_a_remedy() {
        for (option, remedy) in [
            ("no-new-privileges=yes", "no-new-privileges=true"),
            ("seccomp=./profile.json", "seccomp=unconfined"),
            ("seccomp", "seccomp=builtin"),
            ("apparmor:a b", "apparmor=unconfined"),
            ("label=type:container_t", "label=disable"),
            ("systempaths=confined", "systempaths=unconfined"),
            ("", "use no-new-privileges, "),
        ] {
            let mut privileges = Privileges::default();
            let error = privileges.apply_option(option).unwrap_err();
            assert!(error.contains(&format!("{option:?}")) && error.contains(remedy), "{error}");
            assert_eq!(privileges, Privileges::default());
        }
    }
}
