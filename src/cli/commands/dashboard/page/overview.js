// The main page: totals, problems, nodes, services, volumes and events.

/** @import { Cluster, Health, Level, Node, Service, Task } from "./cluster.js" */
/** @import { Child } from "./dom.js" */
/** @import { ClusterEvent, FloatingIp, Standby, State, Volume } from "./types.js" */
import { hasProblem, problemsFirst, sum, totalCpu, totalUsage } from "./cluster.js";
import { h } from "./dom.js";
import { ago, bytes, capitalize, clock, dotted, matches, percent, plural } from "./format.js";
import { describeVolumes, standbyRow, volumeRow } from "./storage.js";
import { badge, bar, chart, collapse, link, nodeMeters, progress, temperature, usageBar } from "./widgets.js";

/** Number of tasks on a node's card. Its details list all of them. */
const CARD_TASKS_MAX = 8;

/** The text and level of each update state. @type {Record<string, [string, Level]>} */
const UPDATE_EVENTS = {
  updating: ["update started", "busy"],
  completed: ["update completed", "ok"],
  paused: ["update paused", "bad"],
  rollback_started: ["rollback started", "warn"],
  rollback_completed: ["rollback completed", "warn"],
  rollback_paused: ["rollback paused", "bad"],
};

/**
 * @param {Cluster} cluster
 * @param {State} state
 * @param {number[]} cpuHistory
 * @param {string} query
 */
export function overview(cluster, { events = [], storage, floatingIp }, cpuHistory, query) {
  /** @param {Task} task */
  const taskMatches = (task) => matches(query, task.name, task.id, task.image, task.nodeName, task.label, task.reason);
  /** @param {Node} node */
  const nodeMatches = (node) => matches(query, node.name, node.role, node.address, node.label, node.reason);
  const nodes = [...cluster.nodes.values()].flatMap((node) => {
    if (nodeMatches(node)) return node;
    const tasks = node.tasks.filter(taskMatches);
    return tasks.length > 0 ? { ...node, tasks } : [];
  });
  const services = [...cluster.services.values()].filter(
    (it) =>
      matches(query, it.name, it.stack, it.image, it.label, it.reason, ...it.ports) ||
      it.tasks.some((task) => task.isCurrent && taskMatches(task)),
  );
  const described = events
    .map((event) => describeEvent(event, cluster))
    .filter((event) => matches(query, event.subject, event.text));
  const volumes = describeVolumes(storage).filter((it) => matches(query, it.name, it.nodeName, it.label, it.reason));
  const failing = (storage?.standbys ?? []).filter(
    (it) => it.warning && matches(query, it.name, it.holder, it.node, it.state, it.warning),
  );
  const grid = nodeGrid(nodes, query, floatingIp ? describeFloatingIp(floatingIp, cluster) : "");
  return [
    totals(cluster, cpuHistory),
    problemList(nodes, services, failing),
    h(
      "div.columns",
      {},
      h("div", {}, grid, serviceList(services, query), volumeList(volumes)),
      eventList(described, query),
    ),
  ];
}

/**
 * @param {string} id
 * @param {string} title
 * @param {string} note
 * @param {...(Child | Child[])} children
 */
function section(id, title, note, ...children) {
  const heading = h("h2", {}, title, note && h("span.muted", {}, note));
  return h("section", { key: id, id, "aria-label": title }, heading, ...children);
}

/**
 * @param {string} query
 * @param {string} text What to say without a filter.
 */
function empty(query, text) {
  return h("p.card.empty", {}, query ? "Nothing matches the filter." : text);
}

/**
 * @param {Cluster} cluster
 * @param {number[]} cpuHistory
 */
function totals(cluster, cpuHistory) {
  const [nodes, services] = [[...cluster.nodes.values()], [...cluster.services.values()]];
  const usages = nodes.flatMap((node) => node.usage ?? []);
  const [used, total] = [sum(usages, (it) => it.memoryUsed), sum(usages, (it) => it.memoryTotal)];
  /** @type {(name: string, value: string, note: string, graphic: Child, href?: string) => Child} */
  const tile = (name, value, note, graphic, href) =>
    h(
      href ? "a.card.tile" : "div.card.tile.wide",
      { key: name, href },
      h("span.muted", {}, name),
      h("span.value", {}, h("b", {}, value), h("span.muted", {}, ` ${note}`)),
      graphic,
    );
  /** @type {(name: string, part: number, whole: number, href: string) => Child} */
  const count = (name, part, whole, href) =>
    tile(name, `${part}`, `of ${whole}`, bar(part, whole, part < whole ? "warn" : "ok"), href);
  const cores = plural(
    sum(usages, (it) => it.cpus),
    "core",
  );
  return h(
    "div.totals",
    {},
    count("Nodes ready", nodes.filter((node) => node.state === "ready").length, nodes.length, "#nodes"),
    count("Services OK", services.filter((it) => !hasProblem(it)).length, services.length, "#services"),
    count(
      "Tasks running",
      sum(services, (it) => it.running),
      sum(services, (it) => it.desired),
      "#services",
    ),
    tile("CPU", percent(totalCpu(usages)), total ? `of ${cores}` : "", chart(cpuHistory)),
    tile("Memory", total ? bytes(used) : "–", total ? `of ${bytes(total)}` : "", usageBar(used, total)),
  );
}

