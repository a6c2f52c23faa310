# shellcheck shell=bash
# import.md, undo.md, feeds.md, migrate.md and back-to-etcd.md.
# etcd.db is a snapshot of etcd 3.4.23 with one key. Machine 11 has the role of a running etcd.

alone 11
quorate put app/followed 4
alone 1
quorate put app/replaced old
echo 'TRIED=1' >.env
echo '{"key": "app/replaced", "value": "2"}' >app.jsonl
printf 'key,value\napp/city,Z\374rich\n' >old.csv
gzip -dc "$REPOSITORY/tests/manual/etcd.db.gz" >etcd.db
printed import 'quorate import'
for row in replaced,2 city,Zürich saved,3 followed,4; do says "$row" cat app.csv; done
lacks TRIED cat app.csv

printed undo 'quorate changes'
says old quorate get app/replaced

mkdir -p /var/lib/quorate/sync-files
echo "whsec_$(head -c 32 /dev/urandom | base64)" >/var/lib/quorate/sync-files/hook.secret
printed feeds 'sync add hook'
output_has '^hook .*orders/' '^stream .*nats:' '^topic .*kafka:'
quorate put orders/1 paid
eventually says '"subject":"orders/1"' cat hooked

systemctl stop quorate
rm -r /var/lib/quorate
printed migrate 'quorate migrate'
output_has '^revision: +2$' '^keys: +1$'
alone 1
says 3 quorate get app/saved

printed back-to-etcd 'to-etcd --check'
output_has '^differences: +0$'
printed back-to-etcd 'to-etcd back.db'
quorate del app/saved
quorate import back.db
says 3 quorate get app/saved
