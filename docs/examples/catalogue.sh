#!/usr/bin/env bash
# A shop's catalogue in two data centres. Prices change atomically. Shops in the south read from their local node and
# watch for changes. A partner's cluster mirrors the prices.
#
#     docs/examples/catalogue.sh
#
# Needs bash and curl, and 'quorate' in PATH.
# shellcheck source=docs/examples/cluster.sh
source "$(dirname "$0")/cluster.sh"

# All prices and the date of the price list change atomically, at one revision.
cat >"$DIR/prices.json" <<'JSON'
{"success": [
  {"put": {"key": "shop/price/tea", "value": "3.20"}},
  {"put": {"key": "shop/price/cup", "value": "7.50"}},
  {"put": {"key": "shop/prices-of", "value": "2026-12-01"}}
]}
JSON
quorate txn "$DIR/prices.json"

# A shop in the south keeps a local copy. It watches from the revision after its listing, so it misses no change.
south="http://$(client 3)"
listing=$(quorate list shop/price/ --endpoint "$south" --output json)
revision=$(sed -E 's/.*"revision":([0-9]+).*/\1/' <<<"${listing%%$'\n'*}")
quorate watch --prefix shop/price/ --from $((revision + 1)) --endpoint "$south" --output json >"$DIR/changes" &

# Compare-and-set: raise the price of tea, unless it has changed since it was read.
before=$(quorate get shop/price/tea --output json | sed -E 's/.*"mod_revision":([0-9]+).*/\1/')
quorate put shop/price/tea 3.40 --if-match "$before"
quorate put shop/price/tea 2.90 --if-match "$before" && exit 1 || echo "refused: the price has changed since it was read"

# A bounded read is served in the south without contacting the north.
quorate get shop/price/tea --consistency bounded --max-staleness 10s --min-revision $((before + 1)) --endpoint "$south"
echo
wait_for '"value":"3.40"' "$DIR/changes"
echo "the shop in the south knows the new price"

# A partner's cluster mirrors the prices.
partner="http://127.0.0.1:$((PORT + 6))"
quorate dev --nodes 1 --port $((PORT + 6)) --data-dir "$DIR/partner" >"$DIR/partner.log" 2>&1 &
for _ in $(seq 600); do
    if curl -sf "$partner/readyz" >/dev/null; then break; fi
    sleep 0.1
done
quorate sync add prices --from "$QUORATE_ENDPOINT" --data shop/price/=prices/ --endpoint "$partner"
quorate put shop/price/tea 3.60
for _ in $(seq 600); do
    if [[ $(quorate get prices/tea --endpoint "$partner" 2>/dev/null) == 3.60 ]]; then break; fi
    sleep 0.1
done
[[ $(quorate get prices/tea --endpoint "$partner") == 3.60 ]]
quorate put prices/tea 1.00 --endpoint "$partner" && exit 1 || echo "refused: mirrored prices are read-only"