/**
 * @param {Node[]} nodes
 * @param {Service[]} services
 * @param {Standby[]} standbys
 */
function problemList(nodes, services, standbys) {
  // A node that is down is the cause of other problems.
  const isDown = (/** @type {Node | Service} */ it) => Number("role" in it && it.state === "down");
  const sorted = [...nodes, ...services]
    .filter(hasProblem)
    .sort((a, b) => isDown(b) - isDown(a) || problemsFirst(a, b));
  const problems = [...sorted, ...standbys];
  if (problems.length === 0) return null;
  const [shown, more] = collapse("problems", problems, 5);
  const rows = shown.map((it) => {
    if ("holder" in it) return standbyRow(it);
    const kind = "role" in it ? "node" : "service";
    const name = h("span.subject", {}, link("a.name.cover", kind, it.id, it.name), h("small", {}, kind));
    return h("li.row.problem", { key: it.id }, badge(it), name, h("span.reason", {}, it.reason));
  });
  return section("problems", "Needs attention", `${problems.length}`, h("ul.card", {}, rows), more);
}

/**
 * @param {FloatingIp} floatingIp
 * @param {Cluster} cluster
 */
function describeFloatingIp({ address, holder }, cluster) {
  const name = [...cluster.nodes.values()].find((node) => node.address === holder)?.name ?? holder;
  return holder ? `${name} holds the floating IP ${address}` : `no node holds the floating IP ${address}`;
}

/**
 * @param {Node[]} nodes
 * @param {string} query
 * @param {string} note
 */
function nodeGrid(nodes, query, note) {
  const [shown, more] = collapse("nodes", nodes, 6);
  const grid = nodes.length > 0 ? h("ul.nodes", {}, shown.map(nodeCard)) : empty(query, "No nodes.");
  return section("nodes", "Nodes", dotted(`${nodes.length}`, note), grid, more);
}

/** @param {Node} node */
function nodeCard(node) {
  // The keyboard reaches these tasks through the node's details, which saves hundreds of tab stops.
  const chips = node.tasks.slice(0, CARD_TASKS_MAX).map((task) => {
    const props = { key: task.id, href: `#task/${task.id}`, tabindex: -1, "data-level": task.level };
    const state = task.level !== "ok" && h("small", {}, task.label.toLowerCase());
    return h(
      "a.chip",
      { ...props, title: dotted(task.name, task.label, task.reason) },
      h("span", {}, task.name),
      state,
    );
  });
  const rest = node.tasks.length - chips.length;
  return h(
    "li.card.node",
    { key: node.id, "data-state": node.state },
    h("header", {}, link("a.name.cover", "node", node.id, node.name), badge(node)),
    h("p.facts", {}, h("span", {}, dotted(capitalize(node.role), node.address)), temperature(node)),
    nodeMeters(node) || h("p.meters.muted", {}, node.reason || "Not connected"),
    h(
      "div.chips",
      {},
      chips,
      rest > 0 && h("small", {}, `+${rest} more`),
      chips.length === 0 && h("small", {}, "No tasks"),
    ),
  );
}

/**
 * Groups services by stack. Stacks with problems come first, because their services do.
 * @param {Service[]} services
 * @param {string} query
 */
function serviceList(services, query) {
  /** @type {Map<string, Service[]>} */
  const stacks = new Map();
  for (const service of services) stacks.set(service.stack, [...(stacks.get(service.stack) ?? []), service]);
  const cards = [...stacks].map(([stack, members]) => {
    const tasks = `${sum(members, (it) => it.running)}/${sum(members, (it) => it.desired)} tasks`;
    const title = h("h3", {}, stack && h("span.muted", {}, "Stack "), stack || "Without a stack");
    return h(
      "div.card.stack",
      { key: stack },
      h("header", {}, title, h("small", {}, dotted(plural(members.length, "service"), tasks))),
      h("ul", {}, members.map(serviceRow)),
    );
  });
  const none = empty(query, "No services yet. Create one with skep service create or skep stack deploy.");
  return section("services", "Services", `${services.length}`, cards.length > 0 ? cards : none);
}

