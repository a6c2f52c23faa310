//! Moving from etcd without renumbering revisions.
