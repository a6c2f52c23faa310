//! Copies the users, roles and tokens of a mirror's source, one pass at a time. `state::access::users` decides what changes.

use std::time::Duration;

use super::files::with_sync_options;
use crate::client::{Client, Error, Response};
use crate::clock;
use crate::host;
use crate::node::{Node, WriteError};
use crate::state::{CopyContext, CopyPlan, EntryId, Mirror, MirrorRejection, Rejection, UserExport, Users};
use crate::types::ClusterId;
use crate::wire::{Code, UserExportReply};

/// How long one command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The most requests of one pass. Every response has at least one part, unless the export is complete.
const REQUESTS_MAX: usize = 2 * UserExport::PARTS;

/// Why a pass ended early.
#[derive(Debug)]
pub(super) enum CopyError {
    /// The mirror has changed, or has not reached its source yet.
    Changed,
    Failed(String),
}

impl From<WriteError> for CopyError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Rejected(Rejection::Mirror(
                MirrorRejection::Moved { .. } | MirrorRejection::Unknown { .. },
            )) => Self::Changed,
            error => Self::Failed(error.to_string()),
        }
    }
}

/// Why the source did not export its users, and what to do.
pub(super) fn export_failure(error: &Error) -> String {
    let why = match error.code() {
        Some(Code::Unauthenticated | Code::PermissionDenied) => {
            format!("--remote-token-file must contain the token of an administrator of the source: {error}")
        }
        _ => format!("the source: {error}"),
    };
    with_sync_options(&why)
}

/// Rejects a source that copies its users from this cluster: each would undo the other's revocations.
pub(super) fn refuse_loop(reply: &UserExportReply, own: ClusterId) -> Result<(), String> {
    if reply.copied_from.contains(&own.get()) {
        let why = "the source copies its users from this cluster; run 'quorate sync copy-users NAME --stop' on the \
                   cluster where users are managed";
        return Err(why.to_owned());
    }
    Ok(())
}

/// The inputs of the last pass that had nothing to do.
struct IdlePass {
    users: Users,
    version: String,
    beyond_source: Vec<ClusterId>,
}

/// Keeps the source's last export, so that a pass fetches only what has changed.
pub(super) struct UserCopier {
    node: Node,
    sync: String,
    export: UserExport,
    idle: Option<IdlePass>,
    /// The clashes that were logged last.
    clashes: Vec<EntryId>,
}

impl UserCopier {
    pub(super) fn new(node: Node, sync: String) -> Self {
        Self { node, sync, export: UserExport::default(), idle: None, clashes: Vec::new() }
    }

    /// Makes the copies equal to the source's users.
    pub(super) async fn copy(&mut self, source: &Client) -> Result<(), CopyError> {
        let users = self.node.users();
        let context = self.fetch(source).await?;
        let pass = IdlePass { users, version: self.export.version(), beyond_source: context.beyond_source.clone() };
        let is_same = |idle: &IdlePass| {
            idle.users.is_copy_of(&pass.users)
                && idle.version == pass.version
                && idle.beyond_source == pass.beyond_source
        };
        if self.idle.as_ref().is_some_and(is_same) {
            return Ok(());
        }
        let plan = self.plan_for(pass.users.clone(), context).await?;
        if !plan.is_empty() {
            return self.commit(plan).await;
        }
        self.log_clashes(&plan);
        self.idle = Some(pass);
        Ok(())
    }

    /// As [`Self::copy`], and no command of an earlier pass can be applied afterwards.
    pub(super) async fn copy_last_changes(&mut self, source: &Client) -> Result<(), CopyError> {
        let plan = self.plan(source).await?;
        self.commit(plan).await?;
        // At a limit, entries fit only after the removals.
        self.copy(source).await
    }

    /// Compares the users here with the source's. Changes nothing.
    pub(super) async fn plan(&mut self, source: &Client) -> Result<CopyPlan, CopyError> {
        let users = self.node.users();
        let context = self.fetch(source).await?;
        self.plan_for(users, context).await
    }

    async fn plan_for(&self, users: Users, context: CopyContext) -> Result<CopyPlan, CopyError> {
        let export = self.export.clone();
        let plan = host::blocking(move || users.plan_copy(&export, &context)).await;
        let plan = plan.map_err(|error| CopyError::Failed(error.to_string()))?;
        plan.map_err(|error| CopyError::Failed(unreadable(&error.to_string())))
    }

    async fn commit(&self, plan: CopyPlan) -> Result<(), CopyError> {
        for change in plan.into_commands() {
            Box::pin(self.node.change_users(change, clock::now() + COMMAND_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// Brings the export up to date.
    async fn fetch(&mut self, source: &Client) -> Result<CopyContext, CopyError> {
        let mirror = self.node.mirrors().get(&self.sync).cloned().ok_or(CopyError::Changed)?;
        let failed = |error: Error| CopyError::Failed(export_failure(&error));
        let mut reply = Box::pin(source.export_users(None)).await.map_err(failed)?;
        for _ in 0..REQUESTS_MAX {
            let context = self.check_source(&mirror, &reply)?;
            for part in &reply.value.parts {
                let data = part.decode().map_err(|error| CopyError::Failed(unreadable(&error.to_string())))?;
                self.export.set_part(part.index, data.into());
            }
            if self.export.version() == reply.value.version {
                return Ok(context);
            }
            reply = Box::pin(source.export_users(Some(self.export.digests()))).await.map_err(failed)?;
        }
        Err(CopyError::Failed("the source's users change faster than they can be read".to_owned()))
    }

    /// Rejects a source that was replaced or has lost data: the users that it lacks would be removed here.
    fn check_source(&self, mirror: &Mirror, reply: &Response<UserExportReply>) -> Result<CopyContext, CopyError> {
        let own = self.node.ids_and_term().0;
        let source = mirror.progress.source.ok_or(CopyError::Changed)?;
        // The end of a switchover may raise the mirror's revision above the source's.
        let has_lost_data = reply.revision < mirror.progress.revision && !mirror.is_switching;
        if reply.value.cluster_id != source.get() || has_lost_data {
            return Err(CopyError::Failed("the source was replaced, or has lost data".to_owned()));
        }
        if reply.value.format != UserExport::FORMAT {
            return Err(CopyError::Failed(unreadable(&format!("it has the format {}", reply.value.format))));
        }
        refuse_loop(&reply.value, own).map_err(CopyError::Failed)?;
        let beyond_source = reply.value.copied_from.iter().copied().map(ClusterId::new).collect();
        Ok(CopyContext { sync: self.sync.clone(), own, source, beyond_source, now: clock::wall() })
    }

    fn log_clashes(&mut self, plan: &CopyPlan) {
        let clashes: Vec<EntryId> = plan.clashes.iter().map(|(id, _)| id.clone()).collect();
        if let Some(first) = clashes.first().filter(|_| clashes != self.clashes) {
            tracing::warn!(
                sync = self.sync,
                count = clashes.len(),
                %first,
                "users, roles or tokens differ from the source's and are not copied; see 'quorate doctor'"
            );
        }
        self.clashes = clashes;
    }
}

fn unreadable(why: &str) -> String {
    format!("the source's export of users can't be read ({why}); upgrade this cluster to the source's release")
}
