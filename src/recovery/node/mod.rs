//! `quorate node recover` and `quorate node rejoin`, which work on the configured node of this machine.

pub(super) mod check;
pub(super) mod nodes;
pub(super) mod procedure;
pub(super) mod rejoin;
pub(super) mod site;
