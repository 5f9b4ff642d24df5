// The panel that shows one node, service or task.

/** @import { Cluster, Health, Node, Service, Task } from "./cluster.js" */
/** @import { Child } from "./dom.js" */
import { totalUsage } from "./cluster.js";
import { h } from "./dom.js";
import { ago, bytes, capitalize, dotted, percent } from "./format.js";
import { badge, collapse, link, nodeMeters, progress, temperature } from "./widgets.js";

/** @typedef {{kind: string, id: string}} Selected */

/**
 * @param {Cluster} cluster
 * @param {Selected} selected
 * @param {Child} banner
 * @param {() => void} close
 */
export function details(cluster, { kind, id }, banner, close) {
  const node = kind === "node" ? cluster.nodes.get(id) : undefined;
  const service = kind === "service" ? cluster.services.get(id) : undefined;
  const task = kind === "task" ? cluster.tasks.get(id) : undefined;
  const object = node ?? service ?? task;
  return [
    h(
      "header",
      {},
      h("div.subject", {}, h("small", {}, capitalize(kind)), h("h2", { id: "panel-title" }, object?.name ?? id)),
      object && badge(object),
      h("button.close", { type: "button", "aria-label": "Close", onclick: close }, "×"),
    ),
    h(
      "div.content",
      { key: id },
      banner,
      object ? reason(object) : h("p.muted", {}, `This ${kind} no longer exists.`),
      node && nodeDetails(node),
      service && serviceDetails(service),
      task && taskDetails(task, cluster),
    ),
  ];
}

/** @param {Health} health */
function reason(health) {
  return health.reason && h("p.banner.reason", { "data-level": health.level }, health.reason);
}

/** @param {Record<string, Child>} facts Those without a value are omitted. */
function factList(facts) {
  const known = Object.entries(facts).filter(([, value]) => value);
  return h(
    "dl",
    {},
    known.map(([name, value]) => h("div", { key: name }, h("dt", {}, name), h("dd", {}, value))),
  );
}

/** @param {Node} node */
function nodeDetails(node) {
  const facts = factList({
    Role: capitalize(node.role),
    Availability: capitalize(node.availability),
    Address: node.address,
    Architecture: node.architecture,
    Version: node.version,
    Temperature: temperature(node),
    ID: h("code", {}, node.id),
  });
  return [facts, nodeMeters(node), ...taskList(node.tasks, 100, (task) => task.image)];
}

/** @param {Service} service */
function serviceDetails(service) {
  const { update } = service;
  const usage = totalUsage(service.tasks);
  const facts = factList({
    Tasks: progress(service),
    Image: service.image,
    Mode: capitalize(service.mode),
    Stack: service.stack,
    Ports: service.ports.join(", "),
    Usage: usage && dotted(`${percent(usage.cpu)} CPU`, bytes(usage.memory)),
    "Last update": update && dotted(update.message || update.state, ago(update.time)),
  });
  const note = (/** @type {Task} */ task) => dotted(task.nodeName, task.image !== service.image && task.image);
  return [facts, ...taskList(service.tasks, 4, note)];
}

/**
 * @param {Task} task
 * @param {Cluster} cluster
 */
function taskDetails(task, cluster) {
  const service = cluster.services.get(task.service);
  return factList({
    Service: service && link("a.name", "service", service.id, service.name),
    Node: cluster.nodes.has(task.node) ? link("a.name", "node", task.node, task.nodeName) : task.nodeName,
    Image: task.image,
    State: dotted(capitalize(task.state), task.state !== "lost" && ago(task.time)),
    "Desired state": capitalize(task.desired),
    Usage: task.usage && dotted(`${percent(task.usage.cpu)} CPU`, bytes(task.usage.memory)),
    ID: h("code", {}, task.id),
  });
}

/**
 * @param {Task[]} tasks
 * @param {number} limit
 * @param {(task: Task) => string} note
 */
function taskList(tasks, limit, note) {
  const [shown, more] = collapse("tasks", tasks, limit);
  const rows = shown.map((task) =>
    h(
      "li.row.task",
      { key: task.id, "data-current": task.isCurrent },
      h("div.subject", {}, link("a.name.cover", "task", task.id, task.name), h("small", {}, note(task))),
      h("small", {}, task.usage ? dotted(`${percent(task.usage.cpu)} CPU`, bytes(task.usage.memory)) : ago(task.time)),
      badge(task),
      task.reason && h("span.reason", {}, task.reason),
    ),
  );
  return [rows.length > 0 ? h("ul.card", {}, rows) : h("p.card.empty", {}, "No tasks."), more];
}
