// One node: its host, its links and its containers.

import { count, size } from "../format.js";
import { withQuery } from "../routes.js";
import { h } from "../dom.js";
import { badge, empty, facts, itemHeader, labelSection, link, load, mono, section, table } from "../widgets.js";
import { containerTable } from "./lists.js";
import { roundTrip, statusOfLink } from "./map.js";

/** @import { Children, View } from "../dom.js" */
/** @import { Model, Node } from "../model.js" */
/** @import { Problem } from "../problems.js" */

/**
 * @param {Node} node
 * @param {Model} model
 * @param {Problem[]} problems
 * @returns {Children}
 */
export function nodeView(node, model, problems) {
  const { resources, containers } = node;
  const { overlay, discovery, runtime } = model.details.stack;
  const nothing = empty(node.isCurrent && !node.callError ? "This node has no containers." : "The containers of this node are unknown.");
  return [
    itemHeader(["Nodes", "/nodes"], node, problems),
    facts([
      ["Address", mono(`${node.address} (10.255.${node.address})`)],
      ["Host", node.endpoint && mono(node.endpoint)],
      ["Role", node.role],
      ["Version", node.version],
      ["Backends", node.isLocal && `${overlay}, ${discovery}, ${runtime}`],
      [
        "Capacity",
        resources && `${count(resources.cpus, "CPU")}, ${size(resources.memory_bytes)} of memory, ${size(resources.disk_bytes)} of disk`,
      ],
      ["Load", node.isCurrent && resources && load(resources)],
    ]),
    section("Containers", containers.length > 0 ? containerTable(containers) : nothing),
    model.nodes.length > 1 && section("Links", linkTable(node, model)),
    labelSection(node.labels),
  ];
}

/**
 * @param {Node} node
 * @param {Model} model
 * @returns {View}
 */
function linkTable(node, model) {
  const links = model.nodes.filter((peer) => peer !== node).map((peer) => ({ peer, status: statusOfLink(node, peer, model) }));
  return table(["To", "State", "Round trip", "Path"], links, ({ peer, status }) => {
    // Only the local node reports its measurements, and can send packets.
    const [from, to] = peer.isLocal ? [peer, node] : [node, peer];
    const measured = from.isLocal && ["ok", "warning"].includes(status.level) && [roundTrip(to), to.path_mtu ? `, MTU ${to.path_mtu}` : ""];
    return [
      peer.address,
      link(peer),
      badge(status),
      measured,
      h("a", { href: withQuery("/why", { from: from.name, to: to.address }) }, "Trace"),
    ];
  });
}
