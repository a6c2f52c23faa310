//! Lists processes from Linux's `/proc`. Without `/proc`, this process has no known descendants.

use std::collections::BTreeMap;
use std::fs;

use rustix::process::{Pid, Signal, getpid};

/// A process, as `/proc/<pid>/stat` describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) parent: i32,
    pub(super) session: i32,
    pub(super) is_zombie: bool,
    /// Bit `n - 1` is set if signal `n` is ignored.
    ignored_signals: u64,
}

impl Process {
    /// This process. `None` if `/proc` is missing or belongs to another PID namespace.
    pub(super) fn current() -> Option<Self> {
        Self::read("self").filter(|process| process.pid == getpid())
    }

    fn read(name: &str) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{name}/stat")).ok()?))
    }

    fn parse(stat: &str) -> Option<Self> {
        // The program's name is in parentheses, and may contain any character.
        let pid = stat.split_once(' ')?.0;
        let fields = stat.rsplit_once(')')?.1;
        let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
        // Numbered as in proc(5).
        let field = |number: usize| fields.get(number - 3);
        Some(Self {
            pid: Pid::from_raw(pid.parse().ok()?)?,
            parent: field(4)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            is_zombie: *field(3)? == "Z",
            ignored_signals: field(33)?.parse().ok()?,
        })
    }

    /// Whether the process was started with this `NAME=VALUE` in its environment.
    pub(super) fn has_variable(&self, assignment: &str) -> bool {
        let variables = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        variables.split(|byte| *byte == 0).any(|variable| variable == assignment.as_bytes())
    }

    pub(super) fn ignores(&self, signal: Signal) -> bool {
        self.ignored_signals & (1 << (signal.as_raw() - 1)) != 0
    }
}

/// All processes in `/proc`.
pub(super) fn all() -> impl Iterator<Item = Process> {
    let names =
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.parse::<u32>().is_ok()).filter_map(|name| Process::read(&name))
}

/// The descendants of this process, parents first. A process that `skip` matches is left out with its descendants.
pub(super) fn descendants(skip: impl Fn(&Process) -> bool) -> Vec<Process> {
    let Some(current) = Process::current() else { return Vec::new() };
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in all() {
        if !skip(&process) {
            children.entry(process.parent).or_default().push(process);
        }
    }
    let mut found = children.remove(&current.pid.as_raw_pid()).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid.as_raw_pid()) {
        found.extend(children.remove(&parent).unwrap_or_default());
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_when_the_program_name_has_spaces_and_parentheses() {
        let stat = format!("42 (a) 1 (b) S 7 8 9 {}1 0 0", "0 ".repeat(26));
        let process = Process::parse(&stat).unwrap();
        assert_eq!((process.pid.as_raw_pid(), process.parent, process.session), (42, 7, 9));
        assert!(process.ignores(Signal::HUP) && !process.ignores(Signal::INT));
        assert_eq!(Process::parse("42 (a) S 7"), None);
    }
}
