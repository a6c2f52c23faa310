# shellcheck shell=bash
# 'quorate node' on nodes with initial_cluster and no service: a newer survivor, interruptions, and the node's user.

node() { quorate node "$@" --config /etc/node.toml; }
# The unit does not name the file as 'quorate node' expects it, so the scene stops and starts the nodes.
start() { (cd /etc/ && service --config node.toml); }
mkdir bucket
for n in 1 2 3 4 5; do
    on $n
    cat >/etc/node.toml <<END
name = "n$n"
data_dir = "/var/lib/quorate"
client_addr = "$HOST:7480"
peer_addr = "$HOST:7481"
initial_cluster = "$THREE,n4=10.0.0.4:7481,n5=10.0.0.5:7481"
END
    start
done
ready
quorate put key first

# Two of five survive. The one that stopped earlier names the other.
on 1
systemctl kill quorate
on 2
eventually quorate put key second
eventually says '^second$' quorate get key --consistency stale
for n in 3 4 5; do on $n; systemctl kill quorate; done
on 2
start
eventually says '^second$' quorate get key --consistency stale
on 1
says 'n2 has newer data' exits_with 1 node recover --yes
on 2
says 'stop that node' exits_with 2 node recover --yes
systemctl stop quorate
says '^Source: .*up to entry' exits_with 2 node recover </dev/null
test ! -e /var/lib/quorate/before-recovery-1

# The quorum returns while the plan waits for its confirmation.
node recover <&0 >asked 2>&1 &
asking=$!
eventually says 'To proceed' cat asked
for n in 3 4 5; do on $n; start; done
ready
types yes
exits_with 1 wait $asking
says 'has not lost its quorum' cat asked
for n in 3 4 5; do on $n; systemctl kill quorate; done
on 2
test ! -e /var/lib/quorate/before-recovery-1

# Root leaves no file that the node's user can't read.
if ((EUID == 0)); then
    chmod go+x "$SITE" "$DISK" /var/lib/
    chown -R 65534:65534 /var/lib/quorate
fi

# The command is killed at many points, and then repeated.
for milliseconds in 020 050 100 150 200 300 450 700; do
    timeout -s KILL 0.$milliseconds quorate node recover --yes --config /etc/node.toml >/dev/null 2>&1 || true
done
says 'quorate serve --config .*node.toml$' node recover --yes
says '^before-recovery-1$' ls /var/lib/quorate
lacks '^recovery-|before-recovery-2' ls /var/lib/quorate
lacks . find /var/lib/quorate ! -user "$(stat -c %u /var/lib/quorate)"
# The scene starts the node as its own user.
chown -R "$EUID" /var/lib/quorate
start
eventually curl -fsS "$QUORATE_ENDPOINT/healthz"
says '^Serving: .* on n2\.' node recover
says '^second$' quorate get key

# An old member holds back once it reaches the recovered node, unless the operator objects.
on 3
start
eventually says 'a recovery has replaced its cluster' curl -s "$QUORATE_ENDPOINT/readyz"
eventually test -e /var/lib/quorate/successor.json
printed runbooks 'quorate node resume'
output_has 'serve again'
systemctl kill quorate

# The old data stays in place until the new cluster has admitted the node.
on 1
says 'quorate serve --config' node rejoin
test ! -e /var/lib/quorate/before-recovery-1
start
eventually says '^Serving: .* on n[12], n[12]\.' node rejoin
test -s /var/lib/quorate/before-recovery-1/identity
says '^second$' quorate get key
