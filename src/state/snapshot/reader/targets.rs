//! Reads the declared backup targets from a snapshot, without decoding its keys and values.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SnapshotReader;
use crate::state::Change;
use crate::state::internal::internal_keys::TARGET;
use crate::state::snapshot::SnapshotError;
use crate::state::snapshot::format::{Records, SECTION_END, SECTION_INTERNAL};
use crate::state::snapshot::references::resolve;

impl SnapshotReader {
    /// The declarations by name. Call it before the first record. It checks each block, but not the footer.
    pub(crate) fn declared_targets(mut self) -> Result<BTreeMap<String, Bytes>, SnapshotError> {
        let in_header = self.meta.targets.iter();
        let mut targets: BTreeMap<_, _> = in_header.map(|(name, value)| (name.to_owned(), value.clone())).collect();
        loop {
            let (head, _, at_byte) = self.next_head()?;
            match head.section {
                SECTION_END => return Ok(targets),
                SECTION_INTERNAL => {
                    let records = Records::new(self.records_body(&head, at_byte)?);
                    self.collect_targets(records, &mut targets)
                        .ok_or_else(|| SnapshotError::damaged(at_byte, "a record of this block can't be decoded"))?;
                }
                _ => self.source.fill_checked(&mut self.stored, &head, at_byte)?,
            }
        }
    }

    /// Applies a block of internal records to `targets`. `None` if a record is unreadable.
    fn collect_targets(&mut self, mut records: Records, targets: &mut BTreeMap<String, Bytes>) -> Option<()> {
        while !records.is_at_end() {
            let shallow = records.take()?;
            let Some(name) = shallow.record.key.as_bytes().strip_prefix(&[TARGET]) else { continue };
            let name = String::from_utf8_lossy(name).into_owned();
            let record = match shallow.file_ref {
                Some(_) => resolve(self.values.as_mut()?, shallow).ok()?,
                None => shallow.record,
            };
            if let Change::Put { value, .. } = record.change {
                targets.insert(name, value);
            } else {
                targets.remove(&name);
            }
        }
        Some(())
    }
}
