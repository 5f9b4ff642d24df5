//! Tests how container output is stored.
//!
//! The container's shim process writes Docker's json-file format and splits lines at 16 KiB. The
//! full-disk test and its script synchronize through files in `/go`: the script creates `printed`,
//! then waits for `on` (space is available again) and `end` (exit).

use std::time::Duration;

use skep_host::runtime::logs::{LogNext, LogQuery};
use skep_model::service::LogDriver;

use super::{RuntimeFixture, task};

fn driver(name: &str, options: &[(&str, &str)]) -> Option<LogDriver> {
    let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    Some(LogDriver { name: name.into(), options })
}

#[test]
fn rotation_keeps_the_newest_within_the_limit() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("seq 1 20000");
    inputs.log = driver("json-file", &[("max-size", "100k"), ("max-file", "3")]);
    assert_eq!(fixture.run(task(1), &inputs).code, 0);
    let log_dir = fixture.runtime().task_dir(task(1)).join("log");
    let mut sizes = Vec::new();
    for entry in std::fs::read_dir(&log_dir).unwrap() {
        sizes.push(entry.unwrap().metadata().unwrap().len());
    }
    assert_eq!(sizes.len(), 3);
    assert!(sizes.iter().all(|size| *size <= 100_000), "{sizes:?}");
    assert!(sizes.iter().filter(|size| **size > 95_000).count() >= 2, "{sizes:?}");
    let text = fixture.log(task(1));
    let numbers: Vec<u32> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(numbers.last(), Some(&20_000));
    assert!(numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]), "a line is missing");

    inputs.log = driver("json-file", &[("max-size", "50k"), ("max-file", "1")]);
    assert_eq!(fixture.run(task(2), &inputs).code, 0);
    assert!(fixture.log(task(2)).ends_with("\n20000\n"));
    let log_dir = fixture.runtime().task_dir(task(2)).join("log");
    assert_eq!(std::fs::read_dir(log_dir).unwrap().count(), 1);
}

#[test]
fn long_lines_are_split_and_invalid_utf8_is_replaced() {
    let fixture = RuntimeFixture::new();
    let script =
        "head -c 40000 /dev/zero | tr '\\0' x; echo; printf 'a\\377\\001\"<\\n'; printf end";
    assert_eq!(fixture.run(task(1), &fixture.shell(script)).code, 0);
    let raw = fixture.runtime().task_dir(task(1)).join("log/json.log");
    let raw = std::fs::read_to_string(raw).unwrap();
    let entries: Vec<serde_json::Value> =
        raw.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let texts: Vec<&str> = entries.iter().map(|entry| entry["log"].as_str().unwrap()).collect();
    assert_eq!(texts[..3].iter().map(|t| t.len()).collect::<Vec<_>>(), [16_384, 16_384, 7_233]);
    assert_eq!(texts[3..], ["a\u{fffd}\u{1}\"<\n", "end\n"]);
}

#[test]
fn following_sees_everything_and_ends_with_the_container() {
    let fixture = RuntimeFixture::new();
    let mut inputs =
        fixture.shell("for i in $(seq 1 300); do echo $i; [ $((i % 100)) = 0 ] && sleep 0.2; done");
    inputs.log = driver("json-file", &[("max-size", "5k"), ("max-file", "10")]);
    fixture.runtime().prepare(task(1), &inputs).unwrap();
    let query = LogQuery { follow: true, ..LogQuery::default() };
    let mut reader = fixture.runtime().logs(task(1), query).unwrap();
    assert_eq!(reader.next(Duration::ZERO).unwrap(), LogNext::Idle);
    fixture.runtime().create(task(1)).unwrap();
    fixture.runtime().start(task(1)).unwrap();
    let mut numbers = Vec::new();
    loop {
        match reader.next(Duration::from_secs(30)).unwrap() {
            LogNext::Line(line) => numbers.push(line.text.trim().parse::<u32>().unwrap()),
            LogNext::Idle => panic!("nothing for too long after {numbers:?}"),
            LogNext::End => break,
        }
    }
    assert_eq!(numbers, (1..=300).collect::<Vec<_>>());
    let query = LogQuery { tail: Some(5), ..LogQuery::default() };
    let mut reader = fixture.runtime().logs(task(1), query).unwrap();
    let LogNext::Line(line) = reader.next(Duration::ZERO).unwrap() else { panic!("no line") };
    assert_eq!((line.text.as_str(), line.is_stderr), ("296\n", false));
}

