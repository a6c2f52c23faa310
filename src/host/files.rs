//! Divides the process's file descriptors between data files and connections.
//!
//! A node exits if its log cannot open the next file, so connections must not take the last descriptors. Each node
//! reserves descriptors for its files ([`ReservedFiles`]). A [`Connection`] is admitted only if it fits beside all
//! reservations, however many nodes and ports the process has. Members can still connect when clients have used up
//! their share.
//!
//! Nothing is limited until [`raise_limit`] has been called. A node's own connection limits apply in addition.

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit, setrlimit};

/// The budget that a connection counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionKind {
    /// A client connection.
    Client,
    /// A client connection beyond the limit, for one health check or admin request. It has its own reserve.
    Spare,
    /// A peer connection.
    Member,
}

/// The advice for an operator if there are too few file descriptors.
pub const RAISE_LIMIT: &str = "Raise the hard limit of open files and start the node again: LimitNOFILE=65536 in a systemd unit, --ulimit nofile=65536 for \
                               a container, 'ulimit -n 65536' in a shell";

/// One in this many of the descriptors for clients is reserved for [`ConnectionKind::Spare`].
const SPARE_PART: usize = 8;

/// This many spare connections are always admitted, so that a node at its limit still passes health checks.
const SPARES_MIN: usize = 4;

/// How the file descriptors are allocated.
#[derive(Debug)]
struct FileBudget {
    limit: usize,
    /// The descriptors reserved for data files.
    files: usize,
    /// The descriptors reserved for peer connections.
    for_members: usize,
    /// The open peer connections.
    members: usize,
    /// The open client connections.
    clients: usize,
    /// The open [`ConnectionKind::Spare`] connections.
    spares: usize,
}

static PROCESS: Mutex<FileBudget> = Mutex::new(FileBudget::new(usize::MAX));

impl FileBudget {
    const fn new(limit: usize) -> Self {
        Self { limit, files: 0, for_members: 0, members: 0, clients: 0, spares: 0 }
    }

    /// The maximum number of connections of this kind.
    fn capacity(&self, kind: ConnectionKind) -> usize {
        let connections = self.limit.saturating_sub(self.files);
        let clients = connections.saturating_sub(self.for_members.max(self.members));
        match kind {
            ConnectionKind::Client => clients - clients / SPARE_PART,
            ConnectionKind::Spare => SPARES_MIN.max(clients / SPARE_PART),
            ConnectionKind::Member => connections.saturating_sub(self.clients + self.spares),
        }
    }

    fn open(&mut self, kind: ConnectionKind) -> &mut usize {
        match kind {
            ConnectionKind::Client => &mut self.clients,
            ConnectionKind::Spare => &mut self.spares,
            ConnectionKind::Member => &mut self.members,
        }
    }

    fn admit(&mut self, kind: ConnectionKind) -> bool {
        let capacity = self.capacity(kind);
        let open = self.open(kind);
        let fits = *open < capacity;
        *open += usize::from(fits);
        fits
    }
}

/// Raises the soft limit of open files to the hard limit, and from now on limits connections by it. Returns the limit
/// in effect.
pub fn raise_limit() -> usize {
    let before = getrlimit(Resource::Nofile);
    let mut limit = before;
    limit.current = limit.maximum;
    let allowed = if setrlimit(Resource::Nofile, limit).is_ok() { limit.current } else { before.current };
    let allowed = allowed.and_then(|allowed| usize::try_from(allowed).ok()).unwrap_or(usize::MAX);
    PROCESS.lock().limit = allowed;
    allowed
}

/// The maximum number of client connections of this process.
#[must_use]
pub fn client_connection_capacity() -> usize {
    PROCESS.lock().capacity(ConnectionKind::Client)
}

/// Descriptors reserved for a node's files, until this is dropped.
#[derive(Debug, Default)]
pub struct ReservedFiles {
    files: usize,
    members: usize,
}

impl ReservedFiles {
    /// Replaces the reservation: `files` descriptors for data files, and `members` for peer connections.
    pub fn set(&mut self, files: usize, members: usize) {
        let mut process = PROCESS.lock();
        process.files = process.files - self.files + files;
        process.for_members = process.for_members - self.members + members;
        self.files = files;
        self.members = members;
    }
}

impl Drop for ReservedFiles {
    fn drop(&mut self) {
        let mut process = PROCESS.lock();
        process.files -= self.files;
        process.for_members -= self.members;
    }
}

/// An open connection, counted until this is dropped.
#[derive(Debug)]
pub struct Connection(ConnectionKind);

impl Connection {
    /// Counts a newly accepted connection; `None` if it would use a reserved descriptor, and must be closed.
    #[must_use]
    pub fn admit(kind: ConnectionKind) -> Option<Self> {
        // Not `then_some`: it would create and drop a `Connection` on rejection too, which decrements the count.
        let admitted = PROCESS.lock().admit(kind);
        admitted.then(|| Self(kind))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        *PROCESS.lock().open(self.0) -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_respect_the_reserves_for_files_and_peers() {
        let mut budget = FileBudget { files: 200, for_members: 16, ..FileBudget::new(256) };
        // Peer connections within their reserve do not reduce the capacity for clients.
        let mut taken = |kind, most| (0..most).take_while(|_| budget.admit(kind)).count();
        assert_eq!(taken(ConnectionKind::Member, 4), 4);
        assert_eq!(taken(ConnectionKind::Client, 1_000), 35);
        assert_eq!(taken(ConnectionKind::Spare, 1_000), 5);
        assert_eq!(taken(ConnectionKind::Member, 1_000), 12);
        assert_eq!((budget.clients, budget.spares, budget.members), (35, 5, 16));
        // The reservation for files may exceed the limit.
        budget.files = 300;
        budget.spares = 0;
        assert!(!budget.admit(ConnectionKind::Member) && !budget.admit(ConnectionKind::Client));
        assert!(budget.admit(ConnectionKind::Spare), "health checks are still admitted");
    }
}
