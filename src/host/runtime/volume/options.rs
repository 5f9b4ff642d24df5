//! Persists the driver options of a volume in `volumes/NAME/options`.
//!
//! The `_data` of such a volume is a symbolic link to its mount point, which exists only while the
//! volume is mounted. Nothing can therefore use it as an empty directory: not this release with a
//! lost options file, and not a release that knows no options. Removing the volume removes only the
//! link.

use std::fs;
use std::path::Path;

use super::{DATA, failed};
use crate::base::chain;
use crate::host::disk::ledger;
use crate::host::runtime::error::{Doing, RuntimeError, unless_absent};
use crate::model::service::Labels;
use crate::model::wire::Kind;

const FILE: &str = "options";
const VERSION: u16 = 1;

/// Whether the volume in `folder` has driver options.
#[must_use]
pub fn has_options(folder: &Path) -> bool {
    folder.join(FILE).exists()
}

/// The options of the volume in `folder`; empty for a plain directory.
pub(super) fn read(folder: &Path) -> Result<Labels, RuntimeError> {
    let options = ledger::read(&folder.join(FILE), Kind::VOLUME_OPTIONS, VERSION);
    options.map(Option::unwrap_or_default).map_err(|err| {
        RuntimeError::Volume(format!(
            "cannot read the volume's driver options: {}; remove the volume and create it again, \
             which keeps the data on its device",
            chain::text(&err)
        ))
    })
}

/// Durably writes the options and the link to the mount point. Only root can read the file.
pub(super) fn write(folder: &Path, options: &Labels, point: &Path) -> Result<(), RuntimeError> {
    link(folder, point)?;
    let path = folder.join(FILE);
    ledger::write(&path, Kind::VOLUME_OPTIONS, VERSION, options).map_err(|err| failed(&path, err))
}

/// Points `_data` at the mount point, which moves with the exec root.
pub(super) fn link(folder: &Path, point: &Path) -> Result<(), RuntimeError> {
    let data = folder.join(DATA);
    if fs::read_link(&data).is_ok_and(|target| target == point) {
        return Ok(());
    }
    unless_absent(fs::remove_file(&data)).doing("remove", &data)?;
    std::os::unix::fs::symlink(point, &data).doing("create the link", &data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::install::stored_level;
    use crate::host::runtime::volume::Volumes;
    use crate::model::volume_options::from_text;

    #[test]
    fn a_volume_with_options_never_becomes_a_plain_directory() {
        let root = std::env::temp_dir().join(format!("skep-volume-options-{}", std::process::id()));
        let (folder, none) = (root.join("volumes/nas"), Labels::new());
        let options = from_text("type=nfs device=:/x o=addr=nas");
        let volumes = Volumes::for_test(root.join("volumes"));
        volumes.create("plain", &none, &none).unwrap();
        assert_eq!(stored_level::required(&root), 1);
        volumes.create("nas", &none, &options).unwrap();
        assert_eq!(stored_level::required(&root), 2);
        let hex: String =
            fs::read(folder.join(FILE)).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect_file!["../../../../tests/data/wire/volume-options-1.hex"]
            .assert_eq(&format!("{hex}\n"));

        let volumes = Volumes::for_test(root.join("volumes"));
        assert_eq!(volumes.create("nas", &none, &none).unwrap().options, options);
        let local: Vec<_> = volumes.index().named().iter().map(|it| it.local).collect();
        assert_eq!(local, [false, true]);
        let refused = volumes.ensure("plain", &none, &options).unwrap_err().to_string();
        assert!(refused.contains("exists on this node with other driver options"), "{refused}");

        fs::write(folder.join(FILE), "damaged").unwrap();
        let refused = volumes.ensure("nas", &none, &none).unwrap_err().to_string();
        assert!(refused.contains("cannot read the volume's driver options"), "{refused}");
        assert!(volumes.get("nas").is_some(), "it can still be removed");
        // This is also what the first release sees.
        fs::remove_file(folder.join(FILE)).unwrap();
        volumes.ensure("nas", &none, &none).unwrap_err();
        assert!(!folder.join(DATA).exists());
        fs::remove_dir_all(root).unwrap();
    }
}
