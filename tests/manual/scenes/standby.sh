# shellcheck shell=bash
# The life of a cluster that has a standby.

include life/machines
include life/setup-sites
include life/client
include life/setup-standby
include life/replacement
include life/maintenance
include life/disasters
stop_client
