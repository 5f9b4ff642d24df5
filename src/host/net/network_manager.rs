//! Keeps NetworkManager away from the tasks' interfaces. It deletes the routes of an interface that
//! it manages. Its own udev rule exempts veth links, but has missed some on an overloaded machine.

use std::fs;
use std::io;
use std::path::Path;

use skep_base::log_err;

use super::{Names, program};

/// Exists wherever NetworkManager is installed, also before it has started.
const INSTALLED_DIR: &str = "etc/NetworkManager";

/// Files here last until the next boot, so an uninstall leaves nothing to remove.
const RUNTIME_CONFIG_DIR: &str = "run/NetworkManager/conf.d";

/// Marks the daemon's interfaces as unmanaged, once per boot.
pub(super) fn exempt_task_links(names: &Names) {
    match write_config(Path::new("/"), &names.link_prefix) {
        Ok(true) => {
            let Some(nmcli) = program::find("nmcli") else { return };
            // This fails if NetworkManager has not started, which then reads the file by itself.
            let reloaded = program::run(&nmcli, &["general", "reload", "conf"]);
            log_err!(debug, reloaded, "NetworkManager has not reloaded its configuration");
        }
        result => log_err!(warn, result, "cannot exempt task interfaces from NetworkManager"),
    }
}

/// Returns whether it wrote the file.
fn write_config(root: &Path, link_prefix: &str) -> io::Result<bool> {
    let directory = root.join(RUNTIME_CONFIG_DIR);
    let path = directory.join(format!("skep-{link_prefix}.conf"));
    if !root.join(INSTALLED_DIR).is_dir() || path.exists() {
        return Ok(false);
    }
    let text =
        format!("[device-{link_prefix}]\nmatch-device=interface-name:{link_prefix}*\nmanaged=0\n");
    fs::create_dir_all(directory)?;
    fs::write(path, text).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_written_once_and_only_beside_network_manager() {
        let root =
            std::env::temp_dir().join(format!("skep-network-manager-{}", std::process::id()));
        assert!(!write_config(&root, "skabcd").unwrap());
        assert!(!root.join("run").exists());

        fs::create_dir_all(root.join(INSTALLED_DIR)).unwrap();
        assert!(write_config(&root, "skabcd").unwrap());
        assert!(!write_config(&root, "skabcd").unwrap());
        let path = root.join("run/NetworkManager/conf.d/skep-skabcd.conf");
        let expected = "[device-skabcd]\nmatch-device=interface-name:skabcd*\nmanaged=0\n";
        assert_eq!(fs::read_to_string(path).unwrap(), expected);
        fs::remove_dir_all(root).unwrap();
    }
}
