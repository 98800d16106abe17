// `arpanet2 why` as a picture.

import { h } from "../dom.js";
import { time } from "../format.js";
import { parameter, withQuery } from "../routes.js";
import { empty, hint, icon, mono } from "../widgets.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Diagnosis, ErrorReport, Step } from "../messages.d.ts" */
/** @import { Container, Level, Model } from "../model.js" */
/** @typedef {{ diagnosis?: Diagnosis, error?: ErrorReport, finishedAt?: number }} Trace */

const MAX_SUGGESTIONS = 50;

/** @type {Record<string, string>} */
const STAGES = {
  name: "Name",
  health: "Health",
  claim: "Address",
  attachment: "Interface",
  rule: "Isolation",
  member: "Node",
  connection: "Link",
  probe: "Packet",
};
/** @type {Record<Step["outcome"], Level>} */
const LEVELS = { passes: "ok", stops: "failure", unknown: "unknown" };

/**
 * @param {Model} model
 * @returns {string} The request for the two ends in the URL.
 */
export function traceRequest({ containers }) {
  const from = parameter("from").trim();
  // The agent knows the containers of other nodes only by their addresses.
  const named = containers.filter((it) => it.name === from && it.shown.state === "running");
  const remote = named.some((it) => it.node.isLocal) || named.length > 1 ? undefined : named[0];
  return withQuery("/api/why", { from: remote?.shown.addresses[0]?.ip ?? from, to: parameter("to").trim() });
}

/**
 * @param {Model} model
 * @param {Trace | undefined} trace
 * @returns {Children}
 */
export function whyView(model, trace) {
  const { diagnosis, error, finishedAt } = trace ?? {};
  const help = "Choose two ends to see each step between them: the name, health, isolation, the nodes, their link, and a real packet.";
  return [
    h("div", { class: "title" }, h("h1", {}, "Why does a connection work or fail?")),
    h(
      "form",
      { id: "why", class: "card why-form" },
      field("from", "From", "A container, a node or outside", senders(model)),
      field("to", "To", "A name or an address, as in db:5432", receivers(model)),
      h("button", { class: "button primary" }, "Trace"),
    ),
    h(
      "div",
      { key: "result", "aria-live": "polite" },
      !trace && empty(help),
      trace && !finishedAt && empty("Tracing… A packet without a reply takes a few seconds."),
      error &&
        h("div", { class: "card outcome" }, h("header", {}, icon("warning"), h("div", {}, h("h2", {}, error.message), hint(error.hint)))),
      diagnosis && finishedAt && picture(diagnosis, finishedAt, model),
    ),
  ];
}

/**
 * @param {string} name
 * @param {string} title
 * @param {string} placeholder
 * @param {[value: string, description: string][]} suggestions
 * @returns {Child}
 */
function field(name, title, placeholder, suggestions) {
  const input = document.getElementById(name);
  const typed = input instanceof HTMLInputElement ? input.value.toLowerCase() : "";
  const matching = suggestions.filter((it) => it.join(" ").toLowerCase().includes(typed)).slice(0, MAX_SUGGESTIONS);
  const plainText = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  return h(
    "label",
    {},
    title,
    h("input", { id: name, name, list: `${name}-list`, value: parameter(name), placeholder, required: true, ...plainText }),
    h(
      "datalist",
      { id: `${name}-list` },
      matching.map(([value, description]) => h("option", { key: value, value }, `${value} – ${description}`)),
    ),
  );
}

/** @type {(container: Container) => boolean} */
const isConnected = ({ shown }) => shown.state === "running" && shown.addresses.length > 0;

/**
 * @param {Model} model
 * @returns {[string, string][]}
 */
function senders({ containers, nodes }) {
  /** @type {[string, string][]} */
  const all = containers.filter(isConnected).map((it) => [it.name, `container on ${it.node.name}`]);
  for (const node of nodes) all.push([node.name, "node"]);
  return [["outside", "a client of an ingress port"], ...all];
}

/**
 * @param {Model} model
 * @returns {[string, string][]}
 */
function receivers({ services, containers, nodes, ingress, details }) {
  /** @type {[string, string][]} */
  const all = [];
  for (const { providers, isBuiltIn } of services.filter((it) => it.providers.length > 0)) {
    const { service: name, port } = providers[0].instance;
    if (!isBuiltIn) all.push([port ? `${name}:${port}` : name, "service"]);
  }
  for (const port of ingress) all.push([`${details.node.name}:${port.name.replace("/tcp", "")}`, `ingress of ${port.service}`]);
  for (const { name, node, shown } of containers.filter(isConnected)) {
    const [{ ip, names }] = shown.addresses;
    all.push(names.includes(name) ? [name, `container on ${node.name}`] : [ip, `container ${name} on ${node.name}`]);
  }
  for (const node of nodes) all.push([node.address, `node ${node.name}`]);
  return all;
}

/**
 * @param {Diagnosis} diagnosis
 * @param {number} finishedAt
 * @param {Model} model
 * @returns {View}
 */
function picture({ from, to, steps, is_reachable }, finishedAt, model) {
  const [sender, receiver] = [parameter("from"), parameter("to")];
  // A packet can arrive although a step predicts otherwise, and the packet decides.
  const stop = is_reachable ? -1 : steps.findIndex((step) => step.outcome === "stops");
  /** @type {[Level, string]} */
  const [level, verdict] =
    stop >= 0
      ? ["failure", `${sender} does not reach ${receiver}`]
      : is_reachable
        ? ["ok", `${sender} reaches ${receiver}`]
        : ["unknown", `This node cannot test whether ${sender} reaches ${receiver}`];
  const stage = (/** @type {Step} */ step) => STAGES[step.stage] ?? step.stage;
  const position = (/** @type {number} */ index) => (stop < 0 || index < stop ? "before" : index === stop ? "stop" : "after");
  const repeats = (/** @type {Step} */ step, /** @type {Step | undefined} */ last) =>
    step.stage === last?.stage && step.outcome === last.outcome;
  const marks = steps.map(
    (step, index) =>
      !repeats(step, steps[index - 1]) && h("li", { class: position(index) }, icon(LEVELS[step.outcome]), h("span", {}, stage(step))),
  );
  const findings = steps.map((step, index) =>
    h(
      "li",
      { class: position(index) },
      icon(LEVELS[step.outcome]),
      h("b", {}, stage(step), h("span", { class: index === stop ? "tag" : "unseen" }, index === stop ? "stops here" : ` ${step.outcome}`)),
      h("div", {}, h("p", {}, step.finding), position(index) !== "after" && hint(step.hint)),
    ),
  );
  return h(
    "div",
    { class: "card outcome" },
    h("header", {}, icon(level), h("div", {}, h("h2", {}, verdict), h("p", { class: "muted" }, `Traced at ${time(finishedAt)}`))),
    h("div", { class: `track is-${level}` }, end(sender, from, model), h("ol", { "aria-hidden": true }, marks), end(receiver, to, model)),
    h("ol", { class: "steps" }, findings),
  );
}

/**
 * @param {string} name
 * @param {string | null | undefined} ip
 * @param {Model} model
 * @returns {View}
 */
function end(name, ip, { containerAt }) {
  const container = containerAt.get(ip ?? "");
  return h(
    "div",
    { class: "end" },
    h("b", {}, name),
    ip !== name && mono(ip === "0.0.0.0" ? "any client" : (ip ?? "no address")),
    container && h("a", { href: container.href }, `${container.name === name ? "" : container.name} on ${container.node.name}`.trim()),
  );
}
