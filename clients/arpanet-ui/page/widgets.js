// The parts that several views have. Each level of a status has its own shape, beside its colour.

import { h } from "./dom.js";
import { integer, size } from "./format.js";
import { here, parameter, servicePath } from "./routes.js";

/** @import { Child, Children, View } from "./dom.js" */
/** @import { Gap, Resources } from "./messages.d.ts" */
/** @import { Item, Level, Status } from "./model.js" */
/** @import { Poll } from "./poll.js" */
/** @import { Problem } from "./problems.js" */

const ROWS_PER_PAGE = 100;
const CIRCLE = "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13z";
const SHAPES = {
  ok: `${CIRCLE}M5.2 8.2l2 2 3.7-4.1`,
  pending: `${CIRCLE}M8 4.6V8l2.3 1.5`,
  warning: "M8 1.9 14.8 13.8H1.2zM8 6.4v3.2M8 11.6v.1",
  failure: "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM5.8 5.8l4.4 4.4m0-4.4-4.4 4.4",
  unknown: `${CIRCLE}M6.1 6.4a1.9 1.9 0 1 1 2.7 1.7C8.3 8.4 8 8.7 8 9.2M8 11.4v.1`,
  off: `${CIRCLE}M5.2 8h5.6`,
  note: `${CIRCLE}M8 7.4v3.8M8 4.9v.1`,
};

/** @type {Record<string, View>} */
const ICONS = Object.fromEntries(
  Object.entries(SHAPES).map(([level, d]) => [
    level,
    h("svg", { key: level, class: `icon ${level}`, viewBox: "0 0 16 16", "aria-hidden": true }, h("path", { d })),
  ]),
);

/** @type {(level: Level | "note") => View} */
export const icon = (level) => ICONS[level];

/** @type {(status: Status) => View} */
export const badge = ({ level, label }) => h("span", { class: `badge ${level}` }, icon(level), label);

/** @type {(item: Item) => View} */
export const link = ({ href, name }) => h("a", { href }, name);

/** @type {(text: Child) => View} */
export const muted = (text) => h("span", { class: "muted" }, text);

/** @type {(text: Child) => View} */
export const mono = (text) => h("span", { class: "mono" }, text);

/** @type {(text: Child) => View} */
export const longText = (text) => h("span", { class: "mono long" }, text);

/** @type {(text: Child) => Child} */
export const tag = (text) => text && h("span", { class: "tag" }, text);

/** @type {(name: string) => View} */
export const serviceLink = (name) => h("a", { href: servicePath(name) }, name);

/** @type {(children: Children) => Child} */
export const row = (children) => children.length > 0 && h("span", { class: "row" }, children);

/** @type {(...text: Children) => View} */
export const empty = (...text) => h("p", { class: "card empty" }, text);

/** @type {(title: string, ...content: Children) => View} */
export const section = (title, ...content) => h("section", { key: title }, h("h2", {}, title), content);

/**
 * @param {string} text Backticks enclose commands.
 * @returns {Children}
 */
export function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

/**
 * @param {string | null | undefined} text
 * @returns {Child}
 */
export function hint(text) {
  return text && h("p", { class: "hint" }, h("b", {}, "Hint: "), withCode(text));
}

/**
 * @template T
 * @param {Poll<T>} poll
 * @param {string} subject Begins the sentence about an error.
 * @param {(value: T) => Child} view
 * @returns {Child}
 */
export function loaded({ value, error }, subject, view) {
  if (error) return [empty(`${subject} is not available: ${error.message}.`), hint(error.hint)];
  return value ? view(value) : empty("Loading…");
}

/**
 * @param {Gap[]} [gaps] The parts that a result lacks, such as that of a node that is down.
 * @returns {Child}
 */
export function gapList(gaps = []) {
  return gaps.map(({ message }) => h("p", { class: "gap" }, icon("warning"), `Incomplete: ${message}`));
}

/**
 * @param {Problem[]} problems
 * @param {Item} [shown] The item of the current view, which needs no link.
 * @returns {Child}
 */
export function problemList(problems, shown) {
  const entry = (/** @type {Problem} */ { level, title, detail, items, hint: text }) => {
    const heading = items[0] && items[0] !== shown ? h("a", { href: items[0].href }, title) : title;
    const body = h("div", {}, h("h3", {}, heading), detail && h("p", {}, detail), hint(text));
    return h("li", { key: title, class: level }, icon(level), h("span", { class: "unseen" }, `${level}:`), body);
  };
  return problems.length > 0 && h("ul", { class: "card problems" }, problems.map(entry));
}

