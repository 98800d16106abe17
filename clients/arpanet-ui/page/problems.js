// Connects the problems that the agent has found to the items of the page.

/** @import { Item, Model } from "./model.js" */
/**
 * @typedef {object} Problem
 * @property {"failure" | "warning" | "note"} level A note does not make the cluster unhealthy.
 * @property {string} title
 * @property {string | null} [detail]
 * @property {string} hint Backticks enclose commands.
 * @property {Item[]} items The affected items. The problem links to the first one.
 */

/** The kinds of problems that the view of a project explains, and not that of a service. */
const KINDS_OF_PROJECTS = ["deploy_failed", "rolled_back", "job", "server_errors"];

/**
 * @param {Model} model
 * @returns {Problem[]} Failures, then warnings, then notes.
 */
export function linkProblems(model) {
  /** @type {Map<string, Item>} */
  const items = new Map();
  if (model.details.problems.length > 0) {
    for (const project of model.projects) items.set(`project ${project.name}`, project);
    for (const node of model.nodes) items.set(`node ${node.address}`, node);
    for (const container of model.containers) items.set(`container ${container.node.address}/${container.name}`, container);
    for (const service of model.services) for (const alias of service.aliases) items.set(`service ${alias}`, service);
    for (const service of model.services) items.set(`service ${service.name}`, service);
    for (const network of model.networks) items.set(`network ${network.name}`, network);
    for (const port of model.ingress) items.set(`port ${port.name}`, port);
    for (const url of model.urls) items.set(`url ${url.name}`, url);
  }
  const names = new Set([...items.values()].map((item) => item.name));
  return model.details.problems.map(({ kind, level, message, detail, hint, subjects, projects }) => {
    const affected = subjects.flatMap((subject) => items.get(`${subject.kind} ${subject.id}`) ?? []);
    const owners = projects.flatMap((project) => items.get(`project ${project}`) ?? []);
    const firstWord = message.split(/,? /)[0];
    const isName = !/^[a-z]+$/.test(firstWord) || names.has(firstWord) || subjects.some(({ id }) => id.split("/").at(-1) === firstWord);
    return {
      level,
      title: isName ? message : message.charAt(0).toUpperCase() + message.slice(1),
      detail,
      hint,
      items: KINDS_OF_PROJECTS.includes(kind) ? [...owners, ...affected] : [...affected, ...owners],
    };
  });
}
