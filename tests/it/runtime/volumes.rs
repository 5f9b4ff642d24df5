//! Volumes with ACLs, subpaths and driver options. `tests/vm.sh --storage` covers NFS and CIFS.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use nix::mount::{MsFlags, mount, umount};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use skep_host::runtime::ContainerInputs;
use skep_model::service::{Labels, Mount, MountKind};
use skep_os::mount_table;

use super::{RuntimeFixture, task, wait_until};

/// Returns inputs that run `script` with the volume `vol` at `/data`. `options` are those of
/// Docker's local driver. An empty volume gets the image's `/data/file` ("from the image").
fn with_volume(
    fixture: &RuntimeFixture,
    options: &[(&str, &str)],
    script: &str,
) -> ContainerInputs {
    let (name, labels) = ("vol".to_owned(), Labels::new());
    let kind = MountKind::Volume { name, labels, no_copy: false, subpath: String::new() };
    let driver_options = options.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
    let mut inputs = fixture.shell(script);
    inputs.container.mounts =
        vec![Mount { driver_options, ..Mount::new("/data".to_owned(), false, kind) }];
    inputs
}

fn mounts_of_volume(fixture: &RuntimeFixture) -> usize {
    let point = fixture.config.exec_root.join("volumes/vol");
    mount_table::mounted().unwrap().iter().filter(|it| **it == point).count()
}

#[test]
fn tasks_share_one_tmpfs_until_the_last_one_ends() {
    let mut fixture = RuntimeFixture::new();
    let options = [("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,noexec")];
    let first = with_volume(&fixture, &options, "echo first >/data/file; echo ready; sleep 1000");
    fixture.launch(task(1), &first).unwrap();
    wait_until("the write", || fixture.log(task(1)) == "ready\n");
    fixture.recover_containers();
    let reader = with_volume(&fixture, &[], "cat /data/file; grep ' /data ' /proc/mounts");
    let text = fixture.output(task(2), &reader);
    assert!(text.starts_with("first\ntmpfs /data tmpfs "), "{text}");
    assert!(text.contains("noexec") && text.contains("size=1024k"), "{text}");
    fixture.runtime().clean(task(2)).unwrap();
    assert_eq!(mounts_of_volume(&fixture), 1);
    let mountpoint = fixture.volumes.get(&"vol".into()).unwrap().mountpoint;
    assert_eq!(fs::read_to_string(mountpoint.join("file")).unwrap(), "first\n");
    fixture.runtime().clean(task(1)).unwrap();
    assert_eq!(mounts_of_volume(&fixture), 0);
    assert!(!mountpoint.exists(), "there is no directory to fall back to");
    assert!(fixture.output(task(3), &reader).starts_with("from the image\ntmpfs /data tmpfs "));
}

#[test]
fn a_bind_volume_needs_its_device_and_leaves_its_data() {
    let fixture = RuntimeFixture::new();
    let device = fixture.base.join("device");
    let options = [("type", "none"), ("device", device.to_str().unwrap()), ("o", "bind")];
    let inputs = with_volume(&fixture, &options, "echo kept >/data/new");
    let refused = fixture.launch(task(1), &inputs).unwrap_err();
    assert!(refused.to_string().ends_with("the device must exist"), "{refused}");
    assert!(!refused.is_temporary());

    fs::create_dir(&device).unwrap();
    fixture.output(task(1), &inputs);
    // The exited container does not hold the volume.
    assert_eq!(fixture.volumes.remove(&"vol".into(), fixture.runtime()).unwrap(), 0);
    assert_eq!(fs::read_to_string(device.join("new")).unwrap(), "kept\n");
    assert_eq!(fs::read_to_string(device.join("file")).unwrap(), "from the image\n");
}

#[test]
fn a_read_only_recursive_bind_leaves_the_mounts_of_the_host() {
    let fixture = RuntimeFixture::new();
    let (device, inner) = (fixture.base.join("device"), fixture.base.join("device/inner"));
    let none = None::<&str>;
    for point in [&device, &inner] {
        fs::create_dir(point).unwrap();
        mount(Some("tmpfs"), point, Some("tmpfs"), MsFlags::empty(), none).unwrap();
        mount(none, point, none, MsFlags::MS_SHARED, none).unwrap();
    }
    fs::write(inner.join("file"), "inner\n").unwrap();
    let options = [("type", "none"), ("device", device.to_str().unwrap()), ("o", "rbind,ro")];
    let script = "cat /data/inner/file; touch /data/new 2>/dev/null || echo read-only";
    let text = fixture.output(task(1), &with_volume(&fixture, &options, script));
    fixture.runtime().remove(task(1)).unwrap();
    let still_mounted = umount(&inner);
    umount(&device).unwrap();
    assert_eq!((text.as_str(), still_mounted), ("inner\nread-only\n", Ok(())));
}

const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

