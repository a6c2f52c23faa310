//! The keys of the numbered objects, and their last known mod revisions.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Context, Result};

pub(crate) const NAMESPACES: usize = 1_000;

/// The prefix of the keys in a namespace.
pub(crate) fn namespace(prefix: &str, number: usize) -> String {
    format!("{prefix}namespace-{number:03}/")
}

/// A key like that of a Kubernetes pod. Consecutive numbers are far apart in key order.
pub(crate) fn key(prefix: &str, number: usize) -> String {
    // Multiplying by an odd number is a bijection, so all keys differ.
    let hash = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let namespace = namespace(prefix, (hash >> 32) as usize % NAMESPACES);
    format!("{namespace}app-{:011x}-{:05x}", hash >> 20, hash & 0xf_ffff)
}

/// The mod revision of each object, or 0 if it is not known. Kubernetes has them in its watch cache.
pub(crate) struct Revisions(Vec<Cell<i64>>);

impl Revisions {
    pub(crate) fn read(file: Option<&Path>, keys: usize) -> Result<Self> {
        let bytes = match file.filter(|file| file.exists()) {
            Some(file) => std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?,
            None => Vec::new(),
        };
        let known = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes);
        Ok(Self(known.chain(std::iter::repeat(0)).take(keys).map(Cell::new).collect()))
    }

    pub(crate) fn write(&self, file: &Path) -> Result<()> {
        let bytes: Vec<u8> = self.0.iter().flat_map(|revision| revision.get().to_le_bytes()).collect();
        std::fs::write(file, bytes).with_context(|| format!("cannot write {}", file.display()))
    }

    pub(crate) fn get(&self, number: usize) -> i64 {
        self.0[number].get()
    }

    pub(crate) fn set(&self, number: usize, revision: i64) {
        self.0[number].set(revision);
    }

    pub(crate) fn newest(&self) -> i64 {
        self.0.iter().map(Cell::get).fold(1, i64::max)
    }
}
