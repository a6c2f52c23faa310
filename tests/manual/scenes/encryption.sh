# shellcheck shell=bash
# encryption.md, and the runbooks that need the key.

printed encryption '--encryption-key-from'
says '^600$' stat -c %a data.key
quorate put telltale-key telltale-value
systemctl stop quorate
exits_with 1 grep -r telltale /var/lib/quorate

# The errors must contain the words that the runbooks quote.
refused() { exits_with 2 command quorate serve --name n1 --data-dir /var/lib/quorate --client-addr 0.0.0.0:7480 --peer-addr 0.0.0.0:7481 "$@"; }
says 'is encrypted' refused
openssl rand -hex 32 >other.key
says 'needs the key' refused --encryption-key-from other.key
says last_log quorate recover --data-dir /var/lib/quorate --encryption-key-from data.key

DATA_KEY=$(<data.key) alone 1 --encryption-key-from env:DATA_KEY
says telltale-value quorate get telltale-key

# runbooks.md and recovery.md, with the key in the configuration as those pages say.
echo "encryption_key_from = '$PWD/data.key'" >/etc/quorate.toml
export QUORATE_CONFIG=/etc/quorate.toml
alone 1
quorate snapshot save plain.snapshot
printed runbooks 'snapshot verify'
output_has ^sha256
lost=$(quorate auth enable)
printed runbooks 'auth recover'
output_has "$(cut -d _ -f 2 <<<"$lost")" "created by 'quorate auth recover' on n1"

systemctl stop quorate
snapshots=(/var/lib/quorate/snapshots/*.snapshot)
cp "${snapshots[-1]}" last.snapshot
cp /var/lib/quorate/keyring .
types "$(quorate snapshot inspect last.snapshot | awk '/^cluster_id/ { print $2 }')"
printed recovery '--from last.snapshot'
output_has 'will be encrypted'
quorate serve --name n1 --data-dir /var/lib/quorate.new
says telltale-value quorate get telltale-key
exits_with 1 grep -r telltale /var/lib/quorate.new
