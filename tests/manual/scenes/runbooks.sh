# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# runbooks.md, on the three machines of tutorial.md.

# As the page assumes, commands have all nodes as endpoints.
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
exits_with 1 quorate put tenants/a/2 'too much'
printed runbooks 'quota list'
output_has tenants/a/1
for n in 2 3; do quorate put tenants/a/$n "$(head -c 75000 /dev/urandom | base64 -w 0)"; done

printed runbooks 'requests_refused'
output_has ^quorate_http_requests_in_flight write_bytes_limit ^quorate_raft_log_flush
printed runbooks 'quorate_catchup'

at 2
eventually compgen -G "/var/lib/quorate/snapshots/*.snapshot"
for n in 3 2; do at $n; systemctl kill quorate; done
printed runbooks 'snapshot verify'
output_has revision

# Use one endpoint, because 'status' exits with 3 if any of its endpoints is down.
on 1
eventually exits_with 22 curl -f http://n1.example:7480/readyz
printed runbooks 'consistency=stale'
output_has READY kept quorate_peer_call_errors

at 3
systemctl start quorate
at 2
printed runbooks 'df -h'
has_its_data
printed runbooks 'LAG falls'
output_has LAG '200 OK'
printed runbooks 'systemctl stop quorate &&'
has_its_data

at 3
ready
systemctl stop quorate
rm -r /var/lib/quorate/log
systemctl start quorate
has_its_data
printed runbooks 'damaged-*'
output_has damaged-1
eventually says '^1[0-9]{3} +n3 +(voter|leader)' quorate member list
eventually lacks '^3 ' quorate member list

systemctl stop quorate
at 4
printed runbooks '--replaces n3'
eventually says 'n4 +(voter|leader)' quorate member list
eventually lacks n3 quorate member list
has_its_data
