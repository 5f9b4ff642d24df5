// Links the nodes, services and tasks of the state stream, and rates the health of each.

/** @import { NodeSummary, NodeUsage, ServiceSummary, State, TaskSummary, TaskUsage } from "./types.js" */
import { ago, capitalize, dotted, duration } from "./format.js";

/** @typedef {"bad" | "warn" | "busy" | "ok" | "idle"} Level */
/** @typedef {{level: Level, label: string, reason: string}} Health */
/** @typedef {NodeSummary & Health & {usage?: NodeUsage, tasks: Task[]}} Node */
/** @typedef {ServiceSummary & Health & {tasks: Task[]}} Service */
/**
 * `isCurrent` means that the task runs or is meant to.
 * @typedef {TaskSummary & Health & {name: string, nodeName: string, isCurrent: boolean, usage?: TaskUsage}} Task
 */
/** @typedef {{nodes: Map<string, Node>, services: Map<string, Service>, tasks: Map<string, Task>}} Cluster */

export const FULL_PERCENT = 90;
export const HOT_CELSIUS = 80;

/** How long a failed task marks its service, even if its replacement runs. */
const RECENT_FAILURE_MILLIS = 60_000;

const ENDED = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
const COLLATOR = new Intl.Collator("en", { numeric: true });

/** @param {{level: Level}} item */
export function hasProblem(item) {
  return item.level === "bad" || item.level === "warn";
}

/**
 * Orders problems first, and otherwise by name.
 * @param {{level: Level, name: string}} a
 * @param {{level: Level, name: string}} b
 */
export function problemsFirst(a, b) {
  const rank = (/** @type {Level} */ level) => ["warn", "bad"].indexOf(level);
  return rank(b.level) - rank(a.level) || COLLATOR.compare(a.name, b.name);
}

/**
 * Every list and map of the result is in display order.
 * @param {State} state
 * @returns {Cluster}
 */
export function buildCluster(state) {
  const nodes = index(
    (state.nodes ?? []).map((node) => {
      const usage = node.state === "ready" ? state.usage?.[node.id] : undefined;
      const warnings = state.warnings?.[node.id] ?? [];
      return { ...node, ...nodeHealth(node, usage, warnings), usage, tasks: /** @type {Task[]} */ ([]) };
    }),
  );
  const owners = new Map(
    state.workload?.services.map((service) => [service.id, { service, tasks: /** @type {Task[]} */ ([]) }]),
  );
  /** @type {Map<string, Task>} */
  const tasks = new Map();
  for (const summary of state.workload?.tasks ?? []) {
    const [node, owner] = [nodes.get(summary.node), owners.get(summary.service)];
    if (!owner) continue;
    const task = linkTask(summary, owner.service, node);
    tasks.set(task.id, task);
    owner.tasks.push(task);
    if (task.isCurrent || task.label === "Lost") node?.tasks.push(task);
  }
  for (const node of nodes.values()) node.tasks.sort(problemsFirst);
  const services = [...owners.values()].map(({ service, tasks }) => {
    const health = serviceHealth(service, tasks);
    const current = tasks.filter((task) => task.isCurrent);
    current.sort((a, b) => problemsFirst(a, b) || COLLATOR.compare(a.nodeName, b.nodeName));
    return { ...service, ...health, tasks: [...current, ...tasks.filter((task) => !task.isCurrent)] };
  });
  return { nodes, services: index(services), tasks };
}

/**
 * @template {{id: string, level: Level, name: string}} T
 * @param {T[]} items
 */
function index(items) {
  return new Map(items.sort(problemsFirst).map((item) => [item.id, item]));
}

/**
 * @param {Level} level
 * @param {string} label
 * @returns {Health}
 */
function health(level, label, reason = "") {
  return { level, label, reason };
}

/**
 * @param {NodeSummary} node
 * @param {NodeUsage | undefined} usage
 * @param {string[]} warnings
 */
