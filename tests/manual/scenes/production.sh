# shellcheck shell=bash
# The life of a cluster in three sites, from production.md through the runbooks.

include life/machines
include life/setup-sites
include life/client
include life/replacement
include life/maintenance
include life/disasters
stop_client
include life/findings
