# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# runbooks.md, on the three machines of README.

# As the page assumes, commands ask all nodes.
at() { on "$1"; QUORATE_ENDPOINT=http://n1.example:7480,http://n2.example:7480,http://n3.example:7480; }
has_its_data() { ready; says '^kept$' curl -fsS "http://$HOST:7480/v1/kv/some/key"; }

member 2 --snapshot-log-bytes 64KiB
member 3
at 1
printed tutorial '--initial-cluster'
quorate put some/key kept
for n in 1 2 3; do at $n; has_its_data; done

quorate quota set tenants/a/ 20
quorate put tenants/a/1 fits
ends 1 quorate put tenants/a/2 'too much'
printed runbooks 'quota list'
told tenants/a/1
for n in 2 3; do quorate put tenants/a/$n "$(head -c 75000 /dev/urandom | base64 -w 0)"; done

printed runbooks 'requests_refused'
told ^quorate_http_requests_in_flight write_bytes_limit ^quorate_raft_log_flush
printed runbooks 'quorate_catchup'

at 2
eventually compgen -G "/var/lib/quorate/snapshots/*.snapshot"
for n in 3 2; do at $n; systemctl kill quorate; done
printed runbooks 'snapshot verify'
told revision

# With nodes that are down among its endpoints, 'status' ends with 3.
on 1
eventually ends 22 curl -f http://n1.example:7480/readyz
printed runbooks 'consistency=stale'
told READY kept quorate_peer_call_errors

at 3
systemctl start quorate
at 2
printed runbooks 'df -h'
has_its_data
printed runbooks 'LAG falls'
told LAG '200 OK'
printed runbooks 'systemctl stop quorate &&'
has_its_data

at 3
ready
systemctl stop quorate
rm -r /var/lib/quorate/log
systemctl start quorate
has_its_data
printed runbooks 'damaged-*'
told damaged-1
eventually says '^1[0-9]{3} +n3 +(voter|leader)' quorate member list
eventually lacks '^3 ' quorate member list

systemctl stop quorate
at 4
printed runbooks '--replaces n3'
eventually says 'n4 +(voter|leader)' quorate member list
eventually lacks n3 quorate member list
has_its_data
