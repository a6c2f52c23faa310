// The Leases page. Its routes are #/leases, #/leases?id=ID and #/leases/locks.

import { href } from "../../lib/router.js";
import { tabs } from "../../ui/controls.js";
import { pageHeader } from "../../ui/layout.js";
import { freshness } from "../../ui/states.js";
import { leaseDetails, leaseList } from "./leases.js";
import { lockList } from "./locks.js";

/** @param {import("../../lib/router.js").Page} page */
export function render({ root, path, query, signal, setTitle }) {
  const [showsLocks, id] = [path[0] === "locks", query.get("id")];
  if (showsLocks) setTitle("Locks");
  const view = showsLocks
    ? lockList(query, signal)
    : id === null
    ? leaseList(query.get("after"), signal)
    : leaseDetails(id, signal);
  root.append(
    pageHeader("Leases and locks", { actions: freshness(view.poller, signal) }),
    tabs([
      { label: "Leases", href: href(["leases"]), current: !showsLocks },
      { label: "Locks and elections", href: href(["leases", "locks"]), current: showsLocks },
    ]),
    view.element,
  );
}
