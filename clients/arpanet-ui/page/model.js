// Joins the parts of the state, and gives each item the status that all views show. The agent's problems decide which items are unwell.

import { byOrder, sortKey } from "./format.js";
import { buildProjects } from "./projects.js";
import { path, servicePath } from "./routes.js";

/** @import { Application, BackupSummary, Details, ErrorReport, Health, IngressPort, Instance, JobStatus, NetworkDetails, NodeDetails, Replica, ShownContainer, UrlStatus } from "./messages.d.ts" */
/** @import { Project } from "./projects.js" */
/** @import { State } from "./state.js" */

/** @typedef {"ok" | "pending" | "warning" | "failure" | "unknown" | "off"} Level */
/** @typedef {{ level: Level, label: string }} Status */
/** @typedef {{ name: string, href: string, order: string, status: Status }} Item */
/**
 * @typedef {object} NodeFields
 * @property {boolean} isLocal Whether the data comes from its agent.
 * @property {boolean} isUp
 * @property {boolean} isCurrent Whether the state of its containers and its load are known.
 * @property {Set<Node>} disconnected The nodes that are up, and have no link to it.
 * @property {Map<string, string>} relays The name of the relay, by the address of each node to which it has no direct path.
 * @property {ErrorReport | null} [callError] The reason if it does not report its links and containers.
 * @property {Container[]} containers
 */
/** @typedef {Item & NodeDetails & NodeFields} Node */
/** @typedef {Item & { node: Node, shown: ShownContainer, health?: Health, project?: string, service?: string, networks: Network[], role?: Status }} Container */
/** @typedef {Item & NetworkDetails & { containers: Container[] }} Network */
/** @typedef {{ instance: Instance, status: Status, node?: Node, container?: Container }} Provider */
/**
 * @typedef {object} ServiceFields
 * @property {Provider[]} providers
 * @property {string[]} aliases The other names under which its containers are instances in DNS.
 * @property {boolean} isBuiltIn
 * @property {boolean} isAvailable Whether a container serves, which its status does not show during a deploy.
 * @property {Application} [application]
 */
/** @typedef {Item & ServiceFields} Service */
/** @typedef {Item & IngressPort & { states: Status[] }} Port */
/** @typedef {Item & UrlStatus} Url */
/** @typedef {Item & BackupSummary} Backups */
/** @typedef {JobStatus & { status: Status }} Job */
/**
 * @typedef {object} Model
 * @property {Details} details
 * @property {boolean} hasLinks Whether the nodes have been asked for their links.
 * @property {Map<string, Node>} nodeAt The nodes by address.
 * @property {Map<string, Container>} containerAt The containers by IP address.
 * @property {Project[]} projects
 * @property {Node[]} nodes
 * @property {Container[]} containers
 * @property {Service[]} services
 * @property {Network[]} networks
 * @property {Port[]} ingress
 * @property {Url[]} urls
 * @property {Backups[]} backups
 */

/** @typedef {(subject: string, ...kinds: string[]) => Level | undefined} ProblemLevel */
/** @typedef {(node: string, container: string) => (Replica & { service: string }) | undefined} ReplicaLookup */

/** The cluster runs this service for the URLs of all projects. */
const PROXY_SERVICE = "arpanet2-https/proxy";
/** The parts of a container's name that change during a deploy. Its instances and its service report that at different times. */
const STAGE_MARKS = /^[0-9a-f]{12}_|\.(next|old|failed)-[^.]*$/g;

/** @type {(level: Level, label: string) => Status} */
const status = (level, label) => ({ level, label });

/**
 * @param {Details} details
 * @returns {ProblemLevel} Finds the level of the worst problem of some kinds, for a subject such as `node 0.1`.
 */
function indexProblems({ problems }) {
  const entries = problems.flatMap((problem) => problem.subjects.map(({ kind, id }) => ({ subject: `${kind} ${id}`, problem })));
  const bySubject = Map.groupBy(entries, (entry) => entry.subject);
  return (subject, ...kinds) => {
    const level = bySubject.get(subject)?.find(({ problem }) => kinds.includes(problem.kind))?.problem.level;
    return level === "note" ? undefined : level;
  };
}

/**
 * @param {State} state
 * @returns {ReplicaLookup} Finds a container of a service by its name, or else one of the same replica.
 */
