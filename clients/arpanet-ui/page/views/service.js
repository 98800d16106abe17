// One service with its instances and revisions.

import { h } from "../dom.js";
import { byOrder, sortKey } from "../format.js";
import { statusOfServing } from "../model.js";
import { logPath, path, withQuery } from "../routes.js";
import { badge, button, itemHeader, link, mono, row, section, table } from "../widgets.js";
import { revisionTable } from "./history.js";

/** @import { Children } from "../dom.js" */
/** @import { Model, Service } from "../model.js" */
/** @import { Problem } from "../problems.js" */

/**
 * @param {Service} service
 * @param {Model} model
 * @param {Problem[]} problems
 * @returns {Children}
 */
export function serviceView(service, model, problems) {
  const providers = service.providers.map((it) => ({ ...it, order: it.container?.order ?? sortKey(it.instance.id) })).sort(byOrder);
  const instances = table(
    ["Address", "State", "Name in DNS", "Container", "Network", "Node", "Tags"],
    providers,
    ({ instance, status, container, node }) => [
      instance.id,
      mono(instance.port ? `${instance.ip}:${instance.port}` : instance.ip),
      [badge(status), status.level === "failure" && container?.health?.why && h("p", { class: "reason" }, container.health.why)],
      instance.service !== service.name && mono(instance.service),
      container && link(container),
      row(
        container?.networks
          .filter(({ net }) => container.shown.addresses.some((it) => it.ip === instance.ip && it.net === net))
          .map(link) ?? [],
      ),
      node ? link(node) : instance.node,
      row(instance.tags.map((tag) => h("span", { class: "tag" }, tag))),
    ],
  );
  const { application } = service;
  const members = (application?.containers ?? []).map((it) => ({ ...it, status: statusOfServing(it) }));
  const containers = table(["Container", "State", "Node"], members, ({ node: address, name, status, reason, cause }) => {
    if (cause === "missing") return [name, name, badge(status), null];
    const node = model.nodeAt.get(address);
    const container = node?.containers.find((it) => it.name === name);
    const state = [row([badge(status), container?.role && badge(container.role)]), reason && h("p", { class: "reason" }, `It ${reason}.`)];
    return [`${address}/${name}`, container ? link(container) : name, state, node ? link(node) : address];
  });
  const progress = application?.deploy?.kind === "deploy" ? `, ${application.deploy.replaced} of ${application.deploy.total} replaced` : "";
  const trace = providers.length > 0 && button(withQuery("/why", { to: providers[0].instance.service }), "Trace a connection");
  const project = service.isBuiltIn ? undefined : application?.project;
  const ofProject = project && [button(path("projects", project), "Project"), button(logPath(service.name, {}), "Log")];
  return [
    itemHeader(["Services", "/services"], service, problems, ofProject, trace),
    application && section(`${application.running} of ${application.expected} containers running${progress}`, containers),
    providers.length > 0 && section("Instances", instances),
    application?.history && section("History", revisionTable(service.name, application.history, model)),
  ];
}
