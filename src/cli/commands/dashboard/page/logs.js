// The live log of a service or a task. It pauses while the user scrolls up or selects text in it.

/** @import { LogLine, LogMessage } from "./types.js" */
import { byId } from "./dom.js";
import { clock, matches } from "./format.js";
import { follow } from "./stream.js";

/** Number of lines on the page, and of lines that wait during a pause. Older ones are dropped. */
const LINES_MAX = 2_000;

/** Minimum time between two updates, so that a flood of lines leaves the page responsive. */
const FLUSH_MILLIS = 150;

// biome-ignore lint/suspicious/noControlCharactersInRegex: matches terminal escape sequences
const ESCAPES = /\u001b\[[0-?]*[ -/]*[@-~]|[\u0000-\u0008\u000b-\u001f\u007f]/g;

const section = byId("logs", HTMLElement);
const list = byId("log-lines", HTMLElement);
const status = byId("log-status", HTMLElement);
const filter = byId("log-filter", HTMLInputElement);
const resume = byId("log-resume", HTMLButtonElement);

let currentPath = "";
let subscription = new AbortController();
let isFlushScheduled = false;
/** @type {LogLine[]} */
let pending = [];
/** @type {(task: string) => string} */
let taskName = () => "";

/**
 * Follows the log at `path`, or none if it is empty.
 * @param {string} path
 * @param {(task: string) => string} nameOf Gives the prefix for the lines of a task.
 */
export function showLog(path, nameOf) {
  taskName = nameOf;
  if (path === currentPath) return;
  currentPath = path;
  subscription.abort();
  subscription = new AbortController();
  section.hidden = !path;
  filter.value = "";
  status.textContent = "Connecting…";
  clear();
  if (path) subscribe(path);
}

/** @param {string} path */
function subscribe(path) {
  // Each connection starts with the recent lines. The old ones stay until those arrive.
  let isNewConnection = true;
  let error = "";
  follow(path, subscription.signal, {
    open() {
      isNewConnection = true;
      if (!error) status.textContent = "Live";
      error = "";
    },
    /** @param {LogMessage[]} messages */
    receive(messages) {
      for (const message of messages) {
        if ("error" in message) {
          error = message.error;
        } else if ("end" in message) {
          status.textContent = "End of the log";
          subscription.abort();
        } else {
          if (isNewConnection) clear();
          if (isNewConnection) status.textContent = "Live";
          isNewConnection = false;
          pending.push(message);
        }
      }
      pending = pending.slice(-LINES_MAX);
      scheduleFlush();
    },
    close() {
      status.textContent = error || "Reconnecting…";
    },
  });
}

function clear() {
  pending = [];
  list.replaceChildren();
  resume.hidden = true;
}

function isPaused() {
  const selection = getSelection();
  const isSelecting = selection?.isCollapsed === false && list.contains(selection.anchorNode);
  return isSelecting || list.scrollHeight - list.scrollTop - list.clientHeight > 40;
}

function scheduleFlush() {
  if (!isFlushScheduled) setTimeout(flush, FLUSH_MILLIS);
  isFlushScheduled = true;
}

function flush() {
  isFlushScheduled = false;
  resume.hidden = !isPaused();
  if (!resume.hidden || pending.length === 0) return;
  list.append(...pending.map(lineElement));
  pending = [];
  while (list.childElementCount > LINES_MAX) list.firstElementChild?.remove();
  list.scrollTop = list.scrollHeight;
}

/** @param {LogLine} line */
function lineElement(line) {
  const element = document.createElement("div");
  const name = taskName(line.task);
  const parts = { time: line.time ? clock(line.time) : "", b: name, span: line.text.replace(ESCAPES, "") };
  for (const [tag, text] of Object.entries(parts).filter(([, text]) => text)) {
    const part = document.createElement(tag);
    part.textContent = text;
    element.append(part, " ");
  }
  element.classList.toggle("stderr", line.stderr);
  applyFilter(element);
  return element;
}

/** @param {Element} line */
function applyFilter(line) {
  line.toggleAttribute("hidden", !matches(filter.value.trim(), line.textContent));
}

function scrollToEnd() {
  list.scrollTop = list.scrollHeight;
  flush();
}

filter.addEventListener("input", () => {
  for (const line of list.children) applyFilter(line);
  scrollToEnd();
});
resume.addEventListener("click", () => {
  getSelection()?.removeAllRanges();
  list.focus();
  scrollToEnd();
});
list.addEventListener("scroll", scheduleFlush);
// The log shrinks when the details above it grow, which must not count as scrolling up.
new ResizeObserver(() => resume.hidden && scrollToEnd()).observe(list);