function indexReplicas({ applications }) {
  const all = [...applications.values()].flatMap(({ name, containers }) => containers.map((replica) => ({ ...replica, service: name })));
  const byReplica = Map.groupBy(all, ({ node, name }) => `${node}/${name.replace(STAGE_MARKS, "")}`);
  return (node, name) => {
    const found = byReplica.get(`${node}/${name.replace(STAGE_MARKS, "")}`);
    return found?.find((replica) => replica.name === name) ?? found?.[0];
  };
}

/**
 * @param {Replica | undefined} replica
 * @returns {Status | undefined} The failure of a container in a crash loop. Its engine and its instances report none while it runs.
 */
function statusOfLoop(replica) {
  return replica?.state === "restarting" ? statusOfServing(replica) : undefined;
}

/**
 * @param {State} state
 * @param {Details} details
 * @returns {Model}
 */
export function buildModel(state, details) {
  const [levelOf, replicaOf] = [indexProblems(details), indexReplicas(state)];
  const nodeAt = buildNodes(state, details, levelOf);
  const networks = details.networks.map((network) => toNetwork(network, levelOf));
  const containers = buildContainers(state, nodeAt, networks, levelOf, replicaOf);
  const roles = rolesOfMembers(details);
  /** @type {Map<string, Container>} */
  const containerAt = new Map();
  for (const container of containers) {
    container.role = roles.get(`${container.node.address}/${container.name}`);
    // A stopped container keeps its address in its settings, while another one can use it.
    const isPreferred = container.shown.state === "running" && container.node.isCurrent;
    for (const { ip } of container.shown.addresses) if (isPreferred || !containerAt.has(ip)) containerAt.set(ip, container);
  }
  const services = buildServices(state, nodeAt, containerAt, levelOf, replicaOf);
  const urls = details.urls.map((url) => toUrl(url, levelOf));
  const backups = details.backups.map((service) => toBackups(service, levelOf));
  const jobs = details.jobs.map((job) => ({ ...job, status: statusOfJob(job, levelOf) }));
  return {
    details,
    hasLinks: state.links !== undefined,
    nodeAt,
    containerAt,
    projects: buildProjects(details, services, urls, backups, jobs),
    nodes: [...nodeAt.values()].sort(byOrder),
    containers,
    services,
    networks: networks.sort(byOrder),
    ingress: details.ingress.map((port) => toPort(port, levelOf, replicaOf)).sort(byOrder),
    urls,
    backups,
  };
}

/**
 * @param {Details} details
 * @returns {Map<string, Status>} The role of each container with a leader check, by `NODE/NAME`.
 */
function rolesOfMembers({ groups }) {
  const roles = new Map();
  for (const { id, members } of groups ?? []) {
    const name = id.split("/@").at(-1);
    const leaders = members.filter(({ role }) => role === "leader").length;
    for (const { node, container, role } of members) {
      let shown = status(role === "standby" ? "off" : "unknown", `${role} in ${name}`);
      if (role === "leader")
        shown = leaders === 1 ? status("ok", `leader of ${name}`) : status("failure", `one of ${leaders} leaders of ${name}`);
      roles.set(`${node}/${container}`, shown);
    }
  }
  return roles;
}

/**
 * @param {State} state
 * @param {Details} details
 * @param {ProblemLevel} levelOf
 * @returns {Map<string, Node>}
 */
function buildNodes(state, details, levelOf) {
  /** @type {Map<string, Node>} */
  const nodeAt = new Map();
  const detailsAt = new Map(details.nodes.map((node) => [node.address, node]));
  // Events are newer than the details.
  for (const member of [...details.stopped_nodes, ...state.members.values()]) {
    const { address } = member;
    const isUp = member.state !== "down";
    nodeAt.set(address, {
      ...detailsAt.get(address),
      ...member,
      href: path("nodes", address),
      order: sortKey(address),
      status: state.members.has(address) ? status("failure", "down") : status("off", "stopped"),
      isLocal: address === details.node.address,
      isUp,
      isCurrent: isUp && !details.disconnected_nodes.includes(address),
      disconnected: new Set(),
      relays: new Map(),
      containers: [],
    });
  }
  const others = (state.links ?? []).filter((links) => links.node !== details.node.address);
  const own = { node: details.node.address, disconnected: details.disconnected_nodes, relayed: details.relayed_nodes, error: null };
  for (const links of [...others, own]) {
    const node = nodeAt.get(links.node);
    if (!node?.isUp) continue;
    node.callError = links.error;
    for (const [address, { relay_name }] of Object.entries(links.relayed ?? {})) node.relays.set(address, relay_name);
    for (const peer of links.disconnected.map((address) => nodeAt.get(address))) {
      if (!peer?.isUp) continue;
      node.disconnected.add(peer);
      peer.disconnected.add(node);
    }
  }
  for (const node of nodeAt.values()) if (node.isUp) node.status = statusOfLiveNode(node, levelOf);
  return nodeAt;
}

