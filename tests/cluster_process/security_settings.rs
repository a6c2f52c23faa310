//! Members compare their security settings.

use crate::cluster_process::admission::{run, start_refused};
use crate::cluster_process::operator::quorate;
use crate::cluster_process::second_cluster::await_alarm;
use crate::cluster_process::setup::alone;

#[apply(concurrent_test!)]
async fn a_member_without_the_encryption_key_is_reported_until_it_is_removed() {
    let mut cluster = alone(&[]).await;
    let mut plaintext = cluster.later("n2", &["--learner"]);
    let first = &mut cluster.nodes[0];
    first.settings.flags = vec!["--encryption-key-from=env:DATA_KEY".to_owned()];
    first.settings.env = vec![("DATA_KEY".to_owned(), hex::encode(rand::random::<[u8; 32]>()))];
    first.start();
    let command = start_refused(&mut plaintext, "it has no key").await;
    run(first, "", &command).await;
    plaintext.ready().await;

    let difference = "encryption_key_from is set on n1, but not on n2";
    await_alarm(first, "security_differs", Some(difference)).await;
    await_alarm(&plaintext, "security_differs", Some(difference)).await;
    let report = quorate(first, "", "doctor").unwrap();
    assert_eq!(report.matches(difference).count(), 1, "{report}");

    quorate(first, "", "member remove n2").unwrap();
    await_alarm(first, "security_differs", None).await;
}
