//! `skep cp`, whose system calls differ between Linux and macOS.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use nix::sys::stat::Mode;
use skep_archive::{Kind, Packer, header};
use skep_base::base64;
use skep_model::engine::archive::PATH_STAT_HEADER;

use crate::laptop::{Laptop, assert_fails, output};

/// Serves a container whose every path is a directory, and which returns the first archive it gets.
fn serve_container(laptop: &Laptop, archive: OnceLock<Vec<u8>>) -> String {
    let archive = Arc::new(archive);
    let stat = base64::encode(br#"{"name": "site", "mode": 2147484141}"#);
    laptop.serve(move |request| {
        if request.line.starts_with("PUT") {
            archive.set(request.body.clone()).unwrap();
        }
        let is_download = request.line.starts_with("GET /containers/web/archive");
        let body = if is_download { archive.get().unwrap().as_slice() } else { b"" };
        request.respond(&format!("{PATH_STAT_HEADER}: {stat}\r\n"), body);
    })
}

#[test]
fn a_folder_returns_unchanged_from_a_container() {
    let laptop = Laptop::new();
    let (site, copy) = (laptop.home.join("site"), laptop.home.join("copy"));
    let script = laptop.write("site/bin/run", "exit 0\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o751)).unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    File::open(&script).unwrap().set_modified(time).unwrap();
    fs::hard_link(&script, site.join("start")).unwrap();
    symlink("../missing", site.join("link")).unwrap();
    nix::unistd::mkfifo(&site.join("fifo"), Mode::S_IRWXU).unwrap();
    let _socket = UnixListener::bind(site.join("socket")).unwrap();

    let host = serve_container(&laptop, OnceLock::new());
    output(laptop.skep("cp site web:/srv").env("SKEP_HOST", &host));
    output(laptop.skep("cp web:/srv/site copy").env("SKEP_HOST", &host));

    let metadata = copy.join("bin/run").metadata().unwrap();
    assert_eq!((metadata.mode() & 0o7777, metadata.modified().unwrap()), (0o751, time));
    assert_eq!(copy.join("start").metadata().unwrap().ino(), metadata.ino());
    assert_eq!(fs::read_to_string(copy.join("start")).unwrap(), "exit 0\n");
    assert_eq!(copy.join("link").read_link().unwrap().as_os_str(), "../missing");
    assert!(copy.join("fifo").metadata().unwrap().file_type().is_fifo());
    assert_eq!(fs::read_dir(&copy).unwrap().count(), 4);
}

#[test]
fn an_archive_changes_nothing_through_a_symbolic_link() {
    let laptop = Laptop::new();
    let outside = laptop.write("outside/kept", "").with_file_name("");
    let modified = outside.metadata().unwrap().modified().unwrap();
    let link = laptop.home.join("link");
    symlink(&outside, &link).unwrap();
    let handle = skep_archive::open_handle(&link, false).unwrap();
    let mut archive = Vec::new();
    std::io::copy(&mut Packer::new(handle, b"site/link").unwrap(), &mut archive).unwrap();
    archive.truncate(archive.len() - header::trailer().len());
    archive.extend(header::plain(Kind::Regular, "site/link/planted", 0));
    archive.extend(header::trailer());

    let host = serve_container(&laptop, archive.into());
    let mut download = laptop.skep("cp web:/site copy");
    assert_fails(download.env("SKEP_HOST", host), "leads through a symbolic link");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    assert_eq!(outside.metadata().unwrap().modified().unwrap(), modified);
}
