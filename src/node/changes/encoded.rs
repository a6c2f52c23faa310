//! The encodings of a selection. Each is measured once and built once, for all watchers that share the selection.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::types::Revision;

/// The index of a wire format among a selection's cached encodings.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FormatSlot {
    Protobuf,
    Lines,
    LinesOfKeys,
    Events,
    EventsOfKeys,
}

pub(crate) struct EncodedChanges {
    pub(crate) bytes: Bytes,
    /// Where the bytes can be cut, for a format that limits the size of a message.
    pub(crate) parts: Vec<EncodedPart>,
}

/// Some consecutive changes of [`EncodedChanges`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EncodedPart {
    /// The offset after its last byte.
    pub(crate) end: usize,
    /// The revision of its last change.
    pub(crate) revision: Revision,
    /// Whether that revision continues in the next part.
    pub(crate) is_fragment: bool,
}

#[derive(Default)]
pub(super) struct Encoding {
    pub(super) size: OnceLock<usize>,
    pub(super) encoded: OnceLock<Arc<EncodedChanges>>,
}

#[derive(Default)]
pub(super) struct Encodings(pub(super) [Encoding; FormatSlot::EventsOfKeys as usize + 1]);
