//! The memory budget of the process. Each buffer has a maximum, and gets less if the container or the machine is small.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

/// The least memory for which the buffers are sized, in bytes. With less, the largest request would not fit.
pub(crate) const MEMORY_MIN: u64 = 256 * 1024 * 1024;

/// The memory that the process may use, in bytes. Only the command `serve` sets it: other programs have their own use for theirs.
static MEMORY: OnceLock<u64> = OnceLock::new();

/// The share of the memory of the process that one buffer may use.
///
/// The command `serve` reads the memory limit of the container or the machine, and assumes at least 256 MiB. In any other process,
/// each buffer gets its maximum. The service takes up to 7/16 for connections, requests and proposals.
#[derive(Debug, Clone, Copy)]
pub struct MemoryShare {
    parts: u64,
}

impl MemoryShare {
    /// What all client connections need by themselves.
    pub(crate) const CONNECTIONS: Self = Self::one_in(4);
    /// Requests in progress, and their responses.
    pub(crate) const REQUESTS: Self = Self::one_in(8);
    /// Commands that are not applied yet.
    pub(crate) const PROPOSALS: Self = Self::one_in(16);

    /// One of `parts` equal parts of the memory. 0 counts as 1.
    pub const fn one_in(parts: u64) -> Self {
        Self { parts: if parts == 0 { 1 } else { parts } }
    }

    /// The size of the buffer in bytes: `bytes_max`, or its part of the memory if that is less.
    #[inline]
    pub fn bytes(self, bytes_max: usize) -> usize {
        MEMORY.get().map_or(bytes_max, |memory| self.bytes_within(*memory, bytes_max))
    }

    /// The number of items in the buffer, which each take `item_bytes`.
    pub fn items(self, items_max: usize, item_bytes: usize) -> usize {
        self.bytes(items_max.saturating_mul(item_bytes)).checked_div(item_bytes).unwrap_or(items_max)
    }

    fn bytes_within(self, memory: u64, bytes_max: usize) -> usize {
        usize::try_from(memory.max(MEMORY_MIN) / self.parts).map_or(bytes_max, |part| part.min(bytes_max))
    }
}

/// Sizes the buffers that are created from now on by the memory that this process may use. Returns that in bytes, if it is known.
pub(crate) fn follow_limit(given: Option<u64>) -> Option<u64> {
    let memory = given.or_else(|| limit(Path::new("/"), physical_memory()))?;
    // One byte in use keeps a whole huge page in memory, which adds up to a tenth of a small container.
    #[cfg(all(target_os = "linux", feature = "http"))]
    if memory <= 4 * MEMORY_MIN {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    Some(*MEMORY.get_or_init(|| memory))
}

/// The result of [`follow_limit`].
pub(crate) fn memory() -> Option<u64> {
    MEMORY.get().copied()
}

/// The memory of the machine in bytes, also where `/proc/meminfo` is hidden, as by `ProcSubset=pid` of systemd.
fn physical_memory() -> Option<u64> {
    #[cfg(all(target_os = "linux", feature = "http"))]
    {
        let info = rustix::system::sysinfo();
        u128::from(info.totalram).checked_mul(info.mem_unit.into())?.try_into().ok()
    }
    #[cfg(not(all(target_os = "linux", feature = "http")))]
    None
}

/// The memory of the machine, or the lowest limit of a control group that contains this process.
fn limit(root: &Path, physical: Option<u64>) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        let kib: u64 = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?.trim().parse().ok()?;
        kib.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(machine.or(physical));
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let (mount, files) = match controllers {
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            // A controller that is mounted together with others is also linked under its own name.
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => continue,
        };
        // The limits of parents apply too. In a container, the mount may show the group itself as the topmost one.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file| read(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;
    const MACHINE: (&str, &str) = ("proc/meminfo", "MemTotal:        8388608 kB\nMemFree:  1024 kB\n");

    /// The limit in MiB on a system with these files.
    fn limit_with(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        limit(root.path(), None).map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_lowest_limit_of_version_2_applies() {
        let container =
            [MACHINE, ("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "268435456\n")];
        assert_eq!(limit_with(&container), Some(256));
        let mut service = vec![
            MACHINE,
            ("proc/self/cgroup", "0::/system.slice/a:b.service\n"),
            ("sys/fs/cgroup/system.slice/a:b.service/memory.max", "max\n"),
            ("sys/fs/cgroup/system.slice/other.service/memory.max", "1048576\n"),
        ];
        assert_eq!(limit_with(&service), Some(8192));
        service.push(("sys/fs/cgroup/system.slice/memory.max", "1073741824\n"));
        assert_eq!(limit_with(&service), Some(1024));
        service.push(("sys/fs/cgroup/system.slice/a:b.service/memory.high", "536870912\n"));
        assert_eq!(limit_with(&service), Some(512));
    }

    #[test]
    fn the_lowest_limit_of_version_1_applies() {
        let groups = ("proc/self/cgroup", "5:cpu,cpuacct:/other\n4:hugetlb,memory:/docker/abc\n0::/\n");
        let top = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(limit_with(&[MACHINE, groups, (top, "268435456\n")]), Some(256), "in a container");
        let unlimited = (top, "9223372036854771712\n");
        assert_eq!(limit_with(&[MACHINE, groups, unlimited]), Some(8192));
        let own = ("sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes", "536870912\n");
        assert_eq!(limit_with(&[MACHINE, groups, unlimited, own]), Some(512));
    }

    #[test]
    fn files_that_are_missing_or_odd_set_no_limit() {
        assert_eq!(limit_with(&[]), None);
        assert_eq!(limit(Path::new("/nonexistent"), Some(MIB)), Some(MIB));
        assert_eq!(
            limit_with(&[("proc/self/cgroup", "\n0\n0::/\n"), ("sys/fs/cgroup/memory.max", "-1")]),
            None
        );
    }

    #[test]
    fn a_buffer_shrinks_with_the_memory_down_to_a_minimum() {
        let requests = |mib| MemoryShare::REQUESTS.bytes_within(mib * MIB, 128 << 20) >> 20;
        assert_eq!([0, 256, 512, 1024, 1 << 30].map(requests), [32, 32, 64, 128, 128]);
    }
}
