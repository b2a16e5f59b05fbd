//! The memory budget of a process: its limit, what it uses, and the share of each buffer.
//!
//! Each buffer has a maximum, and gets less if the limit is low. `storage/memory.rs` of `quorate-node` has the shares of the replicated
//! state, which cannot shrink, and so has to be refused.

mod copies;

use std::path::Path;

use rustix::process::{Resource, getrlimit};

pub use self::copies::CopyThread;
use crate::Host;

/// The least memory for which the buffers are sized, in bytes. With less, the largest request would not fit.
pub const MEMORY_MIN: u64 = 256 * 1024 * 1024;

/// A limit of `ulimit` is divided by this. It also counts memory that is only reserved, such as the stacks of threads.
const ULIMIT_DIVISOR: u64 = 2;

/// The share of the memory of the process that one buffer may use.
///
/// That memory is the limit of the container, the machine or `ulimit`, unless the program has set another one. It counts as at least
/// 256 MiB. If no limit is known, each buffer gets its maximum.
#[derive(Debug, Clone, Copy)]
pub struct MemoryShare {
    parts: u64,
}

impl MemoryShare {
    /// One of `parts` equal parts of the memory. 0 counts as 1.
    pub const fn one_in(parts: u64) -> Self {
        Self { parts: if parts == 0 { 1 } else { parts } }
    }

    /// The size of the buffer in bytes: `bytes_max`, or its part of the memory if that is less.
    pub fn bytes(self, bytes_max: usize) -> usize {
        Host::default().0.buffer_memory().map_or(bytes_max, |memory| self.bytes_within(memory, bytes_max))
    }

    /// As [`bytes`](Self::bytes), for a size in 64 bits.
    #[doc(hidden)]
    pub fn bytes_u64(self, bytes_max: u64) -> u64 {
        self.bytes(bytes_max.try_into().unwrap_or(usize::MAX)) as u64
    }

    /// The number of items in the buffer, which each take `item_bytes`.
    pub fn items(self, items_max: usize, item_bytes: usize) -> usize {
        self.bytes(items_max.saturating_mul(item_bytes)).checked_div(item_bytes).unwrap_or(items_max)
    }

    fn bytes_within(self, memory: u64, bytes_max: usize) -> usize {
        usize::try_from(memory.max(MEMORY_MIN) / self.parts).map_or(bytes_max, |part| part.min(bytes_max))
    }
}

impl Host {
    /// The memory that the system allows this process, in bytes. It is read once. A simulated process has no limit.
    pub fn memory_limit(&self) -> Option<u64> {
        self.0.memory_limit()
    }

    /// Lets each [`MemoryShare`] of this process refer to this many bytes, instead of the system's limit.
    pub fn size_buffers_for(&self, bytes: u64) {
        self.0.size_buffers_for(bytes);
    }
}

/// The resident memory of this process, without files, which the kernel can drop. Only Linux has this file, and reads no disk for it.
pub fn resident_bytes() -> Option<u64> {
    let status = String::from_utf8(crate::fs::read("/proc/self/status").ok()?).ok()?;
    kib_field(&status, "RssAnon:")
}

/// The lowest of all limits of this process.
pub(crate) fn system_limit() -> Option<u64> {
    let ulimit = |resource| getrlimit(resource).current.map(|bytes| bytes / ULIMIT_DIVISOR);
    let limits =
        [physical_memory(), limit_of_files(Path::new("/")), ulimit(Resource::Data), ulimit(Resource::As)];
    limits.into_iter().flatten().min()
}

/// The memory of the machine in bytes, also where `/proc/meminfo` is hidden, as by `ProcSubset=pid` of systemd.
fn physical_memory() -> Option<u64> {
    #[cfg(target_os = "linux")]
    {
        let info = rustix::system::sysinfo();
        u128::from(info.totalram).checked_mul(info.mem_unit.into())?.try_into().ok()
    }
    #[cfg(not(target_os = "linux"))]
    None
}

/// The memory of the machine, or the lowest limit of a control group that contains this process.
fn limit_of_files(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(kib_field(&read(Path::new("proc/meminfo")), "MemTotal:"));
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // Each file has its limit in the line with this prefix.
        let (mount, files) = match controllers {
            "" => ("sys/fs/cgroup", [("memory.max", ""), ("memory.high", "")]),
            // A controller that is mounted together with others is also linked under its own name. Only the second file tells of the
            // parents that a container does not see.
            _ if controllers.split(',').any(|name| name == "memory") => (
                "sys/fs/cgroup/memory",
                [("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")],
            ),
            _ => continue,
        };

        // The limits of parents apply too. In a container, the mount may show the group itself as the topmost one.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            for (file, prefix) in files {
                let text = read(&Path::new(mount).join(group).join(file));
                limits.extend(text.lines().find_map(|line| line.strip_prefix(prefix)?.parse::<u64>().ok()));
            }
        }
    }
    limits.into_iter().min()
}

/// The value of a line such as `MemTotal:  1024 kB`, in bytes.
fn kib_field(text: &str, name: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use std::fs;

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
        limit_of_files(root.path()).map(|bytes| bytes / MIB)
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
        let parent = ("sys/fs/cgroup/memory/memory.stat", "rss 4096\nhierarchical_memory_limit 402653184\n");
        assert_eq!(limit_with(&[MACHINE, groups, unlimited, parent]), Some(384), "of a hidden parent");
    }

    #[test]
    fn files_that_are_missing_or_odd_set_no_limit() {
        assert_eq!(limit_with(&[]), None);
        assert_eq!(
            limit_with(&[("proc/self/cgroup", "\n0\n0::/\n"), ("sys/fs/cgroup/memory.max", "-1")]),
            None
        );
    }

    #[test]
    fn a_buffer_shrinks_with_the_memory_down_to_a_minimum() {
        let requests = |mib| MemoryShare::one_in(8).bytes_within(mib * MIB, 128 << 20) >> 20;
        assert_eq!([0, 256, 512, 1024, 1 << 30].map(requests), [32, 32, 64, 128, 128]);
    }
}