function nodeHealth(node, usage, warnings) {
  if (node.state === "down") return health("bad", "Down", capitalize(node.message) || "No contact with the leader.");
  if (node.state !== "ready") return health("warn", capitalize(node.state), node.message);
  if (node.reachability === "unreachable") {
    return health("warn", "Unreachable", "The leader cannot reach this manager.");
  }
  if (warnings.length > 0) return health("warn", "Warning", warnings.map((text) => `${capitalize(text)}.`).join(" "));
  if (usage) {
    const disk = Math.round((100 * usage.diskUsed) / usage.diskTotal);
    const memory = Math.round((100 * usage.memoryUsed) / usage.memoryTotal);
    if (disk >= FULL_PERCENT) return health("warn", "Low disk", `The disk is ${disk}% full.`);
    if (memory >= FULL_PERCENT) return health("warn", "Low memory", `${memory}% of the memory is in use.`);
    if ((usage.celsius ?? 0) >= HOT_CELSIUS) return health("warn", "Hot", `The CPU is at ${usage.celsius} °C.`);
  }
  if (node.availability === "drain") return health("idle", "Drained");
  return node.availability === "pause" ? health("idle", "Paused") : health("ok", "Ready");
}

/**
 * @param {TaskSummary} task
 * @param {ServiceSummary} service
 * @param {Node | undefined} node
 * @returns {Task}
 */
function linkTask(task, service, node) {
  const hasEnded = ENDED.includes(task.state);
  const isLost = !hasEnded && node?.state === "down";
  const isWanted = task.desired !== "shutdown" && task.desired !== "remove";
  return {
    ...task,
    ...(isLost ? health("bad", "Lost", `${node.name} is down`) : taskHealth(task, isWanted, service.periodic)),
    name: task.slot ? `${service.name}.${task.slot}` : service.name,
    nodeName: node?.name ?? task.node.slice(0, 12),
    isCurrent: !hasEnded && (isWanted || (task.state === "running" && !isLost)),
    usage: node?.usage?.tasks[task.id],
  };
}

/**
 * @param {TaskSummary} task
 * @param {boolean} isWanted
 * @param {boolean} isPeriodic
 */
function taskHealth(task, isWanted, isPeriodic) {
  const label = capitalize(task.state);
  if (task.state === "failed" || task.state === "rejected") return health("bad", label, task.error);
  if (ENDED.includes(task.state)) return health("idle", label, task.error);
  if (!isWanted) return task.state === "running" ? health("busy", "Stopping") : health("idle", "Cancelled");
  if (task.unhealthy) return health("warn", "Unhealthy", task.error);
  if (task.state === "running") return health("ok", label, task.error);
  if (task.pull) return health("busy", "Pulling", capitalize(task.pull));
  if (task.error) return health("warn", label, task.error);
  const delay = Math.ceil(((task.retryAt ?? 0) - Date.now()) / 1000);
  if (delay <= 0) return health("busy", label);
  return isPeriodic
    ? health("idle", "Waiting", `next run in ${duration(delay)}`)
    : health("warn", "Waiting", `next try in ${delay} s`);
}

/**
 * @param {ServiceSummary} service
 * @param {Task[]} tasks Newest first.
 */
