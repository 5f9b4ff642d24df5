// Views that the overview and the details panel share.

/** @import { Health, Node, Service } from "./cluster.js" */
/** @import { Child, View } from "./dom.js" */
/** @import { Outage } from "./types.js" */
import { h } from "./dom.js";
import { bytes, percent, plural } from "./format.js";

/** Number of samples in a CPU chart. */
export const HISTORY_LENGTH = 40;

/** The title and advice for each condition. @type {Record<string, [string, string]>} */
const OUTAGES = {
  unreachable: ["The daemon is unreachable", ""],
  "no-quorum": ["The cluster has no quorum", "Tasks keep running, but nothing can be changed or rescheduled."],
  worker: ["This node is a worker", "Run skep dashboard on a manager, or name one with -H ssh://USER@HOST."],
  "no-swarm": ["This node is not in a cluster", ""],
  locked: ["This manager is locked", ""],
  disconnected: ["The dashboard is not responding", "Check that skep dashboard is still running."],
  expired: ["This URL has expired", "Open the URL that skep dashboard printed when it last started."],
  busy: ["Too many dashboard pages are open", "Close some of them."],
};

/**
 * @param {Outage | null} outage
 * @param {boolean} hasData
 */
export function outageBanner(outage, hasData) {
  if (!outage) return null;
  const [title, advice] = OUTAGES[outage.condition] ?? ["The daemon reports an error", ""];
  const retry = outage.condition === "expired" ? "" : "This page recovers by itself.";
  return h(
    "div.banner",
    { "data-level": "bad" },
    h("strong", {}, title),
    advice && h("p", {}, advice),
    outage.message && h("p.message", {}, outage.message),
    h("p.muted", {}, hasData && "The last known state is shown. ", retry),
  );
}

/** @param {Pick<Health, "level" | "label">} health */
export function badge(health) {
  return h("span.badge", { "data-level": health.level }, health.label);
}

/**
 * A link that opens the details panel.
 * @param {string} selector
 * @param {"node" | "service" | "task"} kind
 * @param {string} id
 * @param {...Child} children
 */
export function link(selector, kind, id, ...children) {
  return h(selector, { href: `#${kind}/${encodeURIComponent(id)}` }, ...children);
}

/**
 * @param {number} part
 * @param {number} whole
 * @param {string} level
 */
export function bar(part, whole, level) {
  const fill = `${whole > 0 ? Math.min(100, (100 * part) / whole).toFixed(1) : 0}%`;
  return h("span.bar", { "data-level": level, "--fill": fill, "aria-hidden": true });
}

/**
 * A bar that changes its colour if the server rates it as full.
 * @param {number} used
 * @param {number} total
 */
export function usageBar(used, total, isFull = false) {
  return bar(used, total, isFull ? "warn" : "neutral");
}

/** @param {number[]} history Percentages, oldest first. */
export function chart(history) {
  const top = Math.min(100, 1.5 * Math.max(15, ...history));
  const samples = history.length === 1 ? [...history, ...history] : history;
  const points = samples.map((value, at) => `${(100 * at) / (samples.length - 1)} ${19 - (18 * value) / top}`);
  const line = points.length > 0 ? `M${points.join("L")}` : "M0 19H100";
  return h(
    "svg.chart",
    { viewBox: "0 0 100 20", preserveAspectRatio: "none", "aria-hidden": true },
    h("path.area", { d: `${line}V20H0Z` }),
    h("path.line", { d: line }),
  );
}

/** @param {Node} node */
export function nodeMeters({ usage, state }) {
  if (!usage) return state === "ready" && h("p.meters.muted", {}, "No usage data");
  /** @type {(name: string, value: string, graphic: View, note: string) => View} */
  const meter = (name, value, graphic, note) =>
    h("div.meter", {}, h("span.muted", {}, name), h("b", {}, value), graphic, h("small", {}, note));
  /** @type {(name: string, used: number, total: number, isFull: boolean) => View} */
  const space = (name, used, total, isFull) => {
    const value = total ? `${Math.round((100 * used) / total)}%` : "–";
    return meter(name, value, usageBar(used, total, isFull), `of ${bytes(total)}`);
  };
  const cpu = usage.cpu === null ? null : Math.round(usage.cpu);
  return h(
    "div.meters",
    {},
    meter("CPU", cpu === null ? percent(cpu) : `${cpu}%`, usageBar(cpu ?? 0, 100), `of ${plural(usage.cpus, "core")}`),
    space("Memory", usage.memoryUsed, usage.memoryTotal, usage.isMemoryLow),
    space("Disk", usage.diskUsed, usage.diskTotal, usage.isDiskLow),
  );
}

/** @param {Node} node */
export function temperature({ usage }) {
  if (typeof usage?.celsius !== "number") return null;
  const level = usage.isHot ? "warn" : "idle";
  return h("span.temperature", { "data-level": level, title: "CPU temperature" }, `${usage.celsius} °C`);
}

/**
 * The replica count, or the progress of an unfinished update.
 * @param {Service} service
 */
export function progress(service) {
  const { running, desired, completed, update, level } = service;
  let [part, whole, word] = [running, desired, "running"];
  if (service.mode.endsWith("job")) [part, whole, word] = [completed, completed + desired, "complete"];
  else if (update && !update.state.endsWith("completed")) {
    [part, word] = [update.updated, update.state.startsWith("rollback") ? "restored" : "updated"];
  }
  const count = word === "complete" ? `${part}` : `${part}/${whole}`;
  return h("div.progress", {}, h("span", {}, h("b", {}, count), ` ${word}`), bar(part, whole, level));
}

/** The lists that the user has expanded. @type {Set<string>} */
const expanded = new Set();

/**
 * The first `limit` items and a button that shows all. The button emits a `toggle-list` event.
 * @template T
 * @param {string} name
 * @param {T[]} items
 * @param {number} limit
 * @returns {[T[], Child]}
 */
export function collapse(name, items, limit) {
  if (items.length <= limit) return [items, null];
  const isExpanded = expanded.has(name);
  const onclick = () => {
    if (!expanded.delete(name)) expanded.add(name);
    dispatchEvent(new Event("toggle-list"));
  };
  const label = isExpanded ? `Show fewer ${name}` : `Show all ${items.length} ${name}`;
  const button = h("button.more", { type: "button", "aria-expanded": isExpanded, onclick }, label);
  return [isExpanded ? items : items.slice(0, limit), button];
}
