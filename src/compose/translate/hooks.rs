//! Stores a service's `post_start` and `pre_stop` hooks in its spec, so that `stop` and `start` find
//! them without the file.

use skep_model::deployment::Hook;
use skep_model::engine::deployment::Deployment;

use super::field::Field;

pub(super) fn record(service: &Field<'_>, deployment: &mut Deployment) {
    deployment.post_start = service.list("post_start").iter().map(translate).collect();
    deployment.pre_stop = service.list("pre_stop").iter().map(translate).collect();
}

fn translate(hook: &Field<'_>) -> Hook {
    let (cmd, variables) = (hook.texts("command"), hook.text_map("environment"));
    if cmd.is_empty() {
        hook.error("a hook needs a `command`");
    }
    Hook {
        cmd,
        env: variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        privileged: hook.flag("privileged"),
        user: hook.text("user").unwrap_or_default(),
        working_dir: hook.text("working_dir").unwrap_or_default(),
    }
}
