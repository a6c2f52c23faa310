//! Verifies the hash chain of audit records.
//!
//! An error names the line that was changed, or the line before which records are missing. Truncation at the end can be
//! detected only with a hash or a copy kept elsewhere.

use super::record::Record;

/// Why a line fails verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The line does not match its hash.
    #[error("this record was changed")]
    Changed,
    /// Records are missing before this line.
    #[error("{count} records are missing before this one: {first} to {last}")]
    Missing {
        /// The number of missing records.
        count: u64,
        /// The number of the first missing record.
        first: u64,
        /// The number of the last missing record.
        last: u64,
    },
    /// The line matches its own hash, but does not follow the previous record.
    #[error("this record does not belong here, or the previous record was replaced")]
    Foreign,
}

/// Verifies an audit log line by line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChainVerifier {
    last: Option<(u64, String)>,
    /// How many records were read.
    pub records: u64,
}

impl ChainVerifier {
    /// Verifies and decodes the next line. After an error, verification continues from this line.
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn read(&mut self, line: &str) -> Result<Record, ChainError> {
        self.records += 1;
        let Some((record, hash)) = Record::open(line) else {
            // This line's hash can't be trusted, so only the number of the next record is checked.
            self.last = self.last.take().map(|(seq, _)| (seq + 1, String::new()));
            return Err(ChainError::Changed);
        };
        let before = self.last.replace((record.seq, hash.to_owned()));
        match before {
            Some((seq, _)) if record.seq > seq + 1 => {
                Err(ChainError::Missing { count: record.seq - seq - 1, first: seq + 1, last: record.seq - 1 })
            }
            Some((seq, _)) if record.seq <= seq => Err(ChainError::Foreign),
            // The hash is empty if the previous line was corrupt.
            Some((_, hash)) if !hash.is_empty() && hash != record.after => Err(ChainError::Foreign),
            _ => Ok(record),
        }
    }

    /// The number and the hash of the last record.
    #[must_use]
    pub fn last(&self) -> Option<(u64, &str)> {
        self.last.as_ref().map(|(seq, hash)| (*seq, hash.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines() -> Vec<String> {
        let mut after = String::new();
        let line = |seq| {
            let record = Record {
                seq,
                request: format!("request {seq}"),
                after: std::mem::take(&mut after),
                ..Record::default()
            };
            let (line, hash) = record.line();
            after = hash;
            line
        };
        (1..=9).map(line).collect()
    }

    /// The errors, each with its line number, counted from 1.
    fn faults(lines: &[String]) -> Vec<(usize, ChainError)> {
        let mut chain = ChainVerifier::default();
        (1..).zip(lines).filter_map(|(at, line)| chain.read(line).err().map(|fault| (at, fault))).collect()
    }

    #[test]
    fn a_changed_record_is_reported_at_its_line() {
        assert_eq!(faults(&lines()), []);
        assert_eq!(faults(&lines()[4..]), [], "older files may be gone");
        let mut changed = lines();
        changed[3] = changed[3].replace("request 4", "request 5");
        assert_eq!(faults(&changed), [(4, ChainError::Changed)]);
    }

    #[test]
    fn removed_inserted_and_replaced_records_are_detected() {
        let mut cut = lines();
        cut.drain(3..5);
        assert_eq!(faults(&cut), [(4, ChainError::Missing { count: 2, first: 4, last: 5 })]);
        let mut twice = lines();
        twice.insert(3, twice[1].clone());
        assert_eq!(faults(&twice)[0], (4, ChainError::Foreign));
        // A forged record with a valid hash still breaks the link to the next record.
        let mut forged = lines();
        let (record, _) = Record::open(&forged[3]).unwrap();
        forged[3] = Record { request: "nothing".into(), ..record }.line().0;
        assert_eq!(faults(&forged), [(5, ChainError::Foreign)]);
    }

    #[test]
    fn fuzzed_records_are_read_or_refused() {
        crate::test_support::fuzz::run([lines()[..2].join("\n")], |bytes| {
            let mut chain = ChainVerifier::default();
            crate::audit::first_seq(bytes).is_some()
                & String::from_utf8_lossy(bytes).lines().all(|line| chain.read(line).is_ok())
        });
    }
}
