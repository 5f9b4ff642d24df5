//! An ext4 file system on a loop device, or on a partition of one.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

pub(super) struct Disk {
    base: PathBuf,
    /// Such as `loop3p1`.
    name: String,
}

impl Disk {
    pub(super) fn new(test: &str, has_partition: bool, options: &str) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        let base = std::env::temp_dir().join(format!("skep-{test}-{}", std::process::id()));
        fs::create_dir(&base).unwrap();
        File::create(base.join("image")).unwrap().set_len(128 << 20).unwrap();
        let mut disk = Self { base, name: String::new() };
        disk.name = disk.run("losetup --find --show --partscan image >loop; basename $(cat loop)");
        if has_partition {
            disk.run("addpart $(cat loop) 1 10008 240000");
            disk.name += "p1";
        }
        let name = &disk.name;
        disk.run(&format!(
            "mkdir root tracing dev; mount -t tracefs none tracing; mount -t tmpfs none dev
             mknod dev/disk b $(tr : ' ' </sys/class/block/{name}/dev)
             mkfs.ext4 -q -b 4096 -I 256 dev/disk; mount -o {options} dev/disk root; mkdir root/data"
        ));
        disk
    }

    /// Runs a script in the directory above the mount point `root`.
    pub(super) fn run(&self, script: &str) -> String {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(&self.base).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.base.join(name)
    }

    /// The trace instances of this disk.
    pub(super) fn instances(&self) -> Vec<PathBuf> {
        let (all, prefix) = (
            fs::read_dir(self.path("tracing/instances")).unwrap(),
            format!("/skep-{}-", self.name),
        );
        all.map(|it| it.unwrap().path())
            .filter(|it| it.to_string_lossy().contains(&prefix))
            .collect()
    }

    pub(super) fn set_trace_file(&self, name: &str, value: &str) {
        self.instances().iter().for_each(|it| fs::write(it.join(name), value).unwrap());
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.run("umount --lazy root tracing dev; losetup --detach $(cat loop)");
        fs::remove_dir_all(&self.base).unwrap();
    }
}
