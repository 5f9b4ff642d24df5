// The rows for volumes and their standby copies.

/** @import { Health } from "./cluster.js" */
/** @import { Standby, State, Volume } from "./types.js" */
import { problemsFirst } from "./cluster.js";
import { h } from "./dom.js";
import { capitalize, dotted, duration } from "./format.js";
import { badge } from "./widgets.js";

/**
 * The volumes with their health and standbys, in display order.
 * @param {State["storage"]} storage
 */
export function describeVolumes({ volumes, standbys } = { volumes: [], standbys: [] }) {
  const described = volumes.map((volume) => {
    const own = standbys.filter((it) => it.holderId === volume.node && it.data.includes(volume.name));
    const users = volume.services.length > 0 && `Used by ${volume.services.join(", ")}`;
    const copies = own.map((it) => `standby on ${it.node}: ${age(it) || it.state}`);
    const isUnprotected = volume.claimed && !volume.remote && own.length === 0;
    const { level, label, reason } = volumeHealth(volume, own);
    return { ...volume, level, label, reason: dotted(reason, users, ...copies, isUnprotected && "no standby") };
  });
  return described.sort(problemsFirst);
}

/**
 * @param {Volume} volume
 * @param {Standby[]} standbys
 * @returns {Health}
 */
function volumeHealth({ claimed, remote, services, nodeState, movingTo, problem }, standbys) {
  if (problem) return { level: "bad", label: "Blocked", reason: capitalize(problem) };
  if (claimed && ["down", "removed"].includes(nodeState)) return { level: "bad", label: "Unavailable", reason: "" };
  if (movingTo) return { level: "busy", label: "Moving", reason: `Moving to ${movingTo}` };
  if (standbys.some((it) => it.warning)) return { level: "warn", label: "At risk", reason: "" };
  if (remote) return { level: "idle", label: "Remote", reason: "" };
  if (claimed || services.length > 0) return { level: "ok", label: claimed ? "Claimed" : "In use", reason: "" };
  return { level: "idle", label: "Unused", reason: "" };
}

/** @param {Standby} standby */
function age(standby) {
  return standby.age === null ? "" : `${duration(standby.age)} old`;
}

/** @param {Volume & Health} volume */
export function volumeRow(volume) {
  const { name, node, nodeName, reason } = volume;
  const subject = h("span.subject", {}, h("span.name", { title: name }, name), h("small", {}, `on ${nodeName}`));
  return h("li.row.volume", { key: `${node} ${name}` }, badge(volume), subject, h("span.reason", {}, reason));
}

/**
 * The row for a standby that has a warning.
 * @param {Standby} standby
 */
export function standbyRow(standby) {
  const { id, name, holder, node, state, warning } = standby;
  const subject = h("span.subject", {}, h("span.name", {}, name), h("small", {}, `${holder} → ${node}`));
  const reason = h("span.reason", {}, dotted(age(standby), warning));
  return h("li.row.problem", { key: id }, badge({ level: "warn", label: capitalize(state) }), subject, reason);
}
