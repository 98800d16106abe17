// The lists, and the results of a search in all of them.

import { h } from "../dom.js";
import { ago, count, integer, size, time } from "../format.js";
import { worstFirst } from "../projects.js";
import { path, servicePath, withQuery } from "../routes.js";
import { badge, empty, icon, link, load, longText, mono, muted, row, section, serviceLink, table, tag, withCode } from "../widgets.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Backups, Container, Level, Model, Network, Node, Port, Service, Url } from "../model.js" */
/** @import { Project } from "../projects.js" */
/** @import { Matches } from "../search.js" */
/** @typedef {keyof Matches} ListName */

const MAX_NAMES = 6;

/** @type {Record<ListName, { title: string, ifEmpty: string }>} */
export const LISTS = {
  projects: { title: "Projects", ifEmpty: "No project runs. `docker --context arpanet2 compose up -d` deploys one." },
  nodes: { title: "Nodes", ifEmpty: "The cluster has no nodes." },
  containers: {
    title: "Containers",
    ifEmpty: "No container is in the cluster. `docker --context arpanet2 run` or `arpanet2 run` starts one.",
  },
  services: {
    title: "Services",
    ifEmpty: "No service runs. `docker compose up` starts some, and the label `arpanet.service=NAME` registers a container.",
  },
  networks: { title: "Networks", ifEmpty: "The cluster has no networks. `arpanet2 networks create NAME` creates one." },
  ingress: { title: "Ingress", ifEmpty: "No port is open. The label `arpanet.ingress=8080:80` opens one on all nodes." },
  urls: { title: "URLs", ifEmpty: "No service has a URL. The label `arpanet.url=https://shop.example.com` gives it one." },
  backups: { title: "Backups", ifEmpty: "No service has backups. The label `arpanet.backup=daily` requests them." },
};
export const LIST_NAMES = /** @type {ListName[]} */ (Object.keys(LISTS));

/**
 * @param {ListName} name
 * @param {Model} model
 * @param {Matches} matches
 * @param {string} query
 * @returns {Children}
 */
export function listView(name, model, matches, query) {
  const others = LIST_NAMES.filter((other) => other !== name).reduce((sum, other) => sum + matches[other].length, 0);
  const nothing = query ? empty(`Nothing in this list matches “${query}”.`) : empty(withCode(LISTS[name].ifEmpty));
  const elsewhere =
    query && others > 0 && h("a", { href: withQuery("/search", { q: query }) }, `${count(others, "result")} in other lists`);
  return [
    h("div", { class: "title" }, h("h1", {}, LISTS[name].title), h("span", { class: "actions" }, elsewhere)),
    matches[name].length > 0 ? listTable(name, model, matches) : nothing,
  ];
}

/**
 * @param {Model} model
 * @param {Matches} matches
 * @param {string} query
 * @returns {Children}
 */
export function searchView(model, matches, query) {
  /** @type {ListName[]} */
  const shortListsFirst = ["projects", "services", "urls", "backups", "networks", "ingress", "nodes", "containers"];
  const found = shortListsFirst.filter((name) => matches[name].length > 0);
  return [
    h("div", { class: "title" }, h("h1", {}, query ? `Results for “${query}”` : "Everything")),
    found.map((name) => section(LISTS[name].title, listTable(name, model, matches))),
    found.length === 0 &&
      empty("Nothing matches. The search covers names, addresses, images, states, and the ports of services and ingress."),
  ];
}

/**
 * @param {ListName} name
 * @param {Model} model
 * @param {Matches} matches
 * @returns {View}
 */
function listTable(name, model, matches) {
  switch (name) {
    case "projects":
      return projectTable(matches.projects);
    case "nodes":
      return nodeTable(matches.nodes);
    case "containers":
      return containerTable(matches.containers);
    case "services":
      return serviceTable(matches.services, model);
    case "networks":
      return networkTable(matches.networks);
    case "ingress":
      return ingressTable(matches.ingress, model);
    case "urls":
      return urlTable(matches.urls);
    case "backups":
      return backupTable(matches.backups, model);
  }
}

/** @type {(names: Children) => Child} */
const firstOf = (names) => row(names.length > MAX_NAMES ? [...names.slice(0, MAX_NAMES), muted(`+${names.length - MAX_NAMES}`)] : names);

/** @type {(level: Level, text: string, href: string, title: string) => View} */
const marked = (level, text, href, title) => h("a", { class: "instance", href, title }, icon(level), text);

/** @type {(projects: Project[]) => View} */
export const projectTable = (projects) =>
  table(["Project", "State", "Services", "URLs", "Deployed"], projects, (project) => {
    const services = project.services.toSorted(worstFirst);
    const deployedAt = Math.max(...services.map((service) => service.application?.history?.[0].deployed_at ?? 0));
    return [
      project.name,
      link(project),
      badge(project.status),
      firstOf(services.map(({ name, href, status }) => marked(status.level, name.slice(project.name.length + 1), href, status.label))),
      firstOf(project.urls.map((url) => longText(url.name))),
      deployedAt > 0 && ago(deployedAt),
    ];
  });

