#!/usr/bin/env bash
# A city's sensors. Each is listed for as long as it reports. One collector at a time records the measurements, and none
# is missed when the collector changes. A feed sends them to a street display.
#
#     docs/examples/sensors.sh
#
# Needs bash and curl, and 'quorate' in PATH; without python3 there is no display.
# shellcheck source=docs/examples/cluster.sh
source "$(dirname "$0")/cluster.sh"

# A sensor attaches its measurements to a lease. If it stops, the lease expires and watchers see its key deleted.
sensor() {
    local lease
    lease=$(quorate lease grant 5s)
    quorate lease keepalive "$lease" >/dev/null &
    for value in $2; do
        quorate put "air/$1" "$value" --lease "$lease"
        sleep 0.2
    done
    kill $!
}

# The lock holder collects. It stores its position in Quorate, so the next collector resumes from there.
cat >"$DIR/collect" <<'COLLECT'
exec 3< <(exec quorate watch --prefix air/ --from "$(quorate get collected 2>/dev/null || echo 1)" --output json)
trap "kill $!" EXIT
trap exit TERM
while read -r line <&3; do
    revision=$(sed -E 's/.*"revision":([0-9]+).*/\1/' <<<"$line")
    echo "$line" >>"$1"
    quorate put collected $((revision + 1))
done
COLLECT
collect() { exec quorate lock collector --ttl 10s -- bash "$DIR/collect" "$DIR/measured"; }

# The display cannot watch, so a feed sends each change to its webhook.
cat >"$DIR/display.py" <<'DISPLAY'
import http.server, json

class Display(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if event["type"] == "quorate.put":
            print(event["subject"], event["data"]["value"], flush=True)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass

server = http.server.HTTPServer(("127.0.0.1", 0), Display)
print(f"http://127.0.0.1:{server.server_port}/", flush=True)
server.serve_forever()
DISPLAY
if command -v python3 >/dev/null; then
    python3 "$DIR/display.py" >"$DIR/display" &
    wait_for http "$DIR/display"
    quorate sync add display --to "$(head -n 1 "$DIR/display")" --data air/ >/dev/null
fi

touch "$DIR/measured"
collect &
first=$!
sensor harbour "12 14" &
sensor market "31 35 38" &
wait_for '"value":"14"' "$DIR/measured"
collect &
kill "$first"
echo "the first collector ends, and the second goes on"
sensor station "20 22"
wait_for '"value":"22"' "$DIR/measured"

# Each sensor's key expires shortly after its last keepalive.
while grep -q "\"key\"" < <(quorate list air/ --keys-only --output json); do sleep 0.2; done
for value in 12 14 31 35 38 20 22; do grep -q "\"value\":\"$value\"" "$DIR/measured" || exit 1; done
echo "all measurements were collected, and no sensor reports any more"
if [ -e "$DIR/display" ]; then
    wait_for "air/station 22" "$DIR/display"
    for shown in "air/harbour 14" "air/market 31"; do grep -q "$shown" "$DIR/display" || exit 1; done
    echo "the display has shown them, too"
fi
