// Links the nodes, services and tasks of the state stream. The server rates their health.

/** @import { NodeSummary, NodeUsage, ServiceSummary, State, TaskSummary, TaskUsage } from "./types.js" */

/** @typedef {"bad" | "warn" | "busy" | "ok" | "idle"} Level */
/** @typedef {{level: Level, label: string, reason: string}} Health */
/** @typedef {NodeSummary & Health & {usage?: NodeUsage, tasks: Task[]}} Node */
/** @typedef {ServiceSummary & Health & {tasks: Task[]}} Service */
/** @typedef {TaskSummary & Health & {nodeName: string, usage?: TaskUsage}} Task */
/** @typedef {{nodes: Map<string, Node>, services: Map<string, Service>, tasks: Map<string, Task>}} Cluster */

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
      return { ...node, ...nodeHealth(node.health, usage?.health), usage, tasks: /** @type {Task[]} */ ([]) };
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
    const nodeName = node?.name ?? summary.node.slice(0, 12);
    const task = { ...summary, ...summary.health, nodeName, usage: node?.usage?.tasks[summary.id] };
    tasks.set(task.id, task);
    owner.tasks.push(task);
    if (task.isCurrent || task.state === "lost") node?.tasks.push(task);
  }
  for (const node of nodes.values()) node.tasks.sort(problemsFirst);
  const services = [...owners.values()].map(({ service, tasks }) => {
    const current = tasks.filter((task) => task.isCurrent);
    current.sort((a, b) => problemsFirst(a, b) || COLLATOR.compare(a.nodeName, b.nodeName));
    return { ...service, ...service.health, tasks: [...current, ...tasks.filter((task) => !task.isCurrent)] };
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
 * Chooses between the health of a node's state and that of its own report.
 * @param {Health} state
 * @param {Health | undefined} report
 */
function nodeHealth(state, report) {
  if (!report || hasProblem(state)) return state;
  return hasProblem(report) ? report : { ...state, reason: report.reason };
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
