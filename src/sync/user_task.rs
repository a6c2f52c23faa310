//! The task that keeps a mirror's copy of users current.
//!
//! It runs beside the mirror, so that a revocation waits for no comparison, period or quota.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::Context;
use super::runner::RETRY_PAUSE_MAX;
use super::source::Source;
use super::user_copier::{CopyError, UserCopier};
use crate::clock::{self, Instant};
use crate::types::redact_urls;
use crate::wire::SyncDeclaration;

/// The pause between two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// A client keeps the CA and the token that it was built with, and a rotation replaces their files.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Copies users whenever the mirror is set to. Never returns.
pub(super) async fn keep_users_current(context: Context, name: String, copier: Arc<Mutex<UserCopier>>) {
    let node = &context.node;
    let mut source = None;
    let mut reported = None;
    loop {
        let is_copying = node.users().copying_sync() == Some(name.as_str());
        let passed = if is_copying { Box::pin(run_pass(&context, &name, &mut source, &copier)).await } else { Ok(()) };
        let problem = match passed {
            Ok(()) | Err(CopyError::Changed) => None,
            Err(CopyError::Failed(why)) => Some(redact_urls(&format!("users are not copied: {why}"))),
        };
        if let Some(why) = problem.as_ref().filter(|_| problem != reported) {
            tracing::warn!(sync = name, why, "a mirror can't copy users");
        }
        node.syncs().set_user_copy_problem(&name, problem.clone());
        let pause = if problem.is_some() { RETRY_PAUSE_MAX } else { PASS_INTERVAL };
        reported = problem;
        tokio::time::sleep(pause).await;
    }
}

/// `kept` is the connection of the previous pass, if that succeeded, and when it was made.
async fn run_pass(
    context: &Context,
    name: &str,
    kept: &mut Option<(Source, Instant)>,
    copier: &Mutex<UserCopier>,
) -> Result<(), CopyError> {
    let (source, made) = match kept.take().filter(|(_, made)| made.elapsed() < CONNECTION_AGE_MAX) {
        Some(kept) => kept,
        None => {
            let mirror = context.node.mirrors().get(name).cloned().ok_or(CopyError::Changed)?;
            let declaration: SyncDeclaration =
                serde_json::from_slice(&mirror.declaration).map_err(|error| CopyError::Failed(error.to_string()))?;
            let connected = Box::pin(Source::connect(context.client.clone(), &context.files, &declaration, 0)).await;
            (connected.map_err(CopyError::Failed)?, clock::now())
        }
    };
    copier.lock().await.copy(&source.client).await?;
    *kept = Some((source, made));
    Ok(())
}
