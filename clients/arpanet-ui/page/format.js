// Numbers, times and names as text.

/** @type {Intl.DateTimeFormatOptions} */
const CLOCK = { hour: "numeric", minute: "numeric", second: "numeric", timeZoneName: "short" };
const TIME = new Intl.DateTimeFormat(undefined, CLOCK);
const DATE_AND_TIME = new Intl.DateTimeFormat(undefined, { ...CLOCK, year: "numeric", month: "short", day: "numeric" });

/**
 * @param {number} number
 * @param {string} noun
 * @returns {string} Such as "1 node" and "1,200 nodes".
 */
export function count(number, noun) {
  return `${integer(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** @type {(number: number) => string} */
export const integer = new Intl.NumberFormat("en").format;

/**
 * @param {number} bytes
 * @returns {string}
 */
export function size(bytes) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(value < 10 ? 1 : 0)} ${units[power]}`;
}

/**
 * @param {number} seconds
 * @returns {string}
 */
export function duration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

/** @type {(milliseconds: number) => string} */
export const latency = (milliseconds) =>
  milliseconds < 1000 ? `${milliseconds.toFixed(milliseconds < 10 ? 1 : 0)} ms` : `${(milliseconds / 1000).toFixed(1)} s`;

/** @type {(seconds: number) => string} Describes a time in seconds since 1970 by its age. */
export const ago = (seconds) => `${duration(Math.max(0, Date.now() / 1000 - seconds))} ago`;

/**
 * @param {number} milliseconds Since 1970.
 * @returns {string} The time in the browser's zone, with the name of that zone, and with the date unless it is today.
 */
export function time(milliseconds) {
  const date = new Date(milliseconds);
  return (date.toDateString() === new Date().toDateString() ? TIME : DATE_AND_TIME).format(date);
}

/**
 * @param {string[]} names
 * @returns {string} The first few names, and the number of the others.
 */
export function abbreviate(names) {
  return names.length > 4 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", ");
}

/**
 * @param {string} name
 * @returns {string} A text that sorts `web-2` before `web-10`.
 */
export function sortKey(name) {
  return name.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(8, "0"));
}

/**
 * @param {{ order: string }} a
 * @param {{ order: string }} b
 * @returns {number}
 */
export function byOrder(a, b) {
  return a.order < b.order ? -1 : Number(a.order > b.order);
}
