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

/// Whose connection it is: a client's or a member's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionKind {
    /// A client's.
    Client,
    /// A client's that only asks how the node does: a part is left for it.
    Spare,
    /// A member's.
    Member,
}

/// What an operator can do where they are too few.
pub const RAISE_LIMIT: &str = "Raise the hard limit of open files and start the node again: LimitNOFILE=65536 in a systemd unit, --ulimit nofile=65536 for \
                               a container, 'ulimit -n 65536' in a shell";

/// The part of the capacity for clients that is left to [`ConnectionKind::Spare`], as a divisor.
const SPARE_PART: usize = 8;

/// So many of those are taken whatever there is: a node that is full must not look like one that is ill.
const SPARES_MIN: usize = 4;

/// How the file descriptors are allocated.
#[derive(Debug)]
struct FileBudget {
    limit: usize,
    /// Set aside for files.
    files: usize,
    /// Set aside for connections of members.
    for_members: usize,
    /// Connections of members that are open.
    members: usize,
    /// Connections of clients that are open.
    clients: usize,
    /// And of those that only ask how the node does.
    spares: usize,
}

static PROCESS: Mutex<FileBudget> = Mutex::new(FileBudget::new(usize::MAX));

impl FileBudget {
    const fn new(limit: usize) -> Self {
        Self { limit, files: 0, for_members: 0, members: 0, clients: 0, spares: 0 }
    }

    /// How many connections of its kind there may be.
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

/// Lets this process have as many files open as it is allowed to, and bounds connections by that from now on. Returns how
/// many that are.
pub fn raise_limit() -> usize {
    let before = getrlimit(Resource::Nofile);
    let mut limit = before;
    limit.current = limit.maximum;
    let allowed = if setrlimit(Resource::Nofile, limit).is_ok() { limit.current } else { before.current };
    let allowed = allowed.and_then(|allowed| usize::try_from(allowed).ok()).unwrap_or(usize::MAX);
    PROCESS.lock().limit = allowed;
    allowed
}

/// How many connections of clients there may be in this process.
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
    /// Sets aside so many for files, and so many for connections of members, in place of what was before.
    pub fn set(&mut self, files: usize, members: usize) {
        let mut process = PROCESS.lock();
        process.files = process.files - self.files + files;
        process.for_members = process.for_members - self.members + members;
        (self.files, self.members) = (files, members);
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
    /// Counts a connection that was just taken; `None` if it has to be closed because it takes what is set aside.
    #[must_use]
    pub fn admit(kind: ConnectionKind) -> Option<Self> {
        // Not `then_some`: one that is made in vain would be dropped, and counted off.
        let admitted = PROCESS.lock().admit(kind);
        admitted.then(|| Self(kind))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        *PROCESS.lock().open(self.0) -= 1;
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{ConnectionKind as Guest, ReservedFiles as Kept, client_connection_capacity as room_for_clients};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_what_is_set_aside_and_clients_leave_some_to_members() {
        let mut ledger = FileBudget { files: 200, for_members: 16, ..FileBudget::new(256) };
        // Members that are connected already take nothing from clients.
        let mut taken = |kind, most| (0..most).take_while(|_| ledger.admit(kind)).count();
        assert_eq!(taken(ConnectionKind::Member, 4), 4);
        assert_eq!(taken(ConnectionKind::Client, 1_000), 35);
        assert_eq!(taken(ConnectionKind::Spare, 1_000), 5);
        assert_eq!(taken(ConnectionKind::Member, 1_000), 12);
        assert_eq!((ledger.clients, ledger.spares, ledger.members), (35, 5, 16));
        // The files of a node may become more than there is room for.
        (ledger.files, ledger.spares) = (300, 0);
        assert!(!ledger.admit(ConnectionKind::Member) && !ledger.admit(ConnectionKind::Client));
        assert!(ledger.admit(ConnectionKind::Spare), "it can still be asked how it does");
    }
}
