// Formats numbers and times.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });

/** @param {number} size */
export function bytes(size) {
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), UNITS.length - 1);
  const value = size / 1024 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${UNITS[power]}`;
}

/** @param {number | null | undefined} value */
export function percent(value) {
  return typeof value === "number" ? `${value.toFixed(value > 0 && value < 9.95 ? 1 : 0)}%` : "–";
}

/** @param {number | null} time */
export function ago(time) {
  if (time === null) return "";
  const seconds = Math.floor((Date.now() - time) / 1000);
  return seconds < 2 ? "just now" : `${duration(seconds)} ago`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** @param {number} time */
export function clock(time) {
  return CLOCK.format(time);
}

/**
 * @param {number} count
 * @param {string} noun
 */
export function plural(count, noun) {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** @param {string} text */
export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/**
 * Joins the parts that are not empty.
 * @param {...(string | false | undefined)} parts
 */
export function dotted(...parts) {
  return parts.filter(Boolean).join(" · ");
}

/**
 * Whether the fields together contain every word of the query, in any case.
 * @param {string} query
 * @param {...(string | undefined)} fields
 */
export function matches(query, ...fields) {
  if (!query) return true;
  const text = fields.join(" ").toLowerCase();
  return query
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}
