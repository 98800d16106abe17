// One container: its addresses, names, checks, placement and log.

import { h } from "../dom.js";
import { count, time } from "../format.js";
import { printable } from "../logs.js";
import { path, withQuery } from "../routes.js";
import { badge, button, facts, hint, itemHeader, labelSection, link, mono, muted, row, section, serviceLink } from "../widgets.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Log } from "../logs.js" */
/** @import { Container, Status } from "../model.js" */
/** @import { Problem } from "../problems.js" */

/**
 * @param {Container} container
 * @param {Problem[]} problems
 * @param {Log} log
 * @returns {Children}
 */
export function containerView(container, problems, log) {
  const { shown, node, project, service } = container;
  const names = [...new Set(shown.addresses.flatMap((address) => address.names))];
  const trace = shown.addresses.length > 0 && button(withQuery("/why", { from: container.name }), "Trace a connection");
  const network = facts([
    ["Addresses", shown.addresses.length > 0 ? shown.addresses.map((it) => address(it, container)) : muted("None in the cluster")],
    ["Names", row(names.map(mono))],
    ["Service", service && serviceLink(service)],
    ["Ingress", shown.ingress.length > 0 && h("a", { href: withQuery("/ingress", { q: container.name }) }, mono(shown.ingress.join(", ")))],
    ["Host ports", row(shown.ports.map(mono))],
    ["Checks", checks(container)],
    ["Role", container.role && badge(container.role)],
  ]);
  const placement = facts([
    ["Node", row([link(node), badge(node.status)])],
    ["Placement", shown.placement?.split("; ").map((reason) => h("p", {}, reason)) ?? muted("Started directly on this node")],
    ["Constraint", shown.constraint && mono(shown.constraint)],
    [
      "Project",
      project &&
        h(
          "a",
          { href: service?.startsWith(`${project}/`) ? path("projects", project) : withQuery("/containers", { q: project }) },
          project,
        ),
    ],
    shown.image ? ["Image", shown.image] : ["Program", shown.program],
    ["Created", time(1000 * shown.created)],
  ]);
  return [
    itemHeader(["Containers", "/containers"], container, problems, trace),
    h("div", { class: "columns" }, section("Network and health", network), section("Placement", placement)),
    logSection(log),
    labelSection(shown.labels),
  ];
}

/**
 * @param {{ ip: string, net: string | null }} address
 * @param {Container} container
 * @returns {View}
 */
function address({ ip, net }, { networks }) {
  const network = networks.find((it) => it.net === net);
  return h("p", {}, mono(ip), network && [muted(" in "), link(network)]);
}

/**
 * @param {Container} container
 * @returns {Child}
 */
function checks({ shown, health, node }) {
  const own = shown.checks.map(({ probe, interval_s, fall }) =>
    h("p", {}, mono(probe), muted(` every ${interval_s} s, fails after ${count(fall, "attempt")}`)),
  );
  if (shown.engine_health && shown.engine_health !== "paused") own.push(h("p", {}, "The engine's health check"));
  if (own.length === 0) return muted("None");
  const result = node.isCurrent && health && health.why !== "drained" && [health.state, health.why].filter(Boolean).join(": ");
  return [own, result && h("p", {}, muted("Result: "), result)];
}

/**
 * @param {Log} log
 * @returns {View}
 */
function logSection({ lines, status, error }) {
  /** @type {Status} */
  const state = { level: error ? "unknown" : status === "following" ? "ok" : "off", label: error ? "interrupted" : status };
  const rows = lines.map((line) => h("div", { key: line.number, class: line.isError && "stderr" }, printable(line)));
  const nothing = status !== "connecting" && !error && muted("No output");
  return h(
    "section",
    { key: "log" },
    h("div", { class: "map-head" }, h("h2", {}, "Log"), badge(state)),
    error && h("div", { key: "error", class: "log-error" }, h("p", {}, error.message), hint(error.hint)),
    (rows.length > 0 || !error) &&
      h(
        "div",
        { class: "log", tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Log" },
        h("div", {}, rows.length > 0 ? rows : nothing),
      ),
  );
}
