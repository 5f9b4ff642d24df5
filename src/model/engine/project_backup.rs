//! The manifest of `compose backup`. Every later release reads it, so fields are only added.
//!
//! ```text
//! FOLDER/manifest.json               written last, with one rename
//! FOLDER/archives-TIME/N-NAME.tar    the folder, each volume and bind source, and each saved image
//! ```
//!
//! The manifest has the length and CRC-32 of each archive. Its own checksum is the CRC-32 of its text
//! with eight zeros in that place.
//!
//! A copy through another system may convert it to UTF-16, add a byte order mark or carriage returns,
//! and change the case of names. None of that makes the backup unusable.

use skep_base::text_file;

use super::decode::read;
use super::engine;
use super::project::LeftOut;
use super::task::Platform;
use crate::data_name::DataName;
use crate::image::reference::Reference;

pub const MANIFEST: &str = "manifest.json";

/// A larger manifest is refused.
pub const MANIFEST_BYTES_MAX: u64 = 4 << 20;

/// A manifest with more values is refused before it is parsed, because each one needs memory.
const VALUES_MAX: usize = 50_000;

const FORMAT: u32 = 1;
const DIRECTORY_PREFIX: &str = "archives-";
const CHECKSUM_KEY: &str = "\"Checksum\": \"";
const NO_CHECKSUM: &str = "00000000";

engine! {
    Manifest {
        always {
            checksum: String,
            format: u32,
            project: String,
            created: String,
            /// The project's folder at that time.
            folder: String,
            /// The subdirectory with the archives.
            directory: String,
            /// The folder without the data that has archives of its own.
            files: Archive,
            services: Vec<SavedService>,
        }
        omit {
            /// A service writes to the folder itself, so a restore keeps none of the old files in place.
            is_folder_data: bool,
            /// The options of `compose` with which the files load in the folder.
            options: Vec<String>,
            data: Vec<SavedData>,
            /// The images that no registry has. Their names are those of `SavedService::image`.
            images: Vec<Archive>,
            left_out: Vec<LeftOut>,
            /// Of the cluster that ran the project. Release 0.9.0 wrote none.
            cluster_id: String = "ClusterID",
            /// The node and the inode of the folder, which a copy of it does not share. Release 0.9.0
            /// wrote none.
            folder_id: String = "FolderID",
            /// How the saved files differ from what was deployed. A restore prints these sentences.
            differences: Vec<String>,
            /// The read-only binds in the archive of the folder, relative to the folder. Release
            /// 0.9.0 wrote none.
            configuration: Vec<String>,
            /// The names of the variables that the last deploy took from its shell or from a pipe.
            /// Release 0.10.0 wrote none.
            unsaved_variables: Vec<String>,
        }
    }

    Archive {
        always { name: String, file: String, bytes: u64, crc32: u32 = "CRC32" }
    }

    /// A volume or a bind source, or a file outside the folder that the project reads.
    SavedData {
        always { archive: Archive, group: u32 }
        omit {
            /// A path as the Compose file has it, such as `./data` or `~/data`.
            source: String,
            /// The name of the node to which constraints tie the group.
            node: String,
            /// The paths in the containers at which services write to it.
            targets: Vec<String>,
            /// The content of a file that the project reads through a symbolic link in its folder.
            is_linked_file: bool,
            /// The folder of an earlier backup, which has files that the project's folder lacks.
            is_earlier_folder: bool,
        }
    }

    SavedService {
        always {
            /// Its name in the file.
            key: String,
            /// With the digest.
            image: String,
            /// As the file names it.
            file_image: String,
        }
        omit { constraints: Vec<String>, platforms: Vec<Platform> }
    }
}

/// The name of a subdirectory for archives. `time` is `YYYYMMDDTHHMMSS`.
#[must_use]
pub fn directory_name(time: &str, number: u32) -> String {
    format!("{DIRECTORY_PREFIX}{time}Z-{number}")
}

/// Whether [`directory_name`] has made this name, in any case.
#[must_use]
pub fn is_directory_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let parts = name.strip_prefix(DIRECTORY_PREFIX).and_then(|it| it.split_once("z-"));
    parts.is_some_and(|(time, number)| {
        time.len() == 15
            && [time, number].concat().replacen('t', "", 1).bytes().all(|it| it.is_ascii_digit())
    })
}

impl SavedData {
    /// The volume or the path that the archive has.
    #[must_use]
    pub fn name(&self) -> DataName {
        DataName::new(&self.archive.name)
    }
}

impl Manifest {
    #[must_use]
    pub fn encode(&self) -> String {
        let unsealed = Self { checksum: NO_CHECKSUM.to_owned(), format: FORMAT, ..self.clone() };
        let text = serde_json::to_string_pretty(&unsealed).unwrap_or_default() + "\n";
        text.replacen(NO_CHECKSUM, &format!("{:08x}", crc32fast::hash(text.as_bytes())), 1)
    }

