//! Compares `--initial-cluster-token`, so that a node with a copied member list stays out of the original cluster.

use crate::node::cluster::profile::Profile;

/// Fails with the reason if a node without data has another token than the named initial members. A node without a
/// token matches any.
pub(super) fn check(mine: &Profile, others: &[(&str, Profile)]) -> Result<(), String> {
    let Some(token) = mine.settings.token else { return Ok(()) };
    let cluster_exists = others.iter().any(|(_, other)| other.cluster.is_some());
    // The members of a migrated or upgraded cluster may have recorded different tokens, so one match is enough.
    let is_known_to =
        |cluster| others.iter().any(|(_, other)| other.cluster == Some(cluster) && other.token() == Some(token));
    for (name, other) in others.iter().filter(|(_, other)| other.token().is_some_and(|theirs| theirs != token)) {
        match other.cluster {
            Some(cluster) if !is_known_to(cluster) => {
                return Err(format!(
                    "{name} belongs to cluster {cluster}, which has another --initial-cluster-token, recorded at its first \
                     start; nothing was changed. For a separate cluster, list only its own members in --initial-cluster. \
                     If this node does belong to that cluster, give it that token, or start it with --join (in etcd \
                     mode, --initial-cluster-state existing)"
                ));
            }
            None if !cluster_exists => {
                return Err(format!(
                    "{name} was started with another --initial-cluster-token; give all initial members the same one"
                ));
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::datadir::lineage::TokenDigest;
    use crate::types::ClusterId;

    fn empty(token: &str) -> Profile {
        let mut profile = Profile::default();
        profile.settings.token = Some(TokenDigest::of(token));
        profile
    }

    fn member(token: &str) -> Profile {
        Profile { cluster: Some(ClusterId::new(7)), ..empty(token) }
    }

    #[test]
    fn initial_members_need_the_same_token_if_they_have_one() {
        assert!(check(&empty("a"), &[("n2", empty("a")), ("n3", empty("b"))]).unwrap_err().starts_with("n3 was"));
        assert_eq!(check(&empty("a"), &[("n2", empty("a")), ("n3", Profile::default())]), Ok(()));
        assert_eq!(check(&Profile::default(), &[("n2", member("a"))]), Ok(()));
    }

    #[test]
    fn only_the_members_of_a_running_cluster_decide() {
        assert!(check(&empty("a"), &[("n2", empty("a")), ("n3", member("b"))]).unwrap_err().starts_with("n3 belongs"));
        assert_eq!(check(&empty("a"), &[("n2", empty("b")), ("n3", member("a"))]), Ok(()));
        assert_eq!(check(&empty("a"), &[("n2", member("b")), ("n3", member("a"))]), Ok(()));
    }
}
