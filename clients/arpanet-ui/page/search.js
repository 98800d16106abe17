// Selects the items that match the search field.

/** @import { Container, Item, Model, Network, Node, Port, Service } from "./model.js" */
/** @import { Project } from "./projects.js" */
/** @typedef {Pick<Model, "projects" | "nodes" | "containers" | "services" | "networks" | "ingress" | "urls" | "backups">} Matches */
/** @typedef {(string | null | undefined)[]} Texts */

/** @type {(labels?: Record<string, string>) => string[]} */
const pairs = (labels = {}) => Object.entries(labels).map(([key, value]) => `${key}=${value}`);

/** @type {(project: Project) => Texts} */
const ofProject = ({ services, urls }) => [...services, ...urls].map((item) => item.name);

/** @type {(node: Node) => Texts} */
const ofNode = (node) => [node.address, node.role, node.endpoint, ...pairs(node.labels)];

/** @type {(container: Container) => Texts} */
const ofContainer = ({ shown, node, project, service, networks }) => [
  shown.image,
  shown.service,
  service,
  ...shown.ports,
  ...shown.ingress,
  shown.id.slice(0, 12),
  node.name,
  project,
  ...networks.map((network) => network.name),
  ...shown.addresses.flatMap(({ ip, names }) => [ip, ...names]),
];

/** @type {(service: Service) => Texts} */
const ofService = ({ providers }) =>
  providers.flatMap(({ instance }) => [instance.service, `${instance.ip}:${instance.port}`, ...instance.tags]);

/** @type {(network: Network) => Texts} */
const ofNetwork = (network) => [network.net];

/** @type {(port: Port) => Texts} */
const ofPort = (port) => [port.service, ...port.instances.flatMap((it) => [it.container, it.address])];

/**
 * @param {Model} model
 * @param {string} query An item must contain all of its words, in any case.
 * @returns {Matches}
 */
export function search(model, query) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return model;
  /** @type {<T extends Item>(items: T[], texts: (item: T) => Texts) => T[]} */
  const filter = (items, texts) =>
    items.filter((item) => {
      const text = [item.name, item.status.label, ...texts(item)].join(" ").toLowerCase();
      return words.every((word) => text.includes(word));
    });
  return {
    projects: filter(model.projects, ofProject),
    nodes: filter(model.nodes, ofNode),
    containers: filter(model.containers, ofContainer),
    services: filter(model.services, ofService),
    networks: filter(model.networks, ofNetwork),
    ingress: filter(model.ingress, ofPort),
    urls: filter(model.urls, (url) => [url.service]),
    backups: filter(model.backups, (service) => [service.schedule]),
  };
}