/** @param {Service} service */
function serviceRow(service) {
  const usage = totalUsage(service.tasks);
  const facts = dotted(service.image, service.mode !== "replicated" && service.mode, service.ports.join(", "));
  return h(
    "li.row.service",
    { key: service.id },
    h("div.subject", {}, link("a.name.cover", "service", service.id, service.name), h("small", {}, facts)),
    h("small.usage", {}, usage && [h("span", {}, `${percent(usage.cpu)} CPU`), h("span", {}, bytes(usage.memory))]),
    progress(service),
    badge(service),
  );
}

/** @typedef {{key: string, time: number, level: Level, subject: string, text: string, href?: string}} Described */

/**
 * @param {ClusterEvent} event
 * @param {Cluster} cluster
 * @returns {Described}
 */
function describeEvent(event, cluster) {
  const { id, type, attributes, time } = event;
  const [text, level] = eventText(event);
  const key = `${event.sequence} ${time}`;
  const name = attributes.name ?? id.slice(0, 12);
  if (type === "container") {
    const task = cluster.tasks.get(id);
    const node = cluster.nodes.get(attributes["com.docker.swarm.node.id"] ?? "");
    // A container's name ends with its task's ID. In a global service, its node's ID precedes that.
    const subject = task?.name ?? name.replace(`.${id}`, "").replace(`.${node?.id}`, "");
    const where = node ? ` on ${node.name}` : "";
    const href = task && `#task/${id}`;
    // The exit code of a task that was told to stop is no failure.
    const wasStopped = event.action === "die" && task?.state === "shutdown";
    return {
      key,
      time,
      subject,
      href,
      level: wasStopped ? "idle" : level,
      text: (wasStopped ? "stopped" : text) + where,
    };
  }
  const object = cluster.nodes.get(id) ?? cluster.services.get(id);
  const subject = type === "node" || type === "service" ? (object?.name ?? name) : `${type} ${name}`;
  return { key, time, level, subject, text, href: object && `#${type}/${id}` };
}

/**
 * @param {ClusterEvent} event
 * @returns {[string, Level]}
 */
function eventText({ type, action, attributes }) {
  const { exitCode, "state.new": state, "image.new": image, "replicas.new": replicas } = attributes;
  const update = UPDATE_EVENTS[attributes["updatestate.new"] ?? ""];
  if (action === "start") return ["started", "ok"];
  if (action === "oom") return ["ran out of memory", "bad"];
  if (action.startsWith("health_status")) return ["is unhealthy", "bad"];
  if (action === "die") return Number(exitCode ?? 0) === 0 ? ["stopped", "idle"] : [`exited with ${exitCode}`, "bad"];
  if (action === "create") return [type === "node" ? "joined" : "created", "busy"];
  if (action !== "update") return ["removed", "idle"];
  if (state) return [`is ${state}`, state === "ready" ? "ok" : state === "down" ? "bad" : "warn"];
  if (update) return update;
  if (image) return [`changed to ${image.split("@")[0]}`, "busy"];
  if (replicas) return [`scaled from ${attributes["replicas.old"]} to ${replicas}`, "busy"];
  const setting = attributes["availability.new"] ?? attributes["role.new"];
  return setting ? [`set to ${setting}`, "busy"] : ["updated", "idle"];
}

/**
 * @param {Described[]} events
 * @param {string} query
 */
function eventList(events, query) {
  const [shown, more] = collapse("events", events, 12);
  const rows = shown.map(({ key, level, href, subject, text, time }) =>
    h(
      "li.event",
      { key, "data-level": level },
      h("span", {}, h(href ? "a.name" : "b", { href }, subject), ` ${text}`),
      h("time", { title: clock(time) }, ago(time)),
    ),
  );
  return section(
    "events",
    "Events",
    "",
    rows.length > 0 ? h("ol.card.events", {}, rows) : empty(query, "No events yet."),
    more,
  );
}

/** @param {(Volume & Health)[]} volumes */
function volumeList(volumes) {
  if (volumes.length === 0) return null;
  const [shown, more] = collapse("volumes", volumes, 10);
  return section("volumes", "Volumes", `${volumes.length}`, h("ul.card", {}, shown.map(volumeRow)), more);
}
