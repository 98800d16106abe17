// Finds what is wrong with the cluster. Causes come before their effects.

import { abbreviate, count, duration } from "./format.js";

/** @import { Container, Item, Model, Network, Node, Port, Service } from "./model.js" */
/**
 * @typedef {object} Problem
 * @property {"failure" | "warning" | "note"} level A note does not make the cluster unhealthy.
 * @property {string} title
 * @property {string | null} [detail]
 * @property {string} hint Backticks enclose commands.
 * @property {Item[]} items The affected items.
 */

/** The share of a disk or of the memory from which a host is about to fail. */
const NEARLY_FULL = 0.95;

/**
 * The hints for a service, by the state of its instances.
 * @type {Record<string, string>}
 */
const REMEDIES = {
  failing: "read the check results and logs of its containers",
  unreachable: "bring its node back, or start an instance on another node",
  drained: "undrain its node, or start another instance",
};

/**
 * @param {Model} model
 * @returns {Problem[]} Failures, then warnings, then notes.
 */
export function findProblems(model) {
  const local = model.nodes.filter((node) => node.isLocal);
  /** @type {Problem[]} */
  const notices = model.details.notices.map(({ is_failure, message, hint }) => ({
    level: is_failure ? "failure" : "note",
    title: message,
    hint,
    items: local,
  }));
  // A removed node cannot see the cluster.
  if (model.details.is_removed) return notices;
  const conflicts = model.ingress.flatMap((port) => port.problems.map((it) => it.message));
  /** @type {Problem[]} */
  const problems = [
    ...notices,
    ...ofCluster(model),
    ...model.nodes.flatMap((node) => [...ofNode(node, model), ...ofResources(node)]),
    ...ofLinks(model.nodes),
    ...model.services.flatMap((service) => [...ofService(service)]),
    ...model.containers.filter((it) => it.status.level !== "ok").flatMap((container) => [...ofContainer(container, conflicts)]),
    ...model.networks.flatMap(ofNetwork),
    ...ofIngress(model),
  ];
  return ["failure", "warning", "note"].flatMap((level) => problems.filter((problem) => problem.level === level));
}

/** @type {(node: Node) => string} */
const describe = (node) => `${node.name} (${node.address})`;

/**
 * @param {Model} model
 * @returns {Generator<Problem>}
 */
function* ofCluster({ nodes, details }) {
  const down = nodes.filter((node) => node.status.label === "down");
  if (down.length > 1 && nodes.filter((node) => node.isUp).length === 1) {
    yield {
      level: "failure",
      title: `This node, ${details.node.name}, reaches no other node`,
      detail: "Its own connection can be the cause. The others may be running.",
      hint: "run `arpanet2 doctor` on this host, or open this page on another one",
      items: nodes.filter((node) => node.isLocal),
    };
  }
  if (details.is_catalog_stale) {
    yield {
      level: "failure",
      title: "The service catalog is unreachable",
      detail: "The services on this page can be outdated.",
      hint: "the advice in `arpanet2 status` names the cause",
      items: [],
    };
  }
}

/**
 * @param {Node} node
 * @param {Model} model
 * @returns {Generator<Problem>}
 */
function* ofNode(node, { details }) {
  const items = [node];
  const seconds = details.downtimes_s[node.address];
  const since = seconds === undefined ? "" : `Last seen ${duration(seconds)} ago. `;
  if (node.status.label === "down") {
    yield {
      level: "failure",
      title: `Node ${describe(node)} is down`,
      detail: `${since}Its services have left DNS.`,
      hint: `check its host, agent and firewall; if the host is lost for good, run \`arpanet2 forget ${node.address}\` on a server`,
      items: [node, ...node.containers],
    };
  } else if (!node.isUp) {
    const hint = "on its host, `arpanet2 start` resumes it, and `arpanet2 reset` removes it";
    yield { level: "warning", title: `Node ${describe(node)} is stopped`, detail: since, hint, items };
  } else if (node.drained) {
    const hint = `\`arpanet2 undrain ${node.address}\` returns its services to DNS and ingress`;
    yield { level: "note", title: `Node ${describe(node)} is drained`, hint, items };
  }
  if (node.callError && node.isCurrent) {
    const title = `The links and containers of ${describe(node)} can be missing or outdated`;
    const hint = node.callError.kind === "incompatible" ? "run `arpanet2 upgrade FILE` on its host" : (node.callError.hint ?? "");
    yield { level: "note", title, detail: node.callError.message, hint, items };
  }
}

/**
 * @param {Node} node
 * @returns {Generator<Problem>}
 */
function* ofResources(node) {
  const { resources: used } = node;
  if (!used || !node.isCurrent) return;
  if (used.disk_used_bytes > NEARLY_FULL * used.disk_bytes) {
    const hint = "free some space on its host; `docker system df` shows what Docker uses";
    yield { level: "warning", title: `The disk of ${describe(node)} is nearly full`, hint, items: [node] };
  }
  if (used.memory_used_bytes > NEARLY_FULL * used.memory_bytes) {
    const hint = "stop or move some of its containers; `docker stats` on its host shows their use";
    yield { level: "warning", title: `The memory of ${describe(node)} is nearly full`, hint, items: [node] };
  }
}

/**
 * Reports each broken link once, at the end that has more of them.
 * @param {Node[]} nodes
 * @returns {Generator<Problem>}
 */