/**
 * The top of an item's view, with its problems.
 * @param {[title: string, href: string]} list The list that has the item.
 * @param {Item & { services?: Item[] }} item
 * @param {Problem[]} problems All problems of the cluster.
 * @param {Children} actions
 * @returns {Children}
 */
export function itemHeader([title, href], item, problems, ...actions) {
  const parts = [item, ...(item.services ?? [])];
  return [
    h("p", { class: "trail" }, h("a", { href }, title), " /"),
    h("div", { class: "title" }, h("h1", {}, item.name), badge(item.status), h("span", { class: "actions" }, actions)),
    problemList(problems.filter((problem) => problem.items.some((other) => parts.includes(other))).slice(0, 10), item),
  ];
}

/** @type {(href: string, text: string) => View} */
export const button = (href, text) => h("a", { class: "button", href }, text);

/**
 * @param {[name: string, value: Child][]} entries Those without a value are left out.
 * @returns {View}
 */
export function facts(entries) {
  const present = entries.filter(([, value]) => value || value === 0);
  return h(
    "dl",
    { class: "card facts" },
    present.map(([name, value]) => h("div", { key: name }, h("dt", {}, name), h("dd", {}, value))),
  );
}

/**
 * @param {Record<string, string>} [labels]
 * @returns {Child}
 */
export function labelSection(labels = {}) {
  const entries = Object.entries(labels);
  const pair = (/** @type {[string, string]} */ [name, value]) => h("div", { key: name }, h("dt", {}, name), h("dd", {}, value));
  return entries.length > 0 && section("Labels", h("dl", { class: "card facts labels" }, entries.map(pair)));
}

/**
 * A table with a link to further rows, and without empty columns. Problems come first, so that no page hides them.
 * @template {{ status: Status }} T
 * @param {string[]} columns
 * @param {T[]} items
 * @param {(item: T) => [key: string, ...cells: Children]} toRow
 * @returns {View}
 */
export function table(columns, items, toRow) {
  const limit = Number(parameter("rows")) > 0 ? Number(parameter("rows")) : ROWS_PER_PAGE;
  const isBad = (/** @type {T} */ { status }) => status.level === "failure" || status.level === "warning";
  const sorted = items.length > ROWS_PER_PAGE ? [...items.filter(isBad), ...items.filter((item) => !isBad(item))] : items;
  const all = sorted.slice(0, limit).map((item) => {
    const [key, ...cells] = toRow(item);
    return { key, cells: cells.map((cell) => h("div", {}, cell)) };
  });
  const isUsed = columns.map((_, index) => all.some(({ cells }) => cells[index].children.length > 0));
  // On a phone, a cell is a grid of its title and its content. So the content must be one element.
  const toCell = (/** @type {View} */ cell, /** @type {number} */ index) =>
    isUsed[index] && h("td", { "data-column": columns[index] }, cell.children.length > 0 && cell);
  const rows = all.map(({ key, cells }) => h("tr", { key }, cells.map(toCell)));
  const head = h(
    "tr",
    {},
    columns.map((column, index) => isUsed[index] && h("th", { scope: "col" }, column)),
  );
  const more = h("a", { href: here({ rows: String(limit + 5 * ROWS_PER_PAGE) }) }, "Show more");
  return h(
    "div",
    { class: "card" },
    h("table", {}, h("thead", {}, head), h("tbody", {}, rows)),
    items.length > limit && h("p", { class: "more" }, `${integer(limit)} of ${integer(items.length)}, problems first. `, more),
  );
}

/**
 * @param {Resources} resources
 * @returns {View}
 */
export function load({ cpus, cpu_used_percent, memory_bytes, memory_used_bytes, disk_bytes, disk_used_bytes }) {
  /** @type {(name: string, share: number, total: string) => View} */
  const meter = (name, share, total) => {
    const percent = Math.round(100 * share) || 0;
    const bar = h("progress", { max: 100, value: percent, class: percent >= 90 && "high", "aria-hidden": true });
    return h("div", { title: `${percent}% of ${total}` }, h("span", {}, muted(name), ` ${percent}%`), bar);
  };
  return h(
    "div",
    { class: "load" },
    meter("CPU", cpu_used_percent / 100, `${cpus} CPUs`),
    meter("Memory", memory_used_bytes / memory_bytes, size(memory_bytes)),
    meter("Disk", disk_used_bytes / disk_bytes, size(disk_bytes)),
  );
}
