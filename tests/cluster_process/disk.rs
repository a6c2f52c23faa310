//! Disk and clock fault injection: a preloaded library (`shim.c`) traces the nodes' file operations and fails them on
//! request.
//!
//! A call is traced before it returns to the node. Setting or clearing a fault takes effect from the next call. Files
//! that are mapped, or written without the C library, are not traced. `trace` analyses the result.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::time::{ClockId, clock_gettime};

use crate::cluster_process::process::Cluster;
use crate::cluster_process::trace::Trace;

/// Preloaded into each node; built by the C compiler.
const SHIM: &str = include_str!("shim.c");

/// A disk or clock fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// Fsyncs of log files fail.
    SyncFails,
    /// Fsyncs of log files are skipped, but report success.
    SyncFakes,
    /// Fsyncs of log files take this many milliseconds longer.
    SyncDelay(u64),
    /// Fsyncs of log files hang.
    SyncHangs,
    /// There is no disk space for snapshot files.
    SnapshotsFull,
    /// The disk has this many free bytes.
    FreeBytes(u64),
    /// The process is killed after this many modifying calls.
    KillAfter(u64),
    /// The wall clock is ahead by this many seconds.
    ClockAhead(u64),
}

impl Fault {
    fn file(self) -> &'static str {
        match self {
            Self::SyncFails => "sync-fails",
            Self::SyncFakes => "sync-fakes",
            Self::SyncDelay(_) => "sync-delay",
            Self::SyncHangs => "sync-holds",
            Self::SnapshotsFull => "snapshots-full",
            Self::FreeBytes(_) => "room",
            Self::KillAfter(_) => "ends-behind",
            Self::ClockAhead(_) => "clock-ahead",
        }
    }
}

/// The disk of one node.
pub(crate) struct Disk {
    data: PathBuf,
    control: PathBuf,
}

impl Disk {
    /// Preloads the library into all nodes of a cluster that has not been started yet.
    pub(crate) fn under(cluster: &mut Cluster) -> Vec<Self> {
        // The library compares paths, and sees the canonical paths of open files.
        let dir = cluster.dir.path().canonicalize().unwrap();
        let disk = |node: &mut crate::cluster_process::process::Member| {
            node.dir = dir.join(&node.name);
            let disk = Self::of(&node.dir);
            node.settings.env.extend(disk.env());
            disk
        };
        cluster.nodes.iter_mut().map(disk).collect()
    }

    /// The disk of the directory `data`, a canonical path, for any process started with [`Self::env`].
    pub(crate) fn of(data: &Path) -> Self {
        let mut control = data.as_os_str().to_owned();
        control.push("-disk");
        let disk = Self { data: data.to_owned(), control: control.into() };
        fs::create_dir(&disk.control).unwrap();
        disk
    }

    /// The environment variables that make a process use this disk.
    pub(crate) fn env(&self) -> [(String, String); 3] {
        let show = |path: &Path| path.to_string_lossy().into_owned();
        let library = build(self.data.parent().expect("the data directory has a parent"));
        [("LD_PRELOAD", &library), ("DISK_DATA", &self.data), ("DISK_CONTROL", &self.control)]
            .map(|(name, path)| (name.to_owned(), show(path)))
    }

    pub(crate) fn set(&self, fault: Fault) {
        let contents = match fault {
            Fault::SyncDelay(number)
            | Fault::FreeBytes(number)
            | Fault::KillAfter(number)
            | Fault::ClockAhead(number) => number.to_string(),
            _ => String::new(),
        };
        // Rename, so that the library never sees a partial file.
        let beside = self.control.join("new");
        fs::write(&beside, contents).unwrap();
        fs::rename(beside, self.control.join(fault.file())).unwrap();
    }

    pub(crate) fn clear(&self, fault: Fault) {
        fs::remove_file(self.control.join(fault.file())).unwrap();
    }

    /// The node's file operations so far, across restarts.
    pub(crate) fn trace(&self) -> Trace {
        Trace::parse(&self.data, &fs::read_to_string(self.control.join("trace")).unwrap())
    }
}

fn build(dir: &Path) -> PathBuf {
    let (source, library) = (dir.join("shim.c"), dir.join("shim.so"));
    if library.exists() {
        return library;
    }
    fs::write(&source, SHIM).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-O1", "-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    let compiled = compiler.output().expect("a C compiler, which the README asks for");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    library
}

/// The current time in nanoseconds, on the clock that timestamps the trace.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    u64::try_from(time.tv_sec).unwrap() * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap()
}
