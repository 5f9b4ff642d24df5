//! Volumes with driver options. `tests/vm.sh --storage` covers NFS and CIFS.

use std::fs;

use nix::mount::{MsFlags, mount, umount};
use skep::host::os::mount_table;
use skep::host::runtime::ContainerInputs;
use skep::model::service::{Labels, Mount, MountKind};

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
    let mountpoint = fixture.runtime().volumes().get("vol").unwrap().mountpoint;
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
    assert!(fixture.runtime().remove_volume("vol").unwrap_err().to_string().contains("in use"));
    fixture.runtime().remove(task(1)).unwrap();
    assert_eq!(fixture.runtime().remove_volume("vol").unwrap(), 0);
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
