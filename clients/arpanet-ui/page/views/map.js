// The map: the links between the nodes, and each node with its load and its containers.

import { h } from "../dom.js";
import { abbreviate } from "../format.js";
import { here, parameter, withQuery } from "../routes.js";
import { badge, icon, link, load, mono, muted } from "../widgets.js";

/** @import { Child, View } from "../dom.js" */
/** @import { Container, Model, Node, Status } from "../model.js" */

const COLOURS = 8;
const MAX_LEGEND_ENTRIES = 16;
/** More containers are squares without names. */
const MAX_NAMED_CONTAINERS = 150;
/** The picture of the links is unreadable with more nodes. */
const MAX_MESH_NODES = 10;
/** With more nodes, those with a problem come first. */
const MAX_UNSORTED_NODES = 12;

/**
 * A group keeps its colour while others come and go.
 * @type {Record<string, Map<string, number>>}
 */
const colours = { network: new Map(), project: new Map() };

/**
 * @param {Model} model
 * @returns {View}
 */
export function mapSection(model) {
  const mode = parameter("colour") === "project" ? "project" : "network";
  const groupsOf = (/** @type {Container} */ it) =>
    mode === "network" ? it.networks.map(({ name }) => name) : it.project ? [it.project] : [];
  const groups = [...new Set(model.containers.flatMap(groupsOf))].sort();
  const known = colours[mode];
  for (const group of groups) if (!known.has(group)) known.set(group, known.size % COLOURS);
  const colour = (/** @type {string | undefined} */ group) => `group-${known.get(group ?? "") ?? "none"}`;

  const isCompact = model.containers.length > MAX_NAMED_CONTAINERS;
  const tile = (/** @type {Container} */ container) => {
    const { href, name, status } = container;
    const own = groupsOf(container);
    const title = `${name}: ${status.label}${own.length > 0 ? `, in ${own.join(" and ")}` : ""}`;
    // The keyboard reaches thousands of containers through their nodes.
    if (isCompact) return h("a", { key: name, href, title, tabindex: -1, class: `tile ${colour(own[0])} ${status.level}` });
    const further = own.slice(1).map((group) => h("i", { class: `swatch ${colour(group)}` }));
    const state = status.level !== "ok" && [icon(status.level), status.level !== "unknown" && h("small", {}, status.label)];
    return h("a", { key: name, href, title, class: `chip ${colour(own[0])} is-${status.level}` }, further, h("span", {}, name), state);
  };

  const entry = (/** @type {string} */ group) =>
    h("a", { key: group, href: withQuery("/containers", { q: group }) }, h("i", { class: `swatch ${colour(group)}` }), group);
  const choice = (/** @type {string} */ value, /** @type {string} */ text) =>
    h("a", { href: here({ colour: value === "network" ? "" : value }), "aria-current": mode === value }, text);
  const hidden = groups.length - MAX_LEGEND_ENTRIES;
  const { nodes } = model;
  const sorted = nodes.length > MAX_UNSORTED_NODES ? [...nodes].sort((a, b) => rank(a) - rank(b)) : nodes;
  return h(
    "section",
    { key: "map" },
    h(
      "div",
      { class: "map-head" },
      h("h2", {}, "Map"),
      h("span", { class: "legend" }, groups.slice(0, MAX_LEGEND_ENTRIES).map(entry), hidden > 0 && muted(`+${hidden}`)),
      h(
        "span",
        { class: "switch", role: "group", "aria-label": "Colour by" },
        choice("network", "Network"),
        choice("project", "Compose project"),
      ),
    ),
    h(
      "div",
      { class: `map${isCompact ? " compact" : ""}` },
      sorted.map((node) => nodeCard(node, model, node.containers.map(tile))),
      nodes.length > 1 && nodes.length <= MAX_MESH_NODES && mesh(model),
    ),
  );
}

/** @type {(node: Node) => number} */
const rank = ({ status }) => (status.level === "failure" ? 0 : status.level === "warning" ? 1 : 2);

/**
 * @param {Node} node
 * @param {Model} model
 * @param {View[]} tiles
 * @returns {View}
 */
