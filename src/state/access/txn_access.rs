//! The keys and leases that a transaction may access, and the permission that each access needs.
//!
//! Both branches count, including nested transactions. `authorize` checks the accesses against the caller's roles.

use super::permissions::{KeySpan, Permission};
use crate::state::command::{CompareTarget, Txn, TxnOp};
use crate::types::{Key, KeyRange, LeaseId, Selector};

pub(super) fn claim_lease_of(selector: &Selector) -> Option<LeaseId> {
    if let Selector::Key(key) = selector { LeaseId::of_claim(key.as_ref()) } else { None }
}

/// Authorizes one access, given the permission that it needs, its keys, and the lease if the key looks like a lock
/// claim.
pub(super) type AccessCheck<'a, E> = &'a mut dyn FnMut(Permission, KeySpan<'_>, Option<LeaseId>) -> Result<(), E>;

/// A get or a comparison of one key that has the form of a lock claim.
///
/// The `lock` permission allows the read if the caller owns the lease. If the lease has no owner or does not exist,
/// only a comparison of the create revision is allowed, because every lock operation needs that guard.
pub(super) struct ClaimRead<'a> {
    pub(in crate::state) key: &'a [u8],
    pub(in crate::state) lease: LeaseId,
    /// Whether the read is only a comparison of the key's create revision.
    pub(in crate::state) is_guard: bool,
}

impl Txn {
    /// The reads of lock claims in both branches, including nested transactions.
    pub(super) fn claim_reads(&self) -> Vec<ClaimRead<'_>> {
        fn read(key: &Key, is_guard: bool) -> Option<ClaimRead<'_>> {
            LeaseId::of_claim(key.as_ref()).map(|lease| ClaimRead { key: key.as_ref(), lease, is_guard })
        }
        let mut reads = Vec::new();
        for compare in &self.compares {
            match compare.target {
                CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_) => {}
                CompareTarget::CreateRevision(_) => reads.extend(read(&compare.key, true)),
                _ => reads.extend(read(&compare.key, false)),
            }
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                TxnOp::Get { selector: Selector::Key(key), .. } => reads.extend(read(key, false)),
                TxnOp::Txn(inner) => reads.extend(inner.claim_reads()),
                // The `lock` permission never covers reads by these operations.
                TxnOp::Get { selector: Selector::Range(_), .. }
                | TxnOp::Query(_)
                | TxnOp::Update { .. }
                | TxnOp::Take { .. }
                | TxnOp::Put { .. }
                | TxnOp::PutFor { .. }
                | TxnOp::Delete { .. }
                | TxnOp::Grant { .. }
                | TxnOp::Revoke { .. } => {}
            }
        }
        reads
    }

    /// Visits each access that the transaction may make. The keys that a revocation deletes are unknown, so they count
    /// as any key.
    pub(crate) fn for_each_access(&self, visit: &mut dyn FnMut(Permission, KeySpan<'_>)) {
        let visited: Result<(), !> = self.try_for_each_access(&mut |right, keys, _| {
            visit(right, keys);
            Ok(())
        });
        let mut leases = Vec::new();
        self.leases_used(&mut leases);
        if visited.is_ok() && leases.iter().any(|(_, is_revoked)| *is_revoked) {
            visit(Permission::Write, KeySpan::ALL);
        }
    }

    /// Authorizes each access that the transaction may make, and stops at the first denial.
    pub(super) fn try_for_each_access<E>(&self, check: AccessCheck<'_, E>) -> Result<(), E> {
        for compare in &self.compares {
            let key = &compare.key.as_bytes()[..];
            match &compare.target {
                CompareTarget::Every { end, .. } => {
                    check(Permission::Read, KeySpan::between(key, end.as_deref()), None)?;
                }
                CompareTarget::UnchangedSince(_) => {
                    check(Permission::Read, (&KeyRange::single(&compare.key)).into(), None)?;
                }
                _ => check(Permission::Read, KeySpan::one(key), LeaseId::of_claim(key))?,
            }
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                TxnOp::Put { key, lease, .. } | TxnOp::PutFor { key, lease, .. } => {
                    let key = &key.as_bytes()[..];
                    check(
                        Permission::Write,
                        KeySpan::one(key),
                        LeaseId::of_claim(key).filter(|claim_lease| claim_lease == lease),
                    )?;
                }
                TxnOp::Update { key, value, previous, .. } => {
                    let key = KeySpan::one(key.as_ref());
                    check(Permission::Write, key, None)?;
                    // An update that keeps the value reveals, by its rejection, whether the key exists.
                    if *previous || value.is_none() {
                        check(Permission::Read, key, None)?;
                    }
                }
                TxnOp::Get { selector, .. } => check(Permission::Read, selector.into(), claim_lease_of(selector))?,
                TxnOp::Query(query) => check(Permission::Read, (&query.selector).into(), None)?,
                TxnOp::Delete { selector } => check(Permission::Write, selector.into(), claim_lease_of(selector))?,
                TxnOp::Take { selector } => {
                    check(Permission::Write, selector.into(), None)?;
                    check(Permission::Read, selector.into(), None)?;
                }
                TxnOp::Txn(inner) => inner.try_for_each_access(check)?,
                // The owners of leases are checked where the leases are looked up.
                TxnOp::Grant { .. } | TxnOp::Revoke { .. } => {}
            }
        }
        Ok(())
    }

    /// Collects the existing leases that the transaction attaches keys to or revokes, each with whether it is revoked.
    pub(super) fn leases_used(&self, found: &mut Vec<(LeaseId, bool)>) {
        for op in self.success.iter().chain(&self.failure) {
            match op {
                TxnOp::Put { lease, .. } | TxnOp::Update { lease: Some(lease), .. } => found.push((*lease, false)),
                TxnOp::Revoke { lease } => found.push((*lease, true)),
                TxnOp::Txn(inner) => inner.leases_used(found),
                TxnOp::Update { .. }
                | TxnOp::Get { .. }
                | TxnOp::Query(_)
                | TxnOp::Delete { .. }
                | TxnOp::Take { .. }
                | TxnOp::Grant { .. }
                | TxnOp::PutFor { .. } => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_transaction_needs_the_permissions_of_both_branches_and_of_nested_ones() {
        let key = |text: &'static str| Key::new(text).unwrap();
        let put = |name| TxnOp::Put { key: key(name), value: Bytes::new(), lease: LeaseId::ZERO };
        let inner = Txn {
            success: vec![put("c")],
            failure: vec![TxnOp::Take { selector: Selector::Key(key("d")) }],
            ..Txn::default()
        };
        let txn =
            Txn { success: vec![put("a")], failure: vec![put("b"), TxnOp::Txn(Box::new(inner))], ..Txn::default() };
        let mut accesses = Vec::new();
        let all: Result<(), ()> = txn.try_for_each_access(&mut |right, keys, _| {
            accesses.push(format!("{right} {}", keys.describe()));
            Ok(())
        });
        all.unwrap();
        let expected =
            ["write the key 'a'", "write the key 'b'", "write the key 'c'", "write the key 'd'", "read the key 'd'"];
        assert_eq!(accesses, expected);
    }
}
