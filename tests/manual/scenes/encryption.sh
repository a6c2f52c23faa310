# shellcheck shell=bash
# security.md: encryption at rest.

printed security '--encryption-key-from'
says '^600$' stat -c %a data.key
quorate put telltale-key telltale-value
systemctl stop quorate
ends 1 grep -r telltale /var/lib/quorate

# In the words by which the runbooks know it.
refused() { ends 2 command quorate serve --name n1 --data-dir /var/lib/quorate --client-addr 0.0.0.0:7480 --peer-addr 0.0.0.0:7481 "$@"; }
says 'is encrypted' refused
openssl rand -hex 32 >other.key
says 'needs the key' refused --encryption-key-from other.key
says last_log quorate recover --data-dir /var/lib/quorate --encryption-key-from data.key

DATA_KEY=$(<data.key) alone 1 --encryption-key-from env:DATA_KEY
says telltale-value quorate get telltale-key
