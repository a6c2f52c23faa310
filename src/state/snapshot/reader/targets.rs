//! Reads the declared backup targets or the status of authentication from a snapshot, without decoding its keys and values.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SnapshotReader;
use crate::state::Change;
use crate::state::internal::internal_keys::{AUTH_ENABLED, TARGET};
use crate::state::snapshot::SnapshotError;
use crate::state::snapshot::format::{Records, SECTION_END, SECTION_INTERNAL};
use crate::state::snapshot::references::resolve;

impl SnapshotReader {
    /// The declarations by name. Call it before the first record. It checks each block, but not the footer.
    pub(crate) fn declared_targets(self) -> Result<BTreeMap<String, Bytes>, SnapshotError> {
        let in_header = self.meta.targets.iter();
        let targets = in_header.map(|(name, value)| (name.to_owned(), value.clone())).collect();
        self.internal_records(TARGET, targets)
    }

    /// Whether authentication is enabled. Call it before the first record.
    pub(crate) fn auth_enabled(self) -> Result<bool, SnapshotError> {
        let records = self.internal_records(AUTH_ENABLED, BTreeMap::new())?;
        Ok(records.get("").is_some_and(|value| postcard::from_bytes(value) == Ok(true)))
    }

    /// Applies the internal records of one kind to `values`, by their names.
    fn internal_records(
        mut self,
        kind: u8,
        mut values: BTreeMap<String, Bytes>,
    ) -> Result<BTreeMap<String, Bytes>, SnapshotError> {
        loop {
            let (head, _, at_byte) = self.next_head()?;
            match head.section {
                SECTION_END => return Ok(values),
                SECTION_INTERNAL => {
                    let records = Records::new(self.records_body(&head, at_byte)?);
                    self.collect_records(kind, records, &mut values)
                        .ok_or_else(|| SnapshotError::damaged(at_byte, "a record of this block can't be decoded"))?;
                }
                _ => self.source.fill_checked(&mut self.stored, &head, at_byte)?,
            }
        }
    }

    /// Applies a block of internal records to `values`. `None` if a record is unreadable.
    fn collect_records(&mut self, kind: u8, mut records: Records, values: &mut BTreeMap<String, Bytes>) -> Option<()> {
        while !records.is_at_end() {
            let shallow = records.take()?;
            let Some(name) = shallow.record.key.as_bytes().strip_prefix(&[kind]) else { continue };
            let name = String::from_utf8_lossy(name).into_owned();
            let record = match shallow.file_ref {
                Some(_) => resolve(self.values.as_mut()?, shallow).ok()?,
                None => shallow.record,
            };
            if let Change::Put { value, .. } = record.change {
                values.insert(name, value);
            } else {
                values.remove(&name);
            }
        }
        Some(())
    }
}