/**
 * @param {Node} node
 * @param {ProblemLevel} levelOf
 * @returns {Status}
 */
function statusOfLiveNode(node, levelOf) {
  if (node.state === "suspect") return status("pending", "suspect");
  if (node.disconnected.size > 0) return status("warning", "link down");
  if (levelOf(`node ${node.address}`, "engine_failing") === "failure") return status("failure", "engine failing");
  return node.drained ? status("off", "drained") : status("ok", "alive");
}

/**
 * @param {NetworkDetails} network
 * @param {ProblemLevel} levelOf
 * @returns {Network}
 */
function toNetwork(network, levelOf) {
  const conflict = levelOf(`network ${network.name}`, "conflict");
  const ordinary = network.removed ? status("off", "removed") : status("ok", "ready");
  return {
    ...network,
    href: path("networks", network.name),
    order: sortKey(network.name),
    status: conflict ? status(conflict, "conflict") : ordinary,
    containers: [],
  };
}

/**
 * @param {State} state
 * @param {Map<string, Node>} nodeAt
 * @param {Network[]} networks Receives the networks that have no name.
 * @param {ProblemLevel} levelOf
 * @param {ReplicaLookup} replicaOf
 * @returns {Container[]}
 */
function buildContainers(state, nodeAt, networks, levelOf, replicaOf) {
  const networkAt = new Map(networks.map((network) => [network.net, network]));
  /** @type {Container[]} */
  const containers = [];
  for (const [key, { node: address, order, shown }] of state.containers) {
    const node = nodeAt.get(address);
    if (!node) continue;
    const [health, replica] = [state.health.get(key), replicaOf(address, shown.name)];
    const known = statusOfLoop(replica) ?? statusOfContainer(shown, health, `container ${key}`, levelOf);
    containers.push({
      name: shown.name,
      // Addresses and container names need no escaping.
      href: `/containers/${key}`,
      order,
      status: node.isCurrent ? known : status("unknown", "unknown"),
      node,
      shown,
      health,
      project: shown.labels["com.docker.compose.project"],
      service: replica?.service ?? shown.service ?? undefined,
      networks: [],
    });
  }
  for (const container of containers.sort(byOrder)) {
    container.node.containers.push(container);
    for (const { net } of container.shown.addresses) {
      if (!net) continue;
      const network = networkAt.get(net) ?? networks[networks.push(toNetwork({ name: net, net }, levelOf)) - 1];
      networkAt.set(net, network);
      if (container.networks.includes(network)) continue;
      network.containers.push(container);
      container.networks.push(network);
    }
    container.networks.sort(byOrder);
  }
  return containers;
}

/**
 * @param {ShownContainer} shown
 * @param {Health | undefined} health
 * @param {string} subject
 * @param {ProblemLevel} levelOf
 * @returns {Status}
 */
function statusOfContainer({ state, failure, engine_health }, health, subject, levelOf) {
  if (state !== "running") {
    const level = levelOf(subject, "container", "containers_down", "checks_failing", "services_unavailable") ? "warning" : "off";
    if (typeof state === "object") return status(level, `exited (${state.exited.code})`);
    return status(level, failure ? "not started" : state);
  }
  if (engine_health === "paused") return status("off", "paused");
  if (health?.state === "failing") return health.why === "drained" ? status("off", "drained") : status("failure", "failing");
  if (levelOf(subject, "container")) return status("warning", "warning");
  if (health?.state === "starting") return status("pending", "starting");
  return status("ok", health ? "healthy" : "running");
}