/** @type {(nodes: Node[]) => View} */
const nodeTable = (nodes) =>
  table(["Node", "State", "Address", "Role", "Host", "Containers", "Load"], nodes, (node) => [
    node.address,
    link(node),
    badge(node.status),
    mono(node.address),
    node.role,
    node.endpoint && mono(node.endpoint),
    node.isCurrent && node.containers.length,
    node.isCurrent && node.resources && load(node.resources),
  ]);

/** @type {(containers: Container[]) => View} */
export const containerTable = (containers) =>
  table(["Container", "State", "Node", "Addresses", "Networks", "Service", "Image"], containers, (container) => {
    const { addresses, image, program } = container.shown;
    return [
      container.href,
      link(container),
      badge(container.status),
      link(container.node),
      row(addresses.map(({ ip }) => mono(ip))),
      row(container.networks.map(link)),
      container.service && serviceLink(container.service),
      muted(image ?? program),
    ];
  });

/** @type {(services: Service[], model: Model) => View} */
export const serviceTable = (services, model) =>
  table(["Service", "State", "Instances", "Name in DNS", "Ports", "Nodes"], services, (service) => {
    const { providers, application } = service;
    const passing = providers.filter((it) => it.status.level === "ok").length;
    const existing = (application?.containers ?? []).filter((it) => it.cause !== "missing");
    const ofContainers = existing.flatMap((it) => model.nodeAt.get(it.node) ?? []);
    const nodes = [...new Set([...providers.flatMap((it) => it.node ?? []), ...ofContainers])];
    return [
      service.name,
      [link(service), tag(service.isBuiltIn && "built in")],
      badge(service.status),
      application && (providers.length === 0 || application.running < application.expected)
        ? `${application.running} of ${application.expected} running`
        : `${passing} of ${providers.length} passing`,
      firstOf(service.aliases.map(mono)),
      firstOf([...new Set(providers.map((it) => it.instance.port))].filter(Boolean).map(mono)),
      firstOf(nodes.sort((a, b) => a.order.localeCompare(b.order)).map(link)),
    ];
  });

/** @type {(networks: Network[]) => View} */
const networkTable = (networks) =>
  table(["Network", "State", "Subnet", "Containers", "Nodes"], networks, (network) => [
    `${network.name} ${network.net}`,
    link(network),
    badge(network.status),
    mono(network.net),
    network.containers.length,
    firstOf([...new Set(network.containers.map((it) => it.node))].sort((a, b) => a.order.localeCompare(b.order)).map(link)),
  ]);

/** @type {(ports: Port[], model: Model) => View} */
const ingressTable = (ports, { details, nodeAt }) =>
  table(["Port", "State", "Service", "Instances", `Connections at ${details.node.name}`, "Path"], ports, (port) => {
    const instances = port.instances.map(({ node, container }, index) => {
      const { level, label } = port.states[index];
      const text = level === "ok" ? container : `${container} (${label})`;
      const title = `${label}, on ${nodeAt.get(node)?.name ?? node}`;
      return marked(level, text, path("containers", node, container), title);
    });
    const to = `${details.node.name}:${port.name.replace("/tcp", "")}`;
    return [
      port.name,
      mono(port.name),
      [badge(port.status), port.problems[0] && h("p", { class: "reason" }, port.problems[0].message)],
      [port.service, tag(port.prefers_local && "prefers local")],
      firstOf(instances),
      typeof port.connections === "number" && integer(port.connections),
      h("a", { href: withQuery("/why", { from: "outside", to }) }, "Trace"),
    ];
  });

/** @type {(urls: Url[]) => View} */
export const urlTable = (urls) =>
  table(["URL", "State", "Service", "Certificate", "Path"], urls, ({ name, status, service, certificate, order_error }) => [
    name,
    longText(name),
    [badge(status), order_error && h("p", { class: "reason" }, `The last order has failed, because ${order_error.message}.`)],
    serviceLink(service),
    certificate && [`until ${time(certificate.expires * 1000)}`, tag(certificate.is_own && "own")],
    h("a", { href: withQuery("/why", { from: "outside", to: name }) }, "Trace"),
  ]);

/** @type {(services: Backups[], model: Model) => View} */
export const backupTable = (services, { nodeAt }) =>
  table(["Service", "State", "Schedule", "Latest", "Size", "Stored"], services, (service) => {
    const [latest, error] = [service.backups[0], service.damage ?? service.failure];
    const node = nodeAt.get(latest?.node ?? "");
    return [
      service.name,
      h("a", { href: servicePath(service.name.replace(/@.*/, "")) }, service.name),
      [badge(service.status), error && h("p", { class: "reason" }, `The cause: ${error.message}.`)],
      service.schedule?.replace(/\d:\d\d$/, "$& UTC"),
      latest && ago(latest.time),
      latest && size(latest.bytes),
      latest && [`${count(service.count, "backup")}, the latest `, node ? ["on ", link(node)] : "outside"],
    ];
  });
