// The cluster as the messages of the server describe it.

import { sortKey } from "./format.js";

/** @import { Application, Details, Health, Instance, Member, Message, NodeLinks, ShownContainer } from "./messages.d.ts" */

export class State {
  /** @type {Map<string, Member>} */
  members = new Map();
  /** @type {Map<string, Instance>} */
  instances = new Map();
  /** @type {Map<string, Application>} */
  applications = new Map();
  /**
   * The keys of this map and the next one are `NODE/NAME`.
   * @type {Map<string, { node: string, order: string, shown: ShownContainer }>}
   */
  containers = new Map();
  /** @type {Map<string, Health>} */
  health = new Map();
  /** @type {Details | undefined} */
  details;
  /** @type {NodeLinks[] | undefined} */
  links;
  isSynced = false;

  /**
   * @param {Message} message
   * @returns {void}
   */
  apply(message) {
    switch (message.type) {
      case "synced":
        this.isSynced = true;
        break;
      case "member":
        set(this.members, message.address, message, message.removed);
        break;
      case "service":
        set(this.instances, message.instance.id, message.instance, message.removed);
        break;
      case "application":
        set(this.applications, message.service.name, message.service, message.removed);
        break;
      case "container": {
        const { node, container: shown } = message;
        set(this.containers, `${node}/${shown.name}`, { node, order: sortKey(`${shown.name} ${node}`), shown }, message.removed);
        break;
      }
      case "health":
        set(this.health, `${message.node}/${message.container}`, message.health, message.removed);
        break;
      case "details":
        this.details = message;
        break;
      case "links":
        this.links = message.links;
        break;
    }
  }
}

/**
 * @template T
 * @param {Map<string, T>} map
 * @param {string} key
 * @param {T} value
 * @param {boolean} isRemoved
 * @returns {void}
 */
function set(map, key, value, isRemoved) {
  if (isRemoved) map.delete(key);
  else map.set(key, value);
}
