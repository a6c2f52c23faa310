//! Whether this node may write plaintext to a backup target, and why not. `plaintext` decides that.

/// Whether this node may write to a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The archive or the other members' settings are not known yet.
    Undecided,
    Allowed,
    /// This node is encrypted, and continues an existing plaintext archive.
    Tolerated,
    Refused(Refusal),
}

impl Verdict {
    pub(super) const fn allows_writes(self) -> bool {
        matches!(self, Self::Allowed | Self::Tolerated)
    }
}

/// Why plaintext is not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the archive is encrypted, but the target has no recipients on this node")]
    ArchiveIsEncrypted,
    #[error("the target has recipients on other members, but none on this node")]
    PeersEncrypt,
    #[error("this node is encrypted, but the target has no recipients")]
    NodeIsEncrypted,
    #[error("the change would remove all recipients of the target")]
    RecipientsRemoved,
}

/// The two ways out of a [`Refusal`].
pub(super) const ADVICE: &str = "set the target's recipients, or ask for a plaintext archive with plaintext=true";
