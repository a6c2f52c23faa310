//! The options and the result fields that `recover`, `restore` and `node recover` share.

use serde_json::json;

use crate::cli::support::fields::Field;
use crate::raft::WitnessLocation;
use crate::recovery::{AccessPlan, Choices, Conclusion, Purpose, WitnessChoice};

#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
pub(in crate::cli) struct SafeguardArgs {
    /// Make the old cluster's witness, if it has one, refuse all elections, so that its other site can't serve
    #[arg(long, group = "witness")]
    pub(super) fence_witness: bool,
    /// Proceed without a fence, because the witness's store is gone too; make sure that the other site can't start
    #[arg(long, group = "witness")]
    keep_witness: bool,
    /// Proceed although old members still run: they may serve as a second cluster, and their newer writes are lost
    #[arg(long)]
    ignore_members: bool,
    /// For an earlier point: take its users, roles, tokens and removed members too, instead of the newest ones
    #[arg(long)]
    rewind_access: bool,
}

impl SafeguardArgs {
    /// `purpose` applies unless this is a rehearsal, which never fences.
    pub(super) fn choices(&self, purpose: Purpose, is_rehearsal: bool, cluster: Option<&str>) -> Choices {
        Choices {
            purpose: if is_rehearsal { Purpose::Rehearsal } else { purpose },
            witness: WitnessChoice::of(self.fence_witness, self.keep_witness || is_rehearsal),
            ignores_members: self.ignore_members,
            cluster: cluster.map(str::to_owned),
            rewinds_access: self.rewind_access,
        }
    }
}

/// What was done about the old cluster.
pub(super) fn conclusion_fields(conclusion: &Conclusion) -> Vec<Field> {
    let mut fields = vec![
        ("old_cluster_serves", json!(conclusion.old_cluster_serves)),
        ("replaces_old_cluster", json!(conclusion.replaces_old_cluster)),
    ];
    if let Some(WitnessLocation { url, folder, .. }) = &conclusion.witness {
        fields.push(("witness", json!(format!("{url}/{folder}"))));
        fields.push(("witness_fenced", json!(conclusion.has_fenced)));
    }
    fields
}

/// The fields for JSON. A text has [`AccessPlan::describe`] instead.
pub(super) fn access_fields(access: &AccessPlan) -> Vec<Field> {
    vec![
        ("access_changes", json!(access.changes)),
        ("access_rewound", json!(access.rewinds)),
        ("access_unread", json!(access.unread())),
    ]
}
