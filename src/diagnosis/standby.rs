//! The part of `doctor` about mirrors: whether the applications of their sources could use this cluster.

use futures::future::join_all;

use super::report::{Diagnosis, MirrorDiagnosis, Warning};
use crate::client::Client;
use crate::node::StandbyWarning;

/// Adds the mirrors and their warnings. Needs the admin permission.
pub(super) async fn check_mirrors(client: &Client, diagnosis: &mut Diagnosis) {
    let unchecked = |text: String| Warning::new(StandbyWarning::UNCHECKED, text);
    let syncs = match client.syncs().await {
        Ok(reply) => reply.value.syncs,
        Err(error) => {
            diagnosis.warnings.push(unchecked(format!("the mirrors could not be listed: {error}")));
            return;
        }
    };
    let names: Vec<String> = syncs.into_iter().filter(|sync| sync.sink.is_none()).map(|sync| sync.name).collect();
    let requests: Vec<_> = names.iter().map(|name| client.standby(name)).collect();
    let results = join_all(requests).await;
    for (name, result) in names.into_iter().zip(results) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                let text =
                    format!("whether the applications of the source of {name} could use this cluster is unknown");
                diagnosis.warnings.push(unchecked(format!("{text}: {error}")));
                continue;
            }
        };
        let summary = reply.describe(&name);
        diagnosis.mirrors.push(MirrorDiagnosis { name, copied: reply.copied, summary });
        for warning in reply.warnings {
            let code = StandbyWarning::CODES.into_iter().find(|code| *code == warning.code);
            let warning = Warning::new(code.unwrap_or(StandbyWarning::UNCHECKED), warning.text);
            // Mirrors of one source share their users, and so their warnings.
            if !diagnosis.warnings.contains(&warning) {
                diagnosis.warnings.push(warning);
            }
        }
    }
}
