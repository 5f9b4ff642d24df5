//! Reads the CPU time, memory, disk space and temperature of the whole machine.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use skep_model::engine::usage::{NodeUsage, Usage};
use skep_os::clock;

use super::kernel_file::{field, number, read, ticks_to_nanos};

/// Substrings of the names of thermal zones and hwmon drivers that measure the CPU.
const CPU_SENSORS: [&str; 5] = ["cpu", "soc", "x86_pkg_temp", "coretemp", "k10temp"];

/// CPU time since boot, summed over all CPUs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CpuTimes {
    pub online: u64,
    pub busy_nanos: u64,
    pub total_nanos: u64,
}

/// The node's current usage, without containers.
pub fn usage(data_root: &Path) -> Usage {
    let (cpu, meminfo) = (cpu_times(), read("/proc/meminfo"));
    let (disk_total, disk_available) = disk_space(data_root);
    let node = NodeUsage {
        cpus: cpu.online,
        cpu_busy_nanos: cpu.busy_nanos,
        cpu_total_nanos: cpu.total_nanos,
        memory_total: meminfo_bytes(&meminfo, "MemTotal:"),
        memory_available: meminfo_bytes(&meminfo, "MemAvailable:"),
        disk_total,
        disk_available,
        temperature_milli: temperature(Path::new("/sys/class")),
    };
    Usage { read: clock::wall().to_string(), uptime_nanos: uptime_nanos(), node, containers: None }
}

pub(super) fn uptime_nanos() -> u64 {
    u64::try_from(clock::since_boot().as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn cpu_times() -> CpuTimes {
    parse_cpu_times(&read("/proc/stat"))
}

fn parse_cpu_times(stat: &str) -> CpuTimes {
    let mut lines = stat.lines().take_while(|line| line.starts_with("cpu"));
    // user, nice, system, idle, iowait, irq, softirq, steal. The guest times that follow are
    // already included in the first two.
    let words = lines.next().unwrap_or_default().split_ascii_whitespace();
    let ticks: Vec<u64> = words.skip(1).take(8).map(number).collect();
    let (total, idle): (u64, u64) = (ticks.iter().sum(), ticks.iter().skip(3).take(2).sum());
    CpuTimes {
        online: lines.map(|_| 1).sum(),
        busy_nanos: ticks_to_nanos(total - idle),
        total_nanos: ticks_to_nanos(total),
    }
}

pub(super) fn meminfo_bytes(meminfo: &str, key: &str) -> u64 {
    field(meminfo, key).unwrap_or(0).saturating_mul(1024)
}

/// Total and available bytes of the file system that holds `path`.
#[allow(clippy::useless_conversion, reason = "the fields have 32 bits on some targets")]
pub fn disk_space(path: &Path) -> (u64, u64) {
    let Ok(stat) = statvfs(path) else { return (0, 0) };
    let bytes = |blocks: u64| blocks.saturating_mul(u64::from(stat.fragment_size()));
    (bytes(stat.blocks().into()), bytes(stat.blocks_available().into()))
}

/// The temperature of the CPU, or else of the first thermal zone. Other sensors are not read,
/// because that can be slow or wake a disk.
fn temperature(sys_class: &Path) -> Option<i64> {
    let sensors = |class: &str, name_file: &'static str, value_file: &'static str| {
        let entries = fs::read_dir(sys_class.join(class)).into_iter().flatten().flatten();
        let mut directories: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        directories.sort();
        directories.into_iter().filter_map(move |directory| {
            let name = read(directory.join(name_file)).to_ascii_lowercase();
            CPU_SENSORS.iter().any(|cpu| name.contains(cpu)).then(|| directory.join(value_file))
        })
    };
    let value = |file: PathBuf| read(file).trim().parse::<i64>().ok();
    sensors("thermal", "type", "temp")
        .find_map(value)
        .or_else(|| sensors("hwmon", "name", "temp1_input").find_map(value))
        .or_else(|| value(sys_class.join("thermal/thermal_zone0/temp")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_excludes_guest_time_and_counts_iowait_as_idle() {
        let stat = "cpu  10 1 5 100 20 2 3 4 7 1\ncpu0 1 2\ncpu2 1 2\nintr 5 0\nctxt 9\n";
        let expected = CpuTimes { online: 2, busy_nanos: 250_000_000, total_nanos: 1_450_000_000 };
        assert_eq!(parse_cpu_times(stat), expected);
        assert_eq!(parse_cpu_times(""), CpuTimes::default());
        let meminfo = "MemTotal:        4 kB\nMemFree:   1 kB\nMemAvailable:    3 kB\n";
        assert_eq!(meminfo_bytes(meminfo, "MemAvailable:"), 3072);
    }

    #[test]
    fn the_cpu_sensor_is_preferred() {
        let root = std::env::temp_dir().join(format!("skep-sensors-{}", std::process::id()));
        assert_eq!(temperature(&root), None);
        // Each row adds a sensor to those above it.
        for (directory, name, value, expected) in [
            ("hwmon/hwmon0", "nvme", "30000", None),
            ("thermal/cooling_device0", "cpufreq-cpu0", "", None),
            ("thermal/thermal_zone0", "acpitz", "-2500", Some(-2500)),
            ("hwmon/hwmon1", "k10temp", "41000", Some(41000)),
            ("thermal/thermal_zone1", "cpu-thermal", "52078", Some(52078)),
        ] {
            let is_hwmon = directory.starts_with("hwmon");
            let files = if is_hwmon { ["name", "temp1_input"] } else { ["type", "temp"] };
            fs::create_dir_all(root.join(directory)).unwrap();
            for (file, text) in files.into_iter().zip([name, value]) {
                fs::write(root.join(directory).join(file), format!("{text}\n")).unwrap();
            }
            assert_eq!(temperature(&root), expected, "{name}");
        }
        fs::remove_dir_all(&root).unwrap();
    }
}
