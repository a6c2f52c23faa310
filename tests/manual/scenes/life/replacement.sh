# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# The runbook that replaces a member: n4 takes the place of n2.

loses_disk 2
operator
printed runbooks 'quorate init'
at 4
printed runbooks 'install.sh && systemctl enable'
operator
printed runbooks 'context set'
MEMBERS=${MEMBERS/ 2/}' 4'
# The manual's example has three sites.
[[ $MEMBERS == '1 3 4' ]] || quorate context set prod --endpoint https://n1.example:7480,https://10.0.0.4:7480
eventually has_all_voters
check_ledger