    /// # Errors
    /// Says why the bytes are no intact manifest that this release can read.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let values = bytes.iter().filter(|byte| b",{[".contains(byte)).count();
        if bytes.len() as u64 > MANIFEST_BYTES_MAX || values > VALUES_MAX {
            return Err("it is too large for the manifest of a backup".to_owned());
        }
        let text = &text_file::decode(bytes)
            .map_err(|error| format!("it is damaged: line {} is no text", error.line))?;
        let (head, rest) =
            text.split_once(CHECKSUM_KEY).ok_or("it is not the manifest of a backup")?;
        let (checksum, tail) = rest.split_at_checked(NO_CHECKSUM.len()).unwrap_or_default();
        let unsealed = [head, CHECKSUM_KEY, NO_CHECKSUM, tail].concat();
        if checksum != format!("{:08x}", crc32fast::hash(unsealed.as_bytes())) {
            return Err("it is damaged or was edited: its checksum does not match".to_owned());
        }
        let mut manifest = Self::default();
        let parsed = read(&mut manifest, &mut serde_json::Deserializer::from_str(text));
        parsed.map_err(|error| format!("it is damaged: {error}"))?;
        if manifest.format != FORMAT {
            return Err("a newer release has written it: upgrade skep".to_owned());
        }
        let is_file_name = |it: &Archive| {
            !it.file.starts_with('.') && !it.file.is_empty() && !it.file.contains('/')
        };
        let is_valid = is_directory_name(&manifest.directory)
            && manifest.archives().all(is_file_name)
            && manifest.services.iter().all(|it| Reference::parse(&it.image).is_ok());
        if is_valid { Ok(manifest) } else { Err("it has an invalid name".to_owned()) }
    }

    pub fn archives(&self) -> impl Iterator<Item = &Archive> {
        [&self.files].into_iter().chain(self.data.iter().map(|it| &it.archive)).chain(&self.images)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../../tests/data/wire/project-backup-1.json");

    fn sample() -> Manifest {
        let archive = |name: &str, file: &str| Archive {
            name: name.into(),
            file: file.into(),
            bytes: 2_560,
            crc32: 7,
        };
        let image = format!("shop-web:latest@sha256:{}", "1".repeat(64));
        Manifest {
            project: "shop".into(),
            created: "2027-01-03T03:30:00Z".into(),
            folder: "/home/pi/shop".into(),
            directory: directory_name("20270103T033000", 1),
            files: archive("/home/pi/shop", "0-shop.tar"),
            services: vec![SavedService {
                key: "web".into(),
                image: image.clone(),
                file_image: "shop-web".into(),
                constraints: vec!["node.hostname==pi2".into()],
                platforms: vec![Platform { architecture: "arm64".into(), os: "linux".into() }],
            }],
            options: vec!["--profile".into(), "tools".into()],
            data: vec![SavedData {
                archive: archive("/home/pi/shop/data", "2-data.tar"),
                group: 0,
                source: "./data".into(),
                node: "pi2".into(),
                ..SavedData::default()
            }],
            images: vec![archive(&image, "1-shop-web-latest.tar")],
            left_out: vec![LeftOut::new("shop_cache".into(), "it is excluded")],
            ..Manifest::default()
        }
    }

    #[test]
    fn the_manifest_has_a_golden_text() {
        expect_test::expect_file!["../../../tests/data/wire/project-backup-1.json"]
            .assert_eq(&sample().encode());
        assert_eq!(
            Manifest::decode(GOLDEN.as_bytes()).map(|it| it.encode()),
            Ok(sample().encode())
        );
    }

    #[test]
    fn the_fields_that_follow_release_0_9_have_a_golden_text() {
        let mut manifest = Manifest {
            cluster_id: "cluster".into(),
            folder_id: "node:12".into(),
            differences: vec!["an edit".into()],
            configuration: vec!["site".into()],
            ..sample()
        };
        manifest.data[0].targets = vec!["/data".into()];
        manifest.data[0].is_linked_file = true;
        manifest.data[0].is_earlier_folder = true;
        expect_test::expect_file!["../../../tests/data/wire/project-backup-level-13.json"]
            .assert_eq(&manifest.encode());
    }

    #[test]
    fn the_fields_that_follow_release_0_10_have_a_golden_text() {
        let manifest = Manifest { unsaved_variables: vec!["KEY".into()], ..sample() };
        expect_test::expect_file!["../../../tests/data/wire/project-backup-level-14.json"]
            .assert_eq(&manifest.encode());
    }

    #[test]
    fn a_manifest_survives_a_conversion_to_utf_16() {
        let text = format!("\u{feff}{}", GOLDEN.replace('\n', "\r\n"));
        let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(Manifest::decode(&bytes).unwrap().encode(), GOLDEN);
    }

    #[test]
    fn every_changed_bit_and_every_truncation_is_refused() {
        let bytes = sample().encode().into_bytes();
        for at in 0..bytes.len() {
            assert!(Manifest::decode(&bytes[..at]).is_err(), "length {at}");
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                assert!(Manifest::decode(&damaged).is_err(), "byte {at}");
            }
        }
    }

    #[test]
    fn no_name_leads_out_of_the_backup() {
        let files = Archive { file: "../key".into(), ..Archive::default() };
        for manifest in
            [Manifest { files, ..sample() }, Manifest { directory: "..".into(), ..sample() }]
        {
            assert_eq!(
                Manifest::decode(manifest.encode().as_bytes()),
                Err("it has an invalid name".into())
            );
        }
    }
}
