//! etcd's Maintenance service: translates its messages to operations of the service.

use super::methods::Method;

pub(super) fn methods() -> Vec<Method> {
    vec![]
}
