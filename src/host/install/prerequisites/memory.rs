//! Advice for enabling the memory cgroup controller, which Raspberry Pi OS disables by default.

use std::fs;
use std::path::Path;

/// The kernel parameter that enables the controller.
const ENABLE_PARAMETER: &str = "cgroup_enable=memory";

/// The Raspberry Pi firmware's kernel command line file: the current path, and the one up to Debian 11.
const FIRMWARE_FILES: [&str; 2] = ["boot/firmware/cmdline.txt", "boot/cmdline.txt"];

/// Chooses the advice from the files under `root`, which is `/` except in tests.
pub(super) fn advice(root: &Path) -> String {
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap_or_default();
    let has_parameter =
        |text: &str| text.split_whitespace().any(|parameter| parameter == ENABLE_PARAMETER);
    let file = FIRMWARE_FILES.iter().find(|name| root.join(name).exists());
    let is_pi = read("proc/device-tree/model").starts_with("Raspberry Pi");
    match file {
        _ if has_parameter(&read("proc/cmdline")) => {
            "this kernel was built without it (CONFIG_MEMCG)".to_owned()
        }
        // The firmware reads only the first line, so a line appended with `tee -a` has no effect.
        Some(name) if has_parameter(read(name).lines().next().unwrap_or_default()) => {
            "reboot to enable it".to_owned()
        }
        Some(name) if is_pi => {
            format!("add {ENABLE_PARAMETER} to the one line in /{name}, then reboot")
        }
        Some(_) | None => {
            format!("add {ENABLE_PARAMETER} to the kernel's command line, then reboot")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the advice for a fake root with these files.
    fn advice_for(name: &str, files: &[(&str, &str)]) -> String {
        let root = std::env::temp_dir().join(format!("skep-memory-{}-{name}", std::process::id()));
        for (path, text) in files {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let advice = advice(&root);
        fs::remove_dir_all(&root).unwrap();
        advice
    }

    #[test]
    fn advice_names_the_cmdline_file_on_a_raspberry_pi() {
        let model = ("proc/device-tree/model", "Raspberry Pi 4 Model B Rev 1.4\0");
        let off = ("proc/cmdline", "cgroup_disable=memory console=tty1 rootwait\n");
        let new = ("boot/firmware/cmdline.txt", "console=tty1 rootwait\n");
        assert_eq!(
            advice_for("new", &[model, off, new]),
            "add cgroup_enable=memory to the one line in /boot/firmware/cmdline.txt, then reboot"
        );
        assert_eq!(
            advice_for("old", &[model, off, ("boot/cmdline.txt", "rootwait\n")]),
            "add cgroup_enable=memory to the one line in /boot/cmdline.txt, then reboot"
        );
        let below = ("boot/firmware/cmdline.txt", "rootwait\ncgroup_enable=memory\n");
        assert!(advice_for("below", &[model, off, below]).contains("to the one line"));
        let done = ("boot/firmware/cmdline.txt", "console=tty1 rootwait cgroup_enable=memory\n");
        assert!(advice_for("done", &[model, off, done]).starts_with("reboot"));
    }

    #[test]
    fn advice_names_only_the_parameter_elsewhere() {
        let off = ("proc/cmdline", "quiet cgroup_disable=memory\n");
        assert_eq!(
            advice_for("other", &[off]),
            "add cgroup_enable=memory to the kernel's command line, then reboot"
        );
        let on = ("proc/cmdline", "quiet cgroup_enable=memory\n");
        assert!(advice_for("built", &[on]).contains("CONFIG_MEMCG"));
    }
}