#[test]
fn the_driver_none_keeps_nothing() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("seq 1 100000");
    inputs.log = driver("none", &[]);
    assert_eq!(fixture.run(task(1), &inputs).code, 0);
    let log_dir = fixture.runtime().task_dir(task(1)).join("log");
    assert_eq!(std::fs::read_dir(log_dir).unwrap().count(), 0);
}

#[test]
fn full_disk_does_not_block_the_container() {
    let fixture = RuntimeFixture::new();
    let sync_dir = fixture.base.join("go");
    std::fs::create_dir(&sync_dir).unwrap();
    let script = "i=0; while [ $i -lt 3000 ]; do echo line $i of many many many; i=$((i+1)); done; \
        touch /go/printed; while [ ! -e /go/on ]; do sleep 0.05; done; echo back again; \
        while [ ! -e /go/end ]; do sleep 0.05; done";
    let mut inputs = fixture.shell(script);
    inputs.container.mounts = vec![skep_model::service::Mount {
        create_source: false,
        tmpfs_options: Vec::new(),
        driver_options: Default::default(),
        target: "/go".into(),
        read_only: false,
        kind: skep_model::service::MountKind::Bind {
            source: sync_dir.to_str().unwrap().into(),
            propagation: skep_model::service::Propagation::Rprivate,
            non_recursive: false,
        },
    }];
    fixture.runtime().prepare(task(1), &inputs).unwrap();
    let log_dir = fixture.runtime().task_dir(task(1)).join("log");
    let tmpfs = |size: &str, flags| {
        let (kind, data) = (Some("tmpfs"), Some(size));
        nix::mount::mount(Some("tmpfs"), &log_dir, kind, flags, data).unwrap();
    };
    tmpfs("size=64k", nix::mount::MsFlags::empty());
    fixture.runtime().create(task(1)).unwrap();
    fixture.runtime().start(task(1)).unwrap();
    super::wait_until("the container finishes printing", || sync_dir.join("printed").exists());
    // Poll, because neither call waits for a shim that is slow to report dropped lines.
    let mut lost = 0;
    super::wait_until("the drops are counted", || {
        let Some((written, dropped)) = fixture.runtime().log_counts(task(1)) else { return false };
        lost = dropped;
        written > 0 && dropped > 0 && written + dropped == 3_000
    });
    let mut last = None;
    super::wait_until("the loss is reported to readers", || {
        let mut reader = fixture.runtime().logs(task(1), LogQuery::default()).unwrap();
        while let LogNext::Line(line) = reader.next(Duration::ZERO).unwrap() {
            last = Some(line);
        }
        last.as_ref().is_some_and(|line| line.is_stderr)
    });
    let last = last.unwrap();
    assert!(last.text.contains(&format!("{lost} lines of this log are lost")), "{last:?}");
    tmpfs("size=1m", nix::mount::MsFlags::MS_REMOUNT);
    std::fs::write(sync_dir.join("on"), "").unwrap();
    super::wait_until("logging resumes", || fixture.log(task(1)).ends_with("\nback again\n"));
    std::fs::write(sync_dir.join("end"), "").unwrap();
    assert_eq!(fixture.wait(task(1)).code, 0);
    super::wait_until("the shim's exit", || nix::mount::umount(&log_dir).is_ok());
}