/**
 * @param {State} state
 * @param {Map<string, Node>} nodeAt
 * @param {Map<string, Container>} containerAt
 * @param {ProblemLevel} levelOf
 * @param {ReplicaLookup} replicaOf
 * @returns {Service[]} An instance in DNS belongs to the service of its container, so `cache` is no service beside `blog/cache`.
 */
function buildServices(state, nodeAt, containerAt, levelOf, replicaOf) {
  /** @type {Map<string, Provider[]>} */
  const byName = new Map();
  for (const instance of state.instances.values()) {
    const node = nodeAt.get(instance.node);
    const holder = containerAt.get(instance.ip);
    const container = holder?.node === node ? holder : undefined;
    const isDrained = Boolean(node?.drained) || container?.health?.why === "drained";
    // The id of a container's instance is `NODE:CONTAINER:IP`.
    const [, containerName, ip] = instance.id.split(":");
    const replica = ip === instance.ip ? replicaOf(instance.node, containerName) : undefined;
    const provider = { instance, node, container, status: statusOfLoop(replica) ?? statusOfInstance(instance.health, isDrained) };
    const name = replica?.service ?? instance.service;
    if (!byName.get(name)?.push(provider)) byName.set(name, [provider]);
  }
  for (const name of state.applications.keys()) if (!byName.has(name)) byName.set(name, []);
  const services = [...byName].map(([name, providers]) => {
    // Each node registers its agent and its Docker API. Consul registers its servers.
    const isOwn =
      ["arpanet2", "docker"].includes(name) &&
      providers.length > 0 &&
      providers.every(({ instance }) => instance.id === `${instance.node}:${name}`);
    const isBuiltIn = isOwn || name === "consul" || name === PROXY_SERVICE;
    const order = `${Number(isBuiltIn)} ${sortKey(name)}`;
    const application = state.applications.get(name);
    const states = providers.map((it) => it.status);
    // A container that does not run has no instance.
    for (const container of application?.containers ?? [])
      if (providers.length === 0 || container.state !== "running") states.push(statusOfServing(container));
    let summary = providers.length === 0 && application?.expected === 0 ? status("off", "stopped") : summarize(states);
    const aliases = [...new Set(providers.map(({ instance }) => instance.service))].filter((alias) => alias !== name);
    // Several projects can have one alias, so its problems count only for the containers that they list.
    const listed = aliases.length > 0 ? (application?.containers ?? []) : [];
    const subjects = [`service ${name}`, ...listed.map((replica) => `container ${replica.node}/${replica.name}`)];
    const has = (/** @type {string[]} */ ...kinds) => subjects.some((subject) => levelOf(subject, ...kinds));
    if (has("services_unavailable")) summary = status("failure", "unavailable");
    else if (has("checks_failing", "containers_down")) summary = status("warning", "degraded");
    const errors = levelOf(`service ${name}`, "server_errors", "url");
    if (errors && summary.level === "ok") summary = status(errors, "failing requests");
    const isAvailable = summary.level === "ok" || summary.level === "warning";
    if (application?.deploy && summary.level !== "failure") summary = statusOfDeploy(application.deploy);
    return { name, href: servicePath(name), order, status: summary, providers, aliases, isBuiltIn, isAvailable, application };
  });
  return services.sort(byOrder);
}

/**
 * @param {string} health That of a service instance, or the state of an ingress instance.
 * @param {boolean} isDrained
 * @returns {Status}
 */
function statusOfInstance(health, isDrained) {
  if (health === "passing") return status("ok", "passing");
  if (health === "starting") return status("pending", "starting");
  if (health === "standby") return status("off", "standby");
  if (health === "suspended" || health === "unreachable") return status("unknown", "unreachable");
  return isDrained || health === "drained" ? status("off", "drained") : status("failure", "failing");
}

/**
 * @param {{ state: string, cause?: string }} container A container of an application.
 * @returns {Status}
 */
export function statusOfServing({ state, cause }) {
  if (cause === "missing") return status("failure", "missing");
  /** @type {Record<string, Level>} */
  const levels = {
    running: "ok",
    starting: "pending",
    created: "pending",
    standby: "pending",
    replaced: "off",
    lost: "unknown",
    stopped: "off",
    hidden: "warning",
  };
  return status(levels[state] ?? "failure", state);
}

/**
 * @param {{ kind: string, state: string }} deploy
 * @returns {Status}
 */
