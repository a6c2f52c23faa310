// The pages, in the order of the navigation. Each is loaded on first use.

/** @type {(import("../lib/router.js").Route & { icon: string })[]} */
export const ROUTES = [
  { name: "cluster", title: "Cluster", icon: "cluster", load: () => import("../pages/cluster/index.js") },
  { name: "keys", title: "Keys", icon: "key", load: () => import("../pages/keys/index.js") },
  { name: "usage", title: "Usage", icon: "bars", load: () => import("../pages/usage/index.js") },
  { name: "leases", title: "Leases", icon: "clock", load: () => import("../pages/leases/index.js") },
  { name: "recovery", title: "Recovery", icon: "archive", load: () => import("../pages/recovery/index.js") },
  { name: "access", title: "Access", icon: "shield", load: () => import("../pages/access/index.js") },
];
