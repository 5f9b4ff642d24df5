// A mock of the daemon's API with 50 nodes, 50 services and 500 running tasks.

import { once } from "node:events";
import { createServer } from "node:http";
import { MARKUP } from "./browser.js";

const GIB = 2 ** 30;
const STACKS = ["shop", "monitoring", "media", "home", "ci"];
const APPS = ["web", "api", "db", "cache", "queue", "worker", "search", "proxy", "auth", "mail"];

const minutesAgo = (minutes) => new Date(Date.now() - minutes * 60_000).toISOString();
const range = (length, make) => Array.from({ length }, (_, index) => make(index));

function makeNode(index) {
  return {
    ID: `node${index}`,
    Spec: { Role: index < 3 ? "manager" : "worker", Availability: "active" },
    Description: { Hostname: `pi${index + 1}`, Platform: { Architecture: "aarch64" } },
    Status: { State: "ready", Addr: `192.0.2.${index + 1}` },
    ManagerStatus: index < 3 ? { Leader: index === 0, Reachability: "reachable" } : null,
  };
}

function makeService(index) {
  const [stack, app] = [STACKS[Math.floor(index / 10)], APPS[index % 10]];
  return {
    ID: `service${index}`,
    Spec: {
      Name: `${stack}_${app}`,
      Labels: { "com.docker.stack.namespace": stack },
      TaskTemplate: { ContainerSpec: { Image: `registry.example/${stack}/${app}:1.${index}` } },
    },
    Endpoint: { Ports: app === "web" ? [{ Protocol: "tcp", PublishedPort: 8000 + index, TargetPort: 80 }] : [] },
    ServiceStatus: { RunningTasks: 10, DesiredTasks: 10 },
  };
}

export class Mock {
  nodes = range(50, makeNode);
  services = range(50, makeService);
  tasks = range(500, (index) => ({
    ID: `task${index}`,
    ServiceID: `service${Math.floor(index / 10)}`,
    Slot: (index % 10) + 1,
    NodeID: `node${(index + Math.floor(index / 50)) % 50}`,
    CreatedAt: minutesAgo(index + 5),
    Spec: this.services[Math.floor(index / 10)].Spec.TaskTemplate,
    DesiredState: "running",
    Status: { State: "running", Timestamp: minutesAgo(index + 5) },
  }));
  storage = { Volumes: [], Standbys: [] };
  floatingIp = { address: "", holder: "" };
  /** The IDs of the nodes whose usage requests get no response. */
  hanging = new Set();
  hangingRequests = 0;
  requests = 0;
  eventStreams = new Set();
  logStreams = new Set();

  constructor(socket) {
    this.socket = socket;
    // One service has a pending task with markup in its error, and one is being updated.
    Object.assign(this.tasks[499], { NodeID: "", Status: { State: "pending", Err: `no suitable node (${MARKUP})` } });
    this.services[49].ServiceStatus.RunningTasks = 9;
    this.services[41].UpdateStatus = { State: "updating", StartedAt: minutesAgo(1), Message: "update in progress" };
    this.nodes[1].Description.Hostname = `pi2${MARKUP}`;
  }

  async start() {
    this.server = createServer((request, response) => this.respond(request, response)).listen(this.socket);
    await once(this.server, "listening");
  }

  async stop() {
    this.server.close().closeAllConnections();
    await once(this.server, "close");
  }

  respond(request, response) {
    this.requests += 1;
    const url = request.url.replace(/^\/v[0-9.]+/, "");
    const send = (body, status = 200) => response.writeHead(status).end(JSON.stringify(body));
    const node = url.match(/^\/skep\/nodes\/(node\d+)\/skep\/usage$/)?.[1];
    if (this.hanging.has(node)) this.hangingRequests += 1;
    else if (node) send(this.usage(node));
    else if (url === "/nodes") send(this.nodes);
    else if (url === "/services?status=true") send(this.services);
    else if (url === "/skep/volumes") send(this.storage);
    else if (url === "/swarm") send({ Spec: { FloatingIP: this.floatingIp.address } });
    else if (url === "/info?floatingIpHolder=1") send({ Swarm: { FloatingIPHolder: this.floatingIp.holder } });
    else if (url === "/tasks") send(this.tasks);
    else if (url.includes("_up-to-date")) send(this.tasks.filter((task) => task.Slot <= 4));
    else if (url.startsWith("/events?")) this.hold(response, this.eventStreams);
    else if (url.includes("/logs?")) this.hold(response, this.logStreams);
    else send({ message: "page not found" }, 404);
  }

  hold(response, streams) {
    response.flushHeaders();
    streams.add(response);
    response.on("close", () => streams.delete(response));
  }

  /** Node N uses N + 1 percent of its CPU. Each task uses 2 percent of a core. */
  usage(id) {
    const [index, nanos] = [Number(id.slice(4)), Math.round(performance.now()) * 1e6];
    const tasks = this.tasks.filter((task) => task.NodeID === id);
    return {
      UptimeNanos: nanos,
      Node: {
        CPUs: 4,
        CPUBusyNanos: (nanos / 100) * (index + 1),
        CPUTotalNanos: nanos,
        MemoryTotal: 4 * GIB,
        MemoryAvailable: (1 + (index % 3)) * GIB,
        DiskTotal: 100 * GIB,
        DiskAvailable: (index === 39 ? 5 : 80 - index) * GIB,
        TemperatureMilli: 45_000 + 500 * index,
      },
      Containers: tasks.map((task) => ({ ID: task.ID, CPUNanos: nanos / 50, Memory: 24 * 2 ** 20 })),
    };
  }

  setNodeState(index, state) {
    const node = this.nodes[index];
    Object.assign(node.Status, { State: state, Message: state === "down" ? "heartbeat failure" : "" });
    const Actor = { ID: node.ID, Attributes: { name: node.Description.Hostname, "state.new": state } };
    const line = JSON.stringify({ Type: "node", Action: "update", Actor, timeNano: Date.now() * 1e6 });
    for (const stream of this.eventStreams) stream.write(`${line}\n`);
  }

  log(lines) {
    const frames = lines.map((line) => {
      const payload = Buffer.from(`${minutesAgo(0)} com.docker.swarm.task.id=task0 ${line}\n`);
      const header = Buffer.from([1, 0, 0, 0, 0, 0, 0, 0]);
      header.writeUInt32BE(payload.length, 4);
      return Buffer.concat([header, payload]);
    });
    for (const stream of this.logStreams) stream.write(Buffer.concat(frames));
  }
}