function serviceHealth(service, tasks) {
  const { running, desired, update, warnings } = service;
  const problem = warnings.map((text) => `${capitalize(text)}.`).join(" ");
  if (service.runs && !service.runs.running && !service.stopped) return scheduleHealth(service.runs, problem);
  if (problem) return health("bad", "Blocked", problem);
  if (service.stopped) return running > 0 ? health("busy", "Stopping") : health("idle", "Stopped");
  const isJob = service.mode.endsWith("job");
  const failed = tasks.find((task) => task.state === "failed" || task.state === "rejected");
  const failure = failed ? `${failed.name} ${failed.state} ${ago(failed.time)}: ${failed.error}` : "";
  const recentFailure = isRecent(failed?.time) ? failure : "";
  const blocked = tasks.find((task) => task.isCurrent && hasProblem(task) && !task.retryAt);
  const delayed = tasks.find((task) => task.isCurrent && task.label === "Waiting");
  const cause = blocked
    ? `${blocked.name} is ${blocked.label.toLowerCase()}: ${blocked.reason}`
    : dotted(delayed ? failure : recentFailure, delayed?.reason);
  if (update?.state.endsWith("paused")) {
    const label = update.state === "paused" ? "Update paused" : "Rollback paused";
    return health("bad", label, cause || failure || update.message);
  }
  if (isUpdating(service)) {
    return health(cause ? "warn" : "busy", update?.state === "updating" ? "Updating" : "Rolling back", cause);
  }
  if (running < desired) {
    const isStarting = tasks.some((task) => task.isCurrent && task.level === "busy");
    const hasExited = !isStarting && tasks.find((task) => !task.isCurrent)?.state === "complete";
    if (service.periodic && delayed && !blocked && lastRunsSucceeded(tasks)) {
      return health("idle", "Scheduled", `${capitalize(delayed.reason)}.`);
    }
    if (hasExited && !cause && !isJob) return health("idle", "Exited", "The restart policy does not replace the task.");
    if (!cause && (isStarting || !failure)) return health("busy", "Starting");
    return running > 0 ? health("warn", "Degraded", cause || failure) : health("bad", "Down", cause || failure);
  }
  if (desired === 0) return health("idle", isJob ? "Complete" : "No tasks");
  if (update?.state === "rollback_completed" && isRecent(update.time)) {
    return health("warn", "Rolled back", failure || update.message);
  }
  if (blocked) return health("warn", "Degraded", cause);
  return recentFailure ? health("warn", "Restarted", recentFailure) : health("ok", "Running");
}

/**
 * The health of a scheduled job between two runs.
 * @param {NonNullable<ServiceSummary["runs"]>} runs
 * @param {string} problem
 */
function scheduleHealth({ failed, next, lastSuccess }, problem) {
  const seconds = Math.ceil(((next ?? 0) - Date.now()) / 1000);
  const times = dotted(
    seconds > 0 ? `Next run in ${duration(seconds)}` : "The next run is due",
    lastSuccess === null ? "" : `last success ${ago(lastSuccess)}`,
  );
  if (problem) return health("bad", failed ? "Failed" : "Blocked", `${problem} ${times}`);
  return health("idle", "Scheduled", times);
}

/**
 * Whether each waiting task follows one that has exited with 0.
 * @param {Task[]} tasks Newest first.
 */
function lastRunsSucceeded(tasks) {
  const ended = tasks.filter((task) => !task.isCurrent);
  return tasks
    .filter((task) => task.isCurrent && task.label === "Waiting")
    .every(({ slot, node }) => ended.find((it) => (slot ? it.slot === slot : it.node === node))?.state === "complete");
}

/** @param {number | null | undefined} time */
function isRecent(time) {
  return Date.now() - (time ?? 0) < RECENT_FAILURE_MILLIS;
}

/** @param {ServiceSummary} service */
export function isUpdating(service) {
  return service.update?.state === "updating" || service.update?.state === "rollback_started";
}

/**
 * The total usage of tasks, or undefined if none of them has any.
 * @param {Task[]} tasks
 * @returns {TaskUsage | undefined}
 */
export function totalUsage(tasks) {
  const all = tasks.flatMap((task) => task.usage ?? []);
  if (all.length === 0) return undefined;
  const hasRate = all.some((usage) => usage.cpu !== null);
  return { cpu: hasRate ? sum(all, (it) => it.cpu ?? 0) : null, memory: sum(all, (it) => it.memory) };
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number} value
 */
export function sum(items, value) {
  return items.reduce((total, item) => total + value(item), 0);
}

/**
 * The CPU usage of all nodes together, in percent.
 * @param {NodeUsage[]} usages
 */
export function totalCpu(usages) {
  const rated = usages.filter((usage) => usage.cpu !== null);
  if (rated.length === 0) return null;
  return sum(rated, (it) => (it.cpu ?? 0) * it.cpus) / sum(rated, (it) => it.cpus);
}
