// One network with its containers.

import { empty, facts, itemHeader, mono, section } from "../widgets.js";
import { containerTable } from "./lists.js";

/** @import { Children } from "../dom.js" */
/** @import { Network } from "../model.js" */
/** @import { Problem } from "../problems.js" */

/**
 * @param {Network} network
 * @param {Problem[]} problems
 * @returns {Children}
 */
export function networkView(network, problems) {
  const { containers } = network;
  return [
    itemHeader(["Networks", "/networks"], network, problems),
    facts([
      ["Subnet", mono(network.net)],
      ["Kind", network.driver ? "Docker network on all engines" : "Network for labels and arpanet2 run"],
    ]),
    section("Containers", containers.length > 0 ? containerTable(containers) : empty("No container is in this network.")),
  ];
}
