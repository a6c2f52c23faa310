"""The measurements of scripts/wan: the comparison with etcd, and the count of elections."""