/// Sets the ACL `u::rwx,u:1000:rwx,g::---,m::rwx,o::--x`.
fn set_acl(path: &Path, name: &str) {
    let entries =
        [(1, 7, u32::MAX), (2, 7, 1000), (4, 0, u32::MAX), (16, 7, u32::MAX), (32, 1, u32::MAX)];
    let entries = entries.map(|(tag, bits, id)| [[tag, 0, bits, 0], id.to_le_bytes()].concat());
    let acl = [vec![2, 0, 0, 0], entries.concat()].concat();
    setxattr(path, name, &acl, XattrFlags::empty()).unwrap();
}

/// The mode and both ACLs of a file.
fn permissions(path: &Path) -> (u32, [Option<Vec<u8>>; 2]) {
    let read = |name| {
        let mut value = [0; 256];
        getxattr(path, name, &mut value[..]).ok().map(|length| value[..length].to_vec())
    };
    (path.metadata().unwrap().mode(), ACLS.map(read))
}

#[test]
fn a_new_volume_has_exactly_the_acls_of_the_image() {
    let fixture = RuntimeFixture::new();
    let image = fixture.image().join("data");
    for name in ["plain", "empty"] {
        fs::create_dir(image.join(name)).unwrap();
    }
    nix::unistd::mkfifo(&image.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    for name in ["", "sub", "empty", "file", "fifo"] {
        set_acl(&image.join(name), ACLS[0]);
    }
    for name in ["", "sub", "empty"] {
        set_acl(&image.join(name), ACLS[1]);
    }
    let mut inputs = with_volume(&fixture, &[], "cat /data/file");
    inputs.image.volumes = vec!["/data/empty".to_owned()];
    inputs.container.user = "1000:1000".to_owned();
    assert_eq!(fixture.output(task(1), &inputs), "from the image\n");
    let volumes = fixture.volumes.list().unwrap();
    let (named, anonymous): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.name == "vol");
    for name in ["", "sub", "sub/deep", "plain", "file", "fifo"] {
        let copy = named[0].mountpoint.join(name);
        assert_eq!(permissions(&copy), permissions(&image.join(name)), "{name}");
    }
    assert_eq!(permissions(&anonymous[0].mountpoint), permissions(&image.join("empty")));
}

#[test]
fn the_group_gains_no_access_on_a_file_system_without_acls() {
    let fixture = RuntimeFixture::new();
    set_acl(&fixture.image().join("data/file"), ACLS[0]);
    let options = [("type", "ramfs"), ("device", "ramfs")];
    let inputs = with_volume(&fixture, &options, "stat -c %a /data/file");
    assert_eq!(fixture.output(task(1), &inputs), "701\n");
}

/// A mount of `subpath` in the volume `vol`.
fn subpath_mount(subpath: &str, target: &str, read_only: bool) -> Mount {
    let (name, labels, subpath) = ("vol".to_owned(), Labels::new(), subpath.to_owned());
    let kind = MountKind::Volume { name, labels, no_copy: false, subpath };
    Mount::new(target.to_owned(), read_only, kind)
}

#[test]
fn a_writable_mount_creates_its_subpath_with_the_owner_of_the_image() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("echo written >/data/new; cat /view/new");
    inputs.container.user = "web".to_owned();
    inputs.container.mounts =
        vec![subpath_mount("one/two", "/view", true), subpath_mount("one/two", "/data", false)];
    assert_eq!(fixture.output(task(1), &inputs), "written\n");
    let volume = fixture.volumes.get(&"vol".into()).unwrap().mountpoint;
    assert!(volume.join("one/two/new").is_file());

    for (mount, expected) in [
        (subpath_mount("missing", "/data", true), "a read-only mount does not create it"),
        (subpath_mount("missing", "/etc/passwd", false), "put the file into the volume first"),
        (subpath_mount("one/two/new/x", "/data", false), "not a directory"),
    ] {
        inputs.container.mounts = vec![mount];
        let error = fixture.launch(task(2), &inputs).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(!volume.join("missing").exists());
    let mut inputs = fixture.shell("cat /data/file");
    inputs.container.mounts = vec![subpath_mount("one/two/new", "/data/file", false)];
    assert_eq!(fixture.output(task(3), &inputs), "written\n");
}

#[test]
fn a_subpath_is_created_after_the_fill_and_inside_the_volume() {
    let fixture = RuntimeFixture::new();
    let outside = fixture.base.join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, fixture.image().join("data/out")).unwrap();
    let mut inputs = with_volume(&fixture, &[], "touch /mnt/new; cat /data/file");
    inputs.container.mounts.insert(0, subpath_mount("out/one", "/mnt", false));
    let error = fixture.launch(task(1), &inputs).unwrap_err().to_string();
    assert!(error.contains("symbolic links"), "the fill has added the link: {error}");
    assert_eq!(fixture.output(task(2), &inputs), "from the image\n");
    let volume = fixture.volumes.get(&"vol".into()).unwrap().mountpoint;
    assert!(volume.join(outside.strip_prefix("/").unwrap()).join("one/new").is_file());
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
}
