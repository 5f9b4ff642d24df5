//! Persists the driver options of a volume in `volumes/NAME/options`.
//!
//! The `_data` of such a volume is a symbolic link to its mount point, which exists only while the
//! volume is mounted. Nothing can therefore use it as an empty directory: not this release with a
//! lost options file, and not a release that knows no options. Removing the volume removes only the
//! link.

use std::fs;
use std::path::Path;

use skep_base::encoding::wire::Kind;
use skep_base::io_error::ignore_not_found;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_os::disk::state_file;

use super::DATA_DIR;
use crate::data::error::{DataError, IoContext};
use crate::data::files::failed;

const FILE: &str = "options";
const VERSION: u16 = 1;

/// Whether the volume in `volume_dir` has driver options.
#[must_use]
pub(crate) fn has_options(volume_dir: &Path) -> bool {
    volume_dir.join(FILE).exists()
}

/// The options of the volume in `volume_dir`; empty for a plain directory.
pub(super) fn read(volume_dir: &Path) -> Result<Labels, DataError> {
    let options = state_file::read(&volume_dir.join(FILE), Kind::VOLUME_OPTIONS, VERSION);
    options.map(Option::unwrap_or_default).map_err(|err| {
        DataError::Volume(
            Problem::from_error(&err)
                .prefixed("cannot read the volume's driver options: ")
                .separated_by("; ")
                .mention("run", "skep volume create")
                .advise(" with them, which keeps the data on its device"),
        )
    })
}

/// Durably writes the options and the link to the mount point. Only root can read the file.
pub(super) fn write(
    volume_dir: &Path,
    options: &Labels,
    mount_point: &Path,
) -> Result<(), DataError> {
    link(volume_dir, mount_point)?;
    let path = volume_dir.join(FILE);
    state_file::write(&path, Kind::VOLUME_OPTIONS, VERSION, options)
        .map_err(|err| failed(&path, err))
}

/// Points `_data` at the mount point, which moves with the exec root.
pub(super) fn link(volume_dir: &Path, mount_point: &Path) -> Result<(), DataError> {
    let data = volume_dir.join(DATA_DIR);
    if fs::read_link(&data).is_ok_and(|target| target == mount_point) {
        return Ok(());
    }
    ignore_not_found(fs::remove_file(&data)).context("remove", &data)?;
    std::os::unix::fs::symlink(mount_point, &data).context("create the link", &data)
}

#[cfg(test)]
mod tests {
    use skep_model::volume_options::from_text;

    use super::*;
    use crate::data::volume::Volumes;

    #[test]
    fn a_volume_with_options_never_becomes_a_plain_directory() {
        let root = std::env::temp_dir().join(format!("skep-volume-options-{}", std::process::id()));
        let (volume_dir, none) = (root.join("volumes/nas"), Labels::new());
        let options = from_text("type=nfs device=:/x o=addr=nas");
        let volumes = Volumes::for_test(root.join("volumes"));
        volumes.create(&"plain".into(), &none, &none).unwrap();
        volumes.create(&"nas".into(), &none, &options).unwrap();
        let hex = skep_base::hex::encode(fs::read(volume_dir.join(FILE)).unwrap());
        expect_test::expect_file!["../../../../tests/data/wire/volume-options-1.hex"]
            .assert_eq(&format!("{hex}\n"));

        let volumes = Volumes::for_test(root.join("volumes"));
        assert_eq!(volumes.create(&"nas".into(), &none, &none).unwrap().options, options);
        let local: Vec<_> = volumes.index().named().iter().map(|it| it.local).collect();
        assert_eq!(local, [false, true]);
        let error = volumes.ensure(&"plain".into(), &none, &options).unwrap_err().to_string();
        assert!(error.contains("exists on this node with other driver options"), "{error}");

        fs::write(volume_dir.join(FILE), "damaged").unwrap();
        let error = volumes.ensure(&"nas".into(), &none, &none).unwrap_err().to_string();
        assert!(error.contains("cannot read the volume's driver options"), "{error}");
        assert!(volumes.get(&"nas".into()).is_some(), "it can still be removed");
        fs::remove_file(volume_dir.join(FILE)).unwrap();
        volumes.ensure(&"nas".into(), &none, &none).unwrap_err();
        assert!(
            volumes.get(&"nas".into()).is_some(),
            "a claim on it must not report the data as lost"
        );
        assert!(!volume_dir.join(DATA_DIR).exists());
        assert_eq!(volumes.create(&"nas".into(), &none, &options).unwrap().options, options);

        let data = volumes.ensure(&"plain".into(), &none, &none).unwrap();
        fs::rename(&data, root.join("disk")).unwrap();
        std::os::unix::fs::symlink(root.join("disk"), &data).unwrap();
        assert_eq!(
            volumes.ensure(&"plain".into(), &none, &none).unwrap(),
            data,
            "the user's link works"
        );
        fs::remove_dir_all(root).unwrap();
    }
}
