// The shapes of the monitoring responses, as far as the console reads them. `GET /openapi.json` has all fields.

/** @typedef {"ok" | "warn" | "bad" | "info" | "neutral" | "accent"} Tone */
/**
 * @typedef {object} Member
 * @property {number} id
 * @property {string} name
 * @property {"voter" | "learner"} role
 * @property {string} zone
 * @property {string} peer_addr
 * @property {string} client_url
 * @property {boolean} reachable
 * @property {number | null} lag_entries
 * @property {number | null} rtt_ms
 * @property {number} priority
 * @property {"promotion" | "removal" | null} pending
 * @property {string | null} version
 * @property {boolean} [isQuarantined] Not in the response: the Cluster page derives it from the alarms.
 */
/** @typedef {{ zone: string, voters: number, may_fail: boolean, may_fail_now: boolean }} Zone */
/** @typedef {{ voters: number, needed: number, reachable: number, spare: number }} Quorum */
/**
 * @typedef {object} Cluster
 * @property {number} term
 * @property {number | null} leader
 * @property {"leader" | "local"} view
 * @property {Member[]} members
 * @property {Quorum} quorum
 * @property {Zone[]} zones
 * @property {Witness} [witness]
 */
/**
 * @typedef {object} Witness
 * @property {string | null} url
 * @property {boolean} engaged
 * @property {boolean} stale
 * @property {number[]} replicas
 * @property {number[]} unreachable_from
 */
/**
 * @typedef {object} Alarm
 * @property {string} name
 * @property {string} subject
 * @property {string} node
 * @property {number} since_unix_ms
 * @property {string} detail
 * @property {string} action
 */
/**
 * @typedef {object} Status
 * @property {number} id
 * @property {string} name
 * @property {string} version
 * @property {string} role
 * @property {string} zone
 * @property {number} revision
 * @property {number} compacted_revision
 * @property {boolean} ready
 * @property {string | null} not_ready_reason
 * @property {{ id: number, rtt_ms: number | null }[]} peers
 * @property {Alarm[]} alarms
 */
/**
 * @typedef {object} Health
 * @property {Status} status
 * @property {Cluster | null} cluster
 * @property {{ alarms: Alarm[], silent: string[] } | null} alarms
 */

export {};
