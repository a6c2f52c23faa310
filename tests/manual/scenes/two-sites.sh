# shellcheck shell=bash
# The life of a cluster in two sites with a witness.

include life/machines
include life/setup-witness
include life/client
include life/replacement
include life/maintenance
include life/disasters
stop_client
