//! The memory that this process can still take on Linux, within the machine and within its cgroups.

use std::fs;
use std::path::Path;

/// The file and field names of one cgroup version.
struct Hierarchy {
    /// The controller's name in `/proc/self/cgroup`, which is also its folder below `/sys/fs/cgroup`.
    controller: &'static str,
    limit: &'static str,
    usage: &'static str,
    /// The page cache in `memory.stat`. It counts as used, but the kernel frees it on demand.
    cache: [&'static str; 2],
}

const HIERARCHIES: [Hierarchy; 2] = [
    Hierarchy { controller: "", limit: "memory.max", usage: "memory.current", cache: ["active_file", "inactive_file"] },
    Hierarchy {
        controller: "memory",
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        cache: ["total_active_file", "total_inactive_file"],
    },
];

impl Hierarchy {
    /// `None` if this cgroup has no limit.
    fn available_in(&self, cgroup: &Path) -> Option<u64> {
        let number = |file| fs::read_to_string(cgroup.join(file)).ok()?.trim().parse::<u64>().ok();
        let (limit, usage) = (number(self.limit)?, number(self.usage)?);
        let statistics = fs::read_to_string(cgroup.join("memory.stat")).ok()?;
        let cache = self.cache.iter().filter_map(|name| field(&statistics, name)).sum();
        Some(limit.saturating_sub(usage.saturating_sub(cache)))
    }
}

/// The number in the line that starts with the word `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split_whitespace().next()?.parse().ok())
}

/// The bytes that are available without swapping; `None` if that is unknown.
pub(crate) fn available_bytes() -> Option<u64> {
    available_below(Path::new("/"))
}

fn available_below(root: &Path) -> Option<u64> {
    let read = |file| fs::read_to_string(root.join(file)).unwrap_or_default();
    let machine = field(&read("proc/meminfo"), "MemAvailable:").map(|kib| kib.saturating_mul(1024));
    let cgroups = read("proc/self/cgroup");
    let in_cgroups = cgroups.lines().filter_map(|line| {
        let (controller, path) = line.split_once(':')?.1.split_once(":/")?;
        let hierarchy = HIERARCHIES.iter().find(|hierarchy| hierarchy.controller == controller)?;
        let mount = root.join("sys/fs/cgroup").join(controller);
        // The limit of each ancestor applies too. A container may see its own cgroup as the root of the mount.
        Path::new(path).ancestors().filter_map(|cgroup| hierarchy.available_in(&mount.join(cgroup))).min()
    });
    in_cgroups.chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory that is reported on a machine with 1 MiB available and these files below `/sys/fs/cgroup`.
    fn available(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
        };
        write("proc/meminfo", "MemTotal:   2048 kB\nMemAvailable:     1024 kB\n");
        write("proc/self/cgroup", cgroups);
        for (path, text) in files {
            write(&format!("sys/fs/cgroup/{path}"), text);
        }
        available_below(root.path())
    }

    #[test]
    fn without_a_limit_the_memory_of_the_machine_is_available() {
        assert_eq!(available("0::/\n", &[("memory.max", "max\n"), ("memory.current", "7\n")]), Some(1024 * 1024));
        assert_eq!(available_below(tempfile::tempdir().unwrap().path()), None);
        assert_eq!(available_bytes() > Some(0), cfg!(target_os = "linux"));
    }

    #[test]
    fn the_limit_of_an_ancestor_applies_and_the_page_cache_counts_as_available() {
        let files = [
            ("pod/node/memory.max", "max\n"),
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "900\n"),
            ("pod/memory.stat", "file 800\nshmem 500\ninactive_file 200\nactive_file 100\n"),
        ];
        assert_eq!(available("0::/pod/node\n", &files), Some(400));
    }

    #[test]
    fn a_container_with_cgroup_v1_finds_its_limit_at_the_root_of_the_mount() {
        let files = [
            ("memory/memory.limit_in_bytes", "1000\n"),
            ("memory/memory.usage_in_bytes", "900\n"),
            ("memory/memory.stat", "active_file 1\ntotal_active_file 50\n"),
        ];
        assert_eq!(available("5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n0::/\n", &files), Some(150));
    }
}