function statusOfDeploy({ kind, state }) {
  if (state === "stuck") return status("warning", `${kind} stuck`);
  if (state === "rolling_back") return status("warning", "rolling back");
  return status("pending", { move: "moving", failover: "failing over" }[kind] ?? "deploying");
}

/**
 * Describes a service or a port without a problem of its own. The problem of a node or of another service can affect its instances.
 * @param {Status[]} instances
 * @returns {Status}
 */
function summarize(instances) {
  const has = (/** @type {Level} */ level) => instances.some((it) => it.level === level);
  if (!has("ok")) return has("pending") ? status("pending", "starting") : status("unknown", "not serving");
  return status("ok", has("failure") || has("unknown") ? "serving" : "healthy");
}

/**
 * @param {IngressPort} port
 * @param {ProblemLevel} levelOf
 * @param {ReplicaLookup} replicaOf
 * @returns {Port}
 */
function toPort(port, levelOf, replicaOf) {
  const states = port.instances.map(
    ({ node, container, state }) => statusOfLoop(replicaOf(node, container)) ?? statusOfInstance(state, false),
  );
  let summary = summarize(states);
  if (levelOf(`port ${port.port}`, "ingress_unavailable")) summary = status("failure", "unavailable");
  else if (levelOf(`port ${port.port}`, "conflict")) summary = status("warning", "conflict");
  return {
    ...port,
    states,
    name: port.port,
    href: `/ingress?q=${encodeURIComponent(port.port)}`,
    order: sortKey(port.port),
    status: summary,
  };
}

/**
 * @param {UrlStatus} url
 * @param {ProblemLevel} levelOf
 * @returns {Status}
 */
function statusOfUrl({ url, service, certificate, order_error, running }, levelOf) {
  if (levelOf(`url ${url}`, "url") ?? levelOf(`service ${service}`, "url", "services_unavailable")) return status("failure", "unavailable");
  const errors = levelOf(`url ${url}`, "server_errors");
  if (errors) return status(errors, "server errors");
  const level = levelOf(`url ${url}`, "certificate");
  if (level) return status(level, certificate?.validity ?? (order_error ? "no certificate" : "ordering"));
  return running === 0 ? status("unknown", "not serving") : status("ok", "serving");
}

/** @type {(url: UrlStatus, levelOf: ProblemLevel) => Url} */
const toUrl = (url, levelOf) => ({
  ...url,
  name: url.url,
  href: `/urls?q=${encodeURIComponent(url.url)}`,
  order: url.url,
  status: statusOfUrl(url, levelOf),
});

/**
 * @param {BackupSummary} service
 * @param {ProblemLevel} levelOf
 * @returns {Status}
 */
function statusOfBackups({ name, schedule, count, failure, damage, is_overdue, is_restoring, awaits_restore }, levelOf) {
  const level = levelOf(`service ${name}`, "backup");
  if (!level) {
    if (levelOf(`service ${name}`, "unreachable_backup")) return status("warning", "unreachable");
    if (levelOf(`service ${name}`, "local_backup")) return status("warning", "on the same host");
    if (!schedule) return status("off", "not scheduled");
    return count === 0 ? status("pending", "none yet") : status("ok", "current");
  }
  if (awaits_restore) return status(level, "awaits a restore");
  if (damage) return status(level, "damaged");
  if (is_restoring) return status(level, "restoring");
  if (failure) return status(level, "failed");
  return status(level, is_overdue ? "overdue" : "interrupted");
}

/** @type {(service: BackupSummary, levelOf: ProblemLevel) => Backups} */
const toBackups = (service, levelOf) => ({
  ...service,
  href: `/backups?q=${encodeURIComponent(service.name)}`,
  order: service.name,
  status: statusOfBackups(service, levelOf),
});

/**
 * @param {JobStatus} job
 * @param {ProblemLevel} levelOf
 * @returns {Status}
 */
function statusOfJob({ service, name, last, missed }, levelOf) {
  const level = levelOf(`job ${service}/${name}`, "job");
  if (missed?.is_open) return status(level ?? "off", "missed");
  if (level && (!last || last.outcome === "succeeded")) return status(level, "unreachable");
  if (!last) return status("pending", "none yet");
  return status(level ?? (last.outcome === "succeeded" ? "ok" : "off"), last.outcome.replace("_", " "));
}
