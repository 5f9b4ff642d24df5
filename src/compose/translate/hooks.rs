//! Stores a service's `post_start` and `pre_stop` hooks in its labels, so that `stop` and `start` find
//! them without the file.

use skep_model::engine::Labels;
use skep_model::engine::exec::ExecCreate;
use skep_model::label;

use super::field::Field;

pub(super) fn add_labels(service: &Field<'_>, labels: &mut Labels) {
    for (key, label) in [("post_start", label::POST_START), ("pre_stop", label::PRE_STOP)] {
        let hooks: Vec<_> = service.list(key).iter().map(request).collect();
        if !hooks.is_empty() {
            label.set(labels, hooks);
        }
    }
}

fn request(hook: &Field<'_>) -> ExecCreate {
    let (cmd, variables) = (hook.texts("command"), hook.text_map("environment"));
    if cmd.is_empty() {
        hook.error("a hook needs a `command`");
    }
    ExecCreate {
        cmd,
        env: variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        privileged: hook.flag("privileged"),
        user: hook.text("user").unwrap_or_default(),
        working_dir: hook.text("working_dir").unwrap_or_default(),
        ..ExecCreate::default()
    }
}