function nodeCard(node, model, tiles) {
  const links = summarizeLinks(node, model);
  const nothing = muted(node.isCurrent && !node.callError ? "No containers" : "Its containers are unknown");
  const distance = node.isLocal ? "this node" : node.isCurrent && roundTrip(node);
  return h(
    "article",
    { key: node.address, class: `card node is-${node.status.level}` },
    h("header", {}, h("h3", {}, link(node)), mono(node.address), badge(node.status)),
    node.isCurrent && node.resources ? load(node.resources) : h("p", { class: "load muted" }, "Its load is unknown"),
    h("div", { class: "containers" }, tiles.length > 0 ? tiles : nothing),
    h("footer", {}, h("span", {}, icon(links.level), links.label), distance && muted(distance)),
  );
}

/** @type {(node: Node) => string} */
export const roundTrip = ({ rtt_ms }) => (typeof rtt_ms === "number" ? `${rtt_ms.toFixed(rtt_ms < 10 ? 1 : 0)} ms` : "");

/**
 * @param {Node} node
 * @param {Model} model
 * @returns {Status}
 */
function summarizeLinks(node, { nodes, hasLinks }) {
  if (!node.isUp) return { level: node.status.level, label: "No links" };
  if (node.disconnected.size > 0)
    return { level: "failure", label: `No link to ${abbreviate([...node.disconnected].map((it) => it.name))}` };
  if (!hasLinks || node.callError) return { level: "unknown", label: "Its links are unknown" };
  const [up, all] = [nodes.filter((it) => it.isUp).length - 1, nodes.length - 1];
  return { level: up > 0 && up === all ? "ok" : "off", label: all === 0 ? "No other nodes" : `${up} of ${all} links up` };
}

/**
 * @param {Node} a
 * @param {Node} b
 * @param {Model} model
 * @returns {Status}
 */
export function statusOfLink(a, b, { hasLinks }) {
  if (!a.isUp && !b.isUp) return { level: "unknown", label: "unknown" };
  if (!a.isUp || !b.isUp || a.disconnected.has(b)) return { level: "failure", label: "down" };
  const relay = a.relays.get(b.address) ?? b.relays.get(a.address);
  if (relay) return { level: "warning", label: `via ${relay}` };
  const isKnown = a.isLocal || b.isLocal || (hasLinks && !(a.callError && b.callError));
  return isKnown ? { level: "ok", label: "up" } : { level: "unknown", label: "unknown" };
}

/**
 * Draws the nodes on a ring, with a line for each pair.
 * @param {Model} model
 * @returns {Child}
 */
function mesh(model) {
  const { nodes } = model;
  const start = nodes.length === 2 ? Math.PI : -Math.PI / 2;
  const points = nodes.map((node, index) => {
    const angle = start + (2 * Math.PI * index) / nodes.length;
    const y = (nodes.length === 3 ? 92 : 80) + (nodes.length === 3 ? 58 : 50) * Math.sin(angle);
    return { node, x: Math.round(130 + 88 * Math.cos(angle)), y: Math.round(y) };
  });
  const lines = points.flatMap((a, index) =>
    points.slice(index + 1).map((b) => {
      const { level, label } = statusOfLink(a.node, b.node, model);
      const title = h("title", {}, `${a.node.name} to ${b.node.name}: ${label}`);
      return h("line", { class: level, x1: a.x, y1: a.y, x2: b.x, y2: b.y }, title);
    }),
  );
  const dots = points.map(({ node, x, y }) => {
    const mark = icon(node.status.level);
    const name = nodes.length > 4 || node.name.length > 12 ? node.address : node.name;
    return h(
      "g",
      { transform: `translate(${x} ${y})` },
      h("circle", { r: 13 }),
      h("svg", { ...mark.attributes, x: -9, y: -9, width: 18, height: 18 }, mark.children),
      h("text", { y: y < 70 ? -18 : 26 }, name),
    );
  });
  const picture = h("svg", { viewBox: "0 0 260 162", role: "img", "aria-label": "The links between the nodes" }, lines, dots);
  return h("article", { key: "mesh", class: "card mesh" }, h("h3", {}, "Links"), picture);
}
