//! The table of all methods that are served, and lookup by path.

use std::sync::LazyLock;

use super::methods::Method;
use super::{auth, cluster, election, health, kv, lease, lock, maintenance, reflection, watch};

static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| {
    let services = [
        kv::methods(),
        watch::methods(),
        lease::methods(),
        lock::methods(),
        election::methods(),
        auth::methods(),
        cluster::methods(),
        maintenance::methods(),
        health::methods(),
        reflection::methods(),
    ];
    services.into_iter().flatten().enumerate().map(|(index, method)| Method { index, ..method }).collect()
});

pub(super) fn all() -> &'static [Method] {
    &METHODS
}

/// The method with this path after `/v3/`.
pub(super) fn find_in_gateway(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.gateway.iter().any(|own| own.strip_prefix("/v3/") == Some(path)))
}

/// The method with this gRPC path.
pub(super) fn find(path: &str) -> Option<&'static Method> {
    // The most frequent methods come first, so this is quicker than a hash.
    METHODS.iter().find(|method| method.path == path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::json::POOL;
    use super::*;

    #[test]
    fn the_descriptors_that_reflection_lists_are_those_of_the_served_services() {
        let served: BTreeSet<_> = all().iter().map(|method| method.service().to_owned()).collect();
        let described: BTreeSet<_> = POOL.services().map(|service| service.full_name().to_owned()).collect();
        assert_eq!(served, described);
    }
}
