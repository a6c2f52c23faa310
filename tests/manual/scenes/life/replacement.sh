# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# The runbook that replaces a member: n4 takes the place of n2.

loses_disk 2
operator
printed runbooks 'quorate init'
at 4
printed runbooks 'install.sh && systemctl enable'
operator
printed runbooks 'context endpoints'
output_has https://10.0.0.4:7480
MEMBERS=${MEMBERS/ 2/}' 4'
eventually has_all_voters
check_ledger
