//! The memory of this process: its limits on Linux, how much it can still take, and returning what it has freed.

use std::fs;
use std::path::{Path, PathBuf};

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

fn number_in(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

impl Hierarchy {
    /// The limit of one cgroup. Above `memory.high`, cgroup v2 slows a process down until it is unusable.
    fn limit_of(&self, cgroup: &Path) -> Option<u64> {
        [self.limit, "memory.high"].iter().filter_map(|file| number_in(&cgroup.join(file))).min()
    }

    /// `None` if this cgroup has no limit.
    fn available_in(&self, cgroup: &Path) -> Option<u64> {
        let limit = self.limit_of(cgroup)?;
        let usage = number_in(&cgroup.join(self.usage))?;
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
    let in_cgroups = cgroups(root)
        .into_iter()
        .filter_map(|(hierarchy, folders)| folders.iter().filter_map(|cgroup| hierarchy.available_in(cgroup)).min());
    in_cgroups.chain(machine_bytes(root, "MemAvailable:")).min()
}

fn machine_bytes(root: &Path, name: &str) -> Option<u64> {
    field(&fs::read_to_string(root.join("proc/meminfo")).ok()?, name).map(|kib| kib.saturating_mul(1024))
}

/// For each hierarchy, the folder of this process's cgroup, and then those of its ancestors.
fn cgroups(root: &Path) -> Vec<(&'static Hierarchy, Vec<PathBuf>)> {
    let lines = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let found = lines.lines().filter_map(|line| {
        let (controller, path) = line.split_once(':')?.1.split_once(":/")?;
        let hierarchy = HIERARCHIES.iter().find(|hierarchy| hierarchy.controller == controller)?;
        let mount = root.join("sys/fs/cgroup").join(controller);
        // A container may see its own cgroup as the root of the mount.
        let folders = Path::new(path).ancestors().map(|cgroup| mount.join(cgroup));
        Some((hierarchy, folders.filter(|folder| folder.is_dir()).collect()))
    });
    found.collect()
}

/// The limits on the memory of this process, in bytes. `None` is no limit, or an unknown one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MemoryLimits {
    pub(crate) machine: Option<u64>,
    /// The limit of its own cgroup: its container or its systemd service.
    pub(crate) own: Option<u64>,
    /// The lowest limit of that cgroup's ancestors, which other programs may share.
    pub(crate) inherited: Option<u64>,
}

impl MemoryLimits {
    pub(crate) fn of_this_process() -> Self {
        Self::below(Path::new("/"))
    }

    fn below(root: &Path) -> Self {
        let machine = machine_bytes(root, "MemTotal:");
        let mut own = Vec::new();
        let mut inherited = Vec::new();
        for (hierarchy, folders) in cgroups(root) {
            let Some((cgroup, ancestors)) = folders.split_first() else { continue };
            own.extend(hierarchy.limit_of(cgroup));
            inherited.extend(ancestors.iter().filter_map(|ancestor| hierarchy.limit_of(ancestor)));
            // cgroup v1 also reports the limit of the ancestors that a container can't see.
            let statistics = fs::read_to_string(cgroup.join("memory.stat")).unwrap_or_default();
            inherited.extend(field(&statistics, "hierarchical_memory_limit"));
        }
        // cgroup v1 writes "no limit" as a number just below 2^63.
        let lowest = |limits: Vec<u64>| limits.into_iter().min().filter(|limit| *limit < machine.unwrap_or(1 << 62));
        Self { machine, own: lowest(own), inherited: lowest(inherited) }
    }

    pub(crate) fn lowest(&self) -> Option<u64> {
        [self.machine, self.own, self.inherited].into_iter().flatten().min()
    }
}

/// Makes the allocator return memory to the system that has been free for its purge delay. May block for milliseconds.
///
/// mimalloc has no background thread, so an idle process would keep that memory.
pub(crate) fn return_freed() {
    mimalloc::collect(false);
}

/// Disables transparent huge pages for this process and its future children. Returns whether that changed the setting.
///
/// With the host mode `always`, one written byte makes 2 MiB resident. mimalloc's `no_thp` only omits its own request
/// for huge pages. Pages that are already huge stay so until they are freed, so call this before allocating.
pub(crate) fn disable_huge_pages() -> bool {
    #[cfg(target_os = "linux")]
    if rustix::thread::transparent_huge_pages_are_disabled() == Ok(false) {
        return rustix::thread::disable_transparent_huge_pages(true).is_ok();
    }
    false
}

/// Reverts [`disable_huge_pages`].
pub(crate) fn restore_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine with 1 of 2 MiB available, and these files below `/sys/fs/cgroup`.
    fn machine(cgroups: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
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
        root
    }

    fn available(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        available_below(machine(cgroups, files).path())
    }

    #[test]
    fn own_and_inherited_limits_are_read_from_both_cgroup_versions() {
        let limits = |cgroups, files: &[(&str, &str)]| {
            let limits = MemoryLimits::below(machine(cgroups, files).path());
            (limits.own, limits.inherited, limits.lowest().unwrap())
        };
        assert_eq!(limits("0::/\n", &[("memory.max", "900\n"), ("memory.high", "800\n")]), (Some(800), None, 800));
        let nested = [("a/b/c/memory.max", "max\n"), ("a/b/memory.max", "900\n"), ("a/memory.max", "700\n")];
        assert_eq!(limits("0::/a/b/c\n", &nested), (None, Some(700), 700));
        let v1 = "4:memory:/docker/a\n0::/\n";
        let file = "memory/memory.limit_in_bytes";
        assert_eq!(limits(v1, &[(file, "9223372036854771712\n")]), (None, None, 2 << 20));
        let hidden = [(file, "900\n"), ("memory/memory.stat", "hierarchical_memory_limit 600\n")];
        assert_eq!(limits(v1, &hidden), (Some(900), Some(600), 600));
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
    fn the_lower_of_memory_high_and_memory_max_limits_the_available_memory() {
        for (max, high, expected) in [("max", "700", 100), ("900", "700", 100), ("900", "max", 300), ("900", "500", 0)]
        {
            let files = [("memory.max", max), ("memory.high", high), ("memory.current", "600"), ("memory.stat", "")];
            assert_eq!(available("0::/\n", &files), Some(expected), "{max} {high}");
        }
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