function* ofLinks(nodes) {
  const reported = new Set();
  for (const node of nodes.filter((it) => it.disconnected.size > 0).sort((a, b) => b.disconnected.size - a.disconnected.size)) {
    reported.add(node);
    const peers = [...node.disconnected].filter((peer) => !reported.has(peer));
    if (peers.length === 0) continue;
    yield {
      level: "failure",
      title: `Node ${describe(node)} has no link to ${abbreviate(peers.map(describe))}`,
      detail: "The nodes are alive, but their containers cannot reach each other.",
      hint: "run `arpanet2 doctor` on both hosts; if it finds nothing, a firewall between them may drop the port of the tunnel",
      items: [node, ...peers],
    };
  }
}

/**
 * @param {Service} service
 * @returns {Generator<Problem>}
 */
function* ofService(service) {
  const { name, providers } = service;
  if (service.isBuiltIn && name === "docker") {
    for (const { node, status } of providers) {
      if (!node || status.level !== "failure") continue;
      const title = `The Docker engine of ${describe(node)} does not respond`;
      const hint = "on its host, `systemctl status docker` shows its state, and `systemctl start docker` starts it";
      yield {
        level: "failure",
        title,
        detail: "The states of its containers can be outdated.",
        hint,
        items: [node, service, ...node.containers],
      };
    }
    return;
  }
  const containers = () => providers.flatMap((it) => it.container ?? []);
  if (service.status.level === "failure") {
    const reasons = [...new Set(providers.map((it) => it.status.label))];
    const detail = `${providers.length === 1 ? "Its only instance is" : `All ${providers.length} instances are`} ${reasons.join(" or ")}.`;
    const hint = reasons.map((reason) => REMEDIES[reason]).join("; ");
    yield { level: "failure", title: `Service ${name} has no instance in DNS`, detail, hint, items: [service, ...containers()] };
    return;
  }
  // A failing container has a problem of its own.
  const failing = providers.filter((it) => it.status.level === "failure" && it.container?.status.level !== "failure");
  if (failing.length > 0) {
    const hint = `\`arpanet2 services ${name}\` shows the health of each instance`;
    yield { level: "warning", title: `Service ${name} has ${count(failing.length, "failing instance")}`, hint, items: [service] };
  }
}

/**
 * @param {Container} container
 * @param {string[]} conflicts The problems of ingress ports, which their containers repeat.
 * @returns {Generator<Problem>}
 */
function* ofContainer(container, conflicts) {
  const { name, node, shown, status } = container;
  const subject = `Container ${name} on ${node.name}`;
  const items = [container];
  const target = `--node ${node.address} ${name}`;
  const why = container.health?.why;
  // An invalid check counts as failing, and is reported as a setting.
  if (status.level === "failure" && !shown.problems.some((problem) => why?.includes(problem))) {
    const hint = `read its log; it gets traffic again when the check passes`;
    yield { level: "warning", title: `${subject} fails its health check`, detail: why, hint, items };
  }
  if (shown.state !== "running" && status.level === "warning") {
    const event = typeof shown.state === "object" ? `has exited with code ${shown.state.exited.code}` : "has not started";
    const hint = `read its log, and correct the cause; \`arpanet2 rm -f ${target}\` removes it`;
    yield { level: "warning", title: `${subject} ${event}`, detail: shown.failure, hint, items };
  }
  for (const detail of shown.state === "running" && node.isCurrent ? shown.problems : []) {
    if (conflicts.some((conflict) => detail.startsWith(conflict))) continue;
    const hint = "correct its labels or options, and create it again";
    yield { level: "warning", title: `${subject} has an invalid setting`, detail, hint, items };
  }
}

/**
 * @param {Network} network
 * @returns {Problem[]}
 */
function ofNetwork(network) {
  const title = `Network ${network.name} does not work on all nodes`;
  return (network.problems ?? []).map(({ message, hint }) => ({ level: "warning", title, detail: message, hint, items: [network] }));
}

/**
 * @param {Model} model
 * @returns {Generator<Problem>}
 */
function* ofIngress({ ingress, nodeAt }) {
  /** @type {Map<string, { node: string, message: string, hint: string, ports: Port[] }>} */
  const conflicts = new Map();
  for (const port of ingress) {
    // A problem of a host can affect hundreds of ports.
    for (const problem of port.problems) {
      const key = `${problem.node} ${problem.hint}`;
      if (!conflicts.get(key)?.ports.push(port)) conflicts.set(key, { ...problem, ports: [port] });
    }
  }
  const names = (/** @type {Port[]} */ ports) => abbreviate([...new Set(ports.map((port) => port.name))]);
  const containers = (/** @type {Port[]} */ ports) =>
    ports
      .flatMap((port) => port.instances)
      .flatMap(({ node, container }) => nodeAt.get(node)?.containers.find((it) => it.name === container) ?? []);
  const refusing = ingress.filter((port) => port.status.level === "failure");
  if (refusing.length > 0) {
    const hint = "its clients are refused until an instance is healthy; `arpanet2 ingress` shows the state of each";
    yield { level: "failure", title: `Ingress has no healthy instance for ${names(refusing)}`, hint, items: refusing };
  }
  for (const { node, message, hint, ports } of conflicts.values()) {
    const title = `Ingress for ${names(ports)} has a conflict on ${nodeAt.get(node)?.name ?? node}`;
    yield { level: "warning", title, detail: message, hint, items: [...ports, ...containers(ports)] };
  }
}
