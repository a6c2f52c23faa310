// Leadership transfer and membership changes: their forms, and what their dry runs report.

import { h } from "../../lib/dom.js";
import { count, list, plural } from "../../lib/format.js";
import { health } from "../../lib/health.js";
import { field, input, select } from "../../ui/forms.js";
import { facts } from "../../ui/layout.js";
import { dryRunDialog } from "./dry-run.js";

/** @typedef {import("../../lib/types.js").Member} Member */
/** @typedef {import("../../lib/types.js").Quorum & { zones: import("../../lib/types.js").Zone[] }} QuorumReport */

const PATH = "/v1/cluster/members";
const ROLES = [{ value: "voter", label: "Voter" }, { value: "learner", label: "Learner (no vote)" }];

const members = () => health.state.data?.cluster?.members ?? [];

/**
 * Makes a click handler that looks up the member's current data, because `update` keeps buttons across polls.
 * @param {(member: Member) => void} open
 * @returns {(id: number) => void}
 */
const forMember = (open) => (id) => members().filter((member) => member.id === id).forEach(open);

/** @param {QuorumReport} report */
function zonesThatMayFail({ zones }) {
  return list(zones.filter((zone) => zone.may_fail && zone.voters > 0).map(({ zone }) => zone || "(no zone)")) ||
    "None";
}

/** @param {{ before: QuorumReport, after: QuorumReport }} reply */
function quorumEffect({ before, after }) {
  /** @type {(label: string, of: (report: QuorumReport) => string | number) => HTMLElement} */
  const row = (label, of) =>
    h(
      "tr",
      h("th", { scope: "row" }, label),
      h("td", of(before)),
      h("td", { class: of(before) !== of(after) && "changed" }, of(after)),
    );
  return h(
    "table.effect",
    h("thead", h("tr", h("td"), h("th", { scope: "col" }, "Now"), h("th", { scope: "col" }, "After"))),
    h(
      "tbody",
      row("Voters", (report) => report.voters),
      row("Needed for a quorum", (report) => report.needed),
      row("Reachable voters", (report) => report.reachable),
      row("Voters that may fail", (report) => report.spare),
      after.zones.some(({ zone }) => zone) && row("Data centres that may fail", zonesThatMayFail),
    ),
  );
}

/** @param {Partial<Member>} member */
function memberFields(member) {
  const isNew = member.id === undefined;
  const advertised = isNew ? "As the node advertises" : null;
  const controls = {
    name: input({ required: true, value: member.name }),
    peer_addr: input({ required: true, value: member.peer_addr, placeholder: "host:7481" }),
    role: select(ROLES, { value: member.role ?? "voter" }),
    zone: input({ value: member.zone, placeholder: advertised }),
    priority: input({ type: "number", min: 0, max: 255, required: true, value: member.priority ?? 0 }),
    client_url: input({ value: member.client_url, placeholder: advertised }),
  };
  const element = h(
    "div.form-grid",
    field("Name", controls.name),
    field("Peer address", controls.peer_addr),
    field("Role", controls.role),
    field("Data centre", controls.zone),
    field("Leader priority", controls.priority, "0 to 255; the highest leads"),
    field("Client URL", controls.client_url),
  );
  /** The fields that differ from the member's; for a new member, those that are filled in. */
  const changed = () =>
    Object.fromEntries(
      Object.entries(controls)
        .map(([name, { value }]) => [name, name === "priority" ? Number(value) : value.trim()])
        .filter(([name, value]) => value !== (member[/** @type {keyof Member} */ (name)] ?? "")),
    );
  return { element, changed };
}

export function addMember() {
  const { element, changed } = memberFields({});
  const others = members().map(({ id, name }) => ({ value: id, label: name }));
  const replaces = select([{ value: "", label: "No member" }, ...others]);
  element.append(field("Replaces", replaces, "Removed once the new one votes"));
  dryRunDialog({
    title: "Add a member",
    intro: "The node must be running with an empty data directory and --join.",
    fields: element,
    plan: () => ({ method: "POST", path: PATH, json: { ...changed(), replaces: Number(replaces.value) || undefined } }),
    effect: quorumEffect,
    applyLabel: "Add member",
    done: ({ done }) => done ? "Member added" : "Member added; it votes once it has caught up",
  });
}

export const changeMember = forMember((member) => {
  const { element, changed } = memberFields(member);
  dryRunDialog({
    title: `Change ${member.name}`,
    intro: "A member must already listen on a new peer address. After a rename, start it with the new --name.",
    fields: element,
    plan() {
      if (!Object.keys(changed()).length) throw new Error("Change at least one field.");
      return { method: "PATCH", path: `${PATH}/${member.id}`, json: changed() };
    },
    effect: quorumEffect,
    applyLabel: "Apply change",
    done: ({ done }) => done ? `${member.name} changed` : `${member.name} changed; it votes once it has caught up`,
  });
});

export const promoteMember = forMember(({ id, name }) =>
  dryRunDialog({
    title: `Promote ${name}`,
    intro: "The learner becomes a voter once it has caught up.",
    plan: () => ({ method: "PATCH", path: `${PATH}/${id}`, json: { role: "voter" } }),
    effect: quorumEffect,
    applyLabel: "Promote",
    done: ({ done }) => done ? `${name} is a voter` : `${name} votes once it has caught up`,
  })
);

export const removeMember = forMember(({ id, name }) =>
  dryRunDialog({
    title: `Remove ${name}`,
    intro: [
      "The member stops serving. It can only join again with an empty data directory.",
      id === health.state.data?.status.id && " It serves this console, so continue on another member afterwards.",
    ],
    plan: () => ({ method: "DELETE", path: `${PATH}/${id}` }),
    effect: quorumEffect,
    applyLabel: "Remove member",
    danger: true,
    done: ({ done }) => done ? `${name} removed` : `${name} no longer votes, and is being removed`,
  })
);

export const transferLeadership = forMember(({ id, name }) =>
  dryRunDialog({
    title: `Transfer leadership to ${name}`,
    intro: "Writes wait briefly during the transfer.",
    plan: () => ({ method: "POST", path: "/v1/cluster/leader", json: { to: id } }),
    effect: ({ leader, to, term, would_move, lag_entries }) =>
      facts([
        ["Leader now", `${leader.name}, term ${count(term)}`],
        ["Leader after", would_move ? to.name : `${to.name} is the leader already`],
        typeof lag_entries === "number" && [`Lag of ${to.name}`, plural(lag_entries, "entry", "entries")],
      ]),
    applyLabel: "Transfer leadership",
    done: ({ leader }) => `${leader.name} is the leader`,
  })
);
