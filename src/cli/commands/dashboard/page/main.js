// Connects the state stream, the URL fragment and the keyboard to the views.

/** @import { Cluster } from "./cluster.js" */
/** @import { Selected } from "./details.js" */
/** @import { Outage, State } from "./types.js" */
import { buildCluster, hasProblem, isUpdating, totalCpu } from "./cluster.js";
import { details } from "./details.js";
import { byId, h, render } from "./dom.js";
import { plural } from "./format.js";
import { showLog } from "./logs.js";
import { overview } from "./overview.js";
import { follow } from "./stream.js";
import { badge, HISTORY_LENGTH, outageBanner } from "./widgets.js";

/** The condition for an HTTP status of the state stream. @type {Record<number, string>} */
const REFUSALS = { 403: "expired", 503: "busy" };

const OFFLINE = /** @type {const} */ ({ level: "bad", label: "Not live" });

const filter = byId("filter", HTMLInputElement);
const panel = byId("panel", HTMLDialogElement);
const main = byId("overview", HTMLElement);

/** @type {State} */
const state = {};
/** Why the state stream is closed. @type {Outage | null} */
let streamOutage = null;
/** @type {number[]} */
let cpuHistory = [];
let subscription = new AbortController();

/** A hidden page holds no connection, so the server stops polling the daemon. */
function subscribe() {
  subscription.abort();
  subscription = new AbortController();
  update();
  if (document.hidden) return;
  follow("state", subscription.signal, {
    open() {
      streamOutage = null;
      update();
    },
    /** @param {State[]} messages */
    receive(messages) {
      Object.assign(state, ...messages);
      const cpu = totalCpu(Object.values(state.usage ?? {}));
      if (cpu !== null && messages.some((message) => message.usage)) {
        cpuHistory = [...cpuHistory, cpu].slice(-HISTORY_LENGTH);
      }
      update();
    },
    close(status) {
      streamOutage = { condition: REFUSALS[status] ?? "disconnected", message: "" };
      update();
    },
  });
}

function update() {
  const cluster = buildCluster(state);
  const outage = streamOutage ?? state.nodesError ?? state.workloadError ?? null;
  const hasData = Boolean(state.nodes && state.workload);
  const health = outage ? OFFLINE : hasData ? clusterHealth(cluster) : null;
  document.title = health ? `${health.label} · skep` : "skep";
  render(byId("health", HTMLElement), health && badge(health));
  render(byId("alert", HTMLElement), outageBanner(outage, hasData));
  main.classList.toggle("stale", outage !== null);
  if (hasData) render(main, overview(cluster, state, cpuHistory, filter.value.trim()));
  else render(main, !outage && h("p.empty", {}, "Loading…"));
  updatePanel(cluster, hasData ? selection() : null, outage);
}

/**
 * @param {Cluster} cluster
 * @returns {Parameters<typeof badge>[0]}
 */
function clusterHealth(cluster) {
  const services = [...cluster.services.values()];
  const problems = [...cluster.nodes.values(), ...services].filter(hasProblem);
  const count = problems.length + (state.storage?.standbys.filter((standby) => standby.warning).length ?? 0);
  if (count > 0) {
    const level = problems.some((it) => it.level === "bad") ? "bad" : "warn";
    return { level, label: plural(count, "problem") };
  }
  if (services.some(isUpdating)) return { level: "busy", label: "Updating" };
  const isStarting = services.some((service) => service.level === "busy");
  return isStarting ? { level: "busy", label: "Starting" } : { level: "ok", label: "Healthy" };
}

/** @returns {Selected | null} */
function selection() {
  const [, kind, id] = location.hash.match(/^#(node|service|task)\/([a-zA-Z0-9]+)$/) ?? [];
  return kind && id ? { kind, id } : null;
}

/**
 * @param {Cluster} cluster
 * @param {Selected | null} selected
 * @param {Outage | null} outage
 */
function updatePanel(cluster, selected, outage) {
  const content = selected && details(cluster, selected, outageBanner(outage, true), closePanel);
  render(byId("details", HTMLElement), content);
  if (selected && !panel.open) panel.showModal();
  if (!selected && panel.open) panel.close();
  const isService = selected?.kind === "service";
  // A task has no log before it starts.
  const task = selected?.kind === "task" ? cluster.tasks.get(selected.id) : undefined;
  const hasLog = isService || (task && (task.state === "running" || task.state === "starting" || !task.isCurrent));
  showLog(selected && hasLog && !document.hidden ? `logs/${selected.kind}s/${selected.id}` : "", (id) => {
    const source = cluster.tasks.get(id);
    if (!isService) return "";
    return source ? `${source.name}@${source.nodeName}` : id.slice(0, 12);
  });
}

/** Assigning an empty fragment instead would scroll to the top. */
function closePanel() {
  history.pushState(null, "", location.pathname);
  update();
}

panel.addEventListener("close", () => !panel.open && selection() && closePanel());
// Only the backdrop has the dialog itself as its target.
panel.addEventListener("mousedown", (event) => event.target === panel && closePanel());
filter.addEventListener("input", update);
addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement;
  if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  (panel.open ? byId("log-filter", HTMLInputElement) : filter).focus();
});
addEventListener("hashchange", update);
addEventListener("toggle-list", update);
document.addEventListener("visibilitychange", subscribe);
// Ages and countdowns change without a message.
setInterval(() => document.hidden || update(), 1_000);
subscribe();
