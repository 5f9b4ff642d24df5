// The messages that the server sends. Times are Unix milliseconds and sizes are bytes.

/** @import { Health } from "./cluster.js" */

/**
 * @typedef {object} NodeSummary
 * @property {string} id
 * @property {string} name
 * @property {string} role `leader`, `manager` or `worker`
 * @property {string} availability
 * @property {string} state
 * @property {Health} health
 * @property {string} address
 * @property {string} architecture
 * @property {string} version
 */

/**
 * @typedef {object} ServiceSummary
 * @property {string} id
 * @property {string} name
 * @property {string} stack
 * @property {string} image
 * @property {string} mode
 * @property {Health} health
 * @property {number} running
 * @property {number} desired
 * @property {number} completed
 * @property {string[]} ports
 * @property {{state: string, message: string, time: number | null, updated: number} | null} update
 */

/**
 * @typedef {object} TaskSummary
 * @property {string} id
 * @property {string} service
 * @property {string} name
 * @property {string} node
 * @property {string} image
 * @property {string} state Docker's state, or `lost` on a node that is down.
 * @property {string} desired
 * @property {Health} health
 * @property {number | null} time When the state last changed.
 * @property {boolean} isCurrent The task runs or is meant to.
 */

/**
 * @typedef {object} TaskUsage
 * @property {number | null} cpu Percent of one core.
 * @property {number} memory
 */

/**
 * @typedef {object} NodeUsage
 * @property {number} time
 * @property {Health} health Rates the node's warnings and usage.
 * @property {boolean} isDiskLow
 * @property {boolean} isMemoryLow
 * @property {boolean} isHot
 * @property {number} cpus
 * @property {number | null} cpu Percent of all cores.
 * @property {number} memoryUsed
 * @property {number} memoryTotal
 * @property {number} diskUsed
 * @property {number} diskTotal
 * @property {number | null} celsius
 * @property {Record<string, TaskUsage>} tasks
 */

/**
 * @typedef {object} ClusterEvent
 * @property {number} sequence
 * @property {number} time
 * @property {string} type
 * @property {string} action
 * @property {string} id
 * @property {Record<string, string | undefined>} attributes
 */

/**
 * One node's copy of a named volume or a claimed bind source.
 * @typedef {object} Volume
 * @property {string} name
 * @property {string} node
 * @property {string} nodeName
 * @property {string} nodeState
 * @property {boolean} claimed Its services run only on this node.
 * @property {boolean} remote The data is on a file server.
 * @property {string[]} services
 * @property {string} movingTo
 * @property {string} problem
 */

/**
 * @typedef {object} Standby
 * @property {string} id
 * @property {string[]} data The names of its volumes.
 * @property {string} holderId
 * @property {string} name
 * @property {string} holder
 * @property {string} node
 * @property {string} state
 * @property {number | null} age Seconds.
 * @property {string} warning
 */

/** @typedef {{address: string, holder: string}} FloatingIp `holder` is a node's address, or empty. */

/** @typedef {{condition: string, message: string}} Outage */

/**
 * The state stream's sections. Each message replaces some of them.
 * @typedef {object} State
 * @property {NodeSummary[]} [nodes]
 * @property {{services: ServiceSummary[], tasks: TaskSummary[]}} [workload] Each service's newest task first.
 * @property {Record<string, NodeUsage>} [usage] By node ID.
 * @property {{volumes: Volume[], standbys: Standby[]}} [storage]
 * @property {FloatingIp | null} [floatingIp]
 * @property {ClusterEvent[]} [events] Newest first.
 * @property {Outage | null} [nodesError]
 * @property {Outage | null} [workloadError]
 */

/** @typedef {{time: number | null, task: string, stderr: boolean, text: string}} LogLine */
/** @typedef {LogLine | {end: true} | {error: string}} LogMessage */

export {};
