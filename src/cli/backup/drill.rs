//! `backup drill`: the flags and the result of a test restore.

use serde_json::json;

use super::check::CheckArgs;
use crate::backup::layout::cluster_name;
use crate::cli::Failure;
use crate::cli::failure::Exit;
use crate::cli::support::connect::Global;
use crate::cli::support::fields;
use crate::cli::support::progress::Console;
use crate::cli::support::repository::PointArgs;
use crate::node::DrillSettings;
use crate::process::drill::yield_to_node;
use crate::{clock, recovery};

/// Test a restore: restore a random point in a temporary directory, start it and read from it
///
/// The drill runs every step of a real recovery: download, decrypt, load, replay, compare the state hash, serve. It
/// prints the time of each step. It also stores a report in the repository, from which the nodes learn when the last
/// drill ran.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example, weekly, on a machine that is not a member:\n  \
 quorate backup drill s3://bucket/prefix --identity key.txt --every 7d")]
pub(in crate::cli) struct Drill {
    #[command(flatten)]
    check: CheckArgs,
    #[command(flatten)]
    point: PointArgs,
    /// The node that started this drill and sends further options on standard input; the drill yields disk, memory and
    /// CPU to it
    #[arg(long, value_name = "NAME", hide = true)]
    by_node: Option<String>,
}

impl Drill {
    pub(super) async fn run(mut self, global: &Global) -> Result<(), Failure> {
        if self.by_node.is_some() {
            let settings = DrillSettings::read(std::io::stdin().lock()).map_err(Failure::usage)?;
            yield_to_node(settings.parent, &Console, exit_at_once)?;
            self.check.apply_node_options(settings);
        }
        self.check.run(async || self.once(global).await).await
    }

    async fn once(&self, global: &Global) -> Result<(), Failure> {
        let check = self.check.open(global).await?;
        let begun = clock::now();
        let result = Box::pin(check.drill(self.point.target(), self.by_node.as_deref())).await?;
        let mut fields = vec![
            ("cluster", json!(cluster_name(result.plan.cluster))),
            ("target", json!(result.plan.target.to_string())),
            ("full", json!(result.plan.full.name)),
        ];
        fields.extend(result.extent().map(|(name, value)| (name, json!(value))));
        fields.push(("state_hash", json!(format!("{:032x}", result.reached.hash))));
        fields.extend(result.metrics().map(|(name, value)| (name, json!(value))));
        fields.push(("total_ms", json!(begun.elapsed().as_millis())));
        fields::print(global, fields)
    }
}

#[expect(clippy::exit, reason = "other threads would go on allocating; the node removes the drill's folder")]
fn exit_at_once(error: recovery::Error) -> ! {
    let _ = Failure::from(error).report();
    std::process::exit(Exit::Unavailable as i32)
}
