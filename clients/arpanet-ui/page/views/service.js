// One service with its instances and revisions.

import { h } from "../dom.js";
import { byOrder, sortKey, time } from "../format.js";
import { statusOfServing } from "../model.js";
import { withQuery } from "../routes.js";
import { badge, button, itemHeader, link, mono, row, section, table } from "../widgets.js";

/** @import { Children, View } from "../dom.js" */
/** @import { Revision } from "../messages.d.ts" */
/** @import { Model, Service, Status } from "../model.js" */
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
    ["Address", "State", "Container", "Network", "Node", "Tags"],
    providers,
    ({ instance, status, container, node }) => [
      instance.id,
      mono(instance.port ? `${instance.ip}:${instance.port}` : instance.ip),
      [badge(status), status.level === "failure" && container?.health?.why && h("p", { class: "reason" }, container.health.why)],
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
    const state = [badge(status), reason && h("p", { class: "reason" }, `It ${reason}.`)];
    return [`${address}/${name}`, container ? link(container) : name, state, node ? link(node) : address];
  });
  const progress = application?.deploy?.kind === "deploy" ? `, ${application.deploy.replaced} of ${application.deploy.total} replaced` : "";
  const trace = providers.length > 0 && button(withQuery("/why", { to: service.name }), "Trace a connection");
  return [
    itemHeader(["Services", "/services"], service, problems, trace),
    application && section(`${application.running} of ${application.expected} containers running${progress}`, containers),
    providers.length > 0 && section("Instances", instances),
    application?.history && section("History", historyTable(application.history, model)),
  ];
}

/**
 * @param {Revision[]} history The current revision is first.
 * @param {Model} model
 * @returns {View}
 */
function historyTable(history, model) {
  /** @type {Status} */
  const status = { level: "ok", label: "current" };
  const revisions = history.map((it) => ({ ...it, status }));
  return table(["Revision", "Deployed", "From node", "Image", "Image id"], revisions, (it) => {
    const node = model.nodeAt.get(it.node);
    return [
      String(it.number),
      [it.number, " ", it === revisions[0] && h("span", { class: "tag" }, status.label)],
      time(1000 * it.deployed_at),
      node ? link(node) : it.node,
      it.image,
      mono(it.image_id.replace("sha256:", "").slice(0, 12)),
    ];
  });
}
