// The releases of a project, and the revisions of a service.

import { h } from "../dom.js";
import { time } from "../format.js";
import { empty, hint, link, mono, problemList, row, section, table } from "../widgets.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Release, ReleasedService, Revision } from "../messages.d.ts" */
/** @import { Item, Model, Status } from "../model.js" */
/** @import { Problem } from "../problems.js" */
/** @import { Releases } from "../releases.js" */

/** @type {(text: Child) => Child} */
const tag = (text) => text && h("span", { class: "tag" }, text);

/** @type {(revision: Revision) => string} */
const shortId = ({ image_id }) => image_id.replace("sha256:", "").slice(0, 12);

/**
 * @param {string} project
 * @param {Releases} releases
 * @param {Model} model
 * @param {Problem[]} problems
 * @returns {Children}
 */
export function projectView(project, { list, error }, model, problems) {
  /** @type {Item[]} */
  const services = model.services.filter((service) => service.application?.project === project);
  const next = `\`arpanet2 rollback ${project} --dry-run\` prints the plan for a return to the previous release`;
  return [
    h("p", { class: "trail" }, h("a", { href: "/services" }, "Services"), " /"),
    h("div", { class: "title" }, h("h1", {}, project)),
    problemList(problems.filter((problem) => problem.items.some((item) => services.includes(item))).slice(0, 10)),
    section(
      "History",
      list ? releaseTable(list, services, model) : empty(error ? `The history is not available: ${error.message}.` : "Loading…"),
      list && list.length > 1 && hint(next),
    ),
  ];
}

/**
 * @param {Release[]} releases
 * @param {Item[]} services The services that the project has now.
 * @param {Model} model
 * @returns {View}
 */
function releaseTable(releases, services, model) {
  const describe = (/** @type {ReleasedService} */ { name, change, revision }) => {
    const service = services.find((item) => item.name === name);
    const text = change === "added" ? `added with image ${revision.image}` : (change === "changed" && describeChanges(revision)) || change;
    return change !== "unchanged" && h("p", { key: name }, service ? link(service) : name, `: ${text}`);
  };
  return versionTable(["Release", "Name", "Changes"], releases, model, (release) => [release.name, release.services.map(describe)]);
}

/**
 * @param {Revision[]} history
 * @param {Model} model
 * @returns {View}
 */
export function revisionTable(history, model) {
  const columns = ["Revision", "Image", "Image id", "Changes"];
  return versionTable(columns, history, model, (revision) => [revision.image, mono(shortId(revision)), describeChanges(revision)]);
}

/**
 * A table that starts with the number, the marks, the time and the node of each version.
 * @template {Release | Revision} T
 * @param {string[]} columns The titles of the number, and of the further cells.
 * @param {T[]} versions The current version is first.
 * @param {Model} model
 * @param {(version: T) => Children} furtherCells
 * @returns {View}
 */
function versionTable([noun, ...columns], versions, model, furtherCells) {
  /** @type {Status} */
  const status = { level: "ok", label: "current" };
  const items = versions.map((version) => ({ version, status }));
  return table([noun, "Deployed", "From node", ...columns], items, ({ version }) => {
    const { number, rollback_to, deployed_at } = version;
    const node = model.nodeAt.get(version.node);
    const marks = [
      version === versions[0] && status.label,
      rollback_to ? `rollback to ${rollback_to}` : "is_rollback" in version && "rollback",
      "has_failed" in version && "deploy failed",
    ];
    return [
      String(number),
      row([number, marks.map(tag)]),
      time(1000 * deployed_at),
      node ? link(node) : version.node,
      ...furtherCells(version),
    ];
  });
}

/**
 * @param {Revision} revision
 * @returns {string}
 */
function describeChanges(revision) {
  const { earlier_image, variables, files, settings, omitted } = revision.changes ?? {};
  /** @type {(noun: string, names?: string[]) => string | undefined} */
  const list = (noun, names) => names && `${noun}${names.length > 1 ? "s" : ""} ${names.join(", ")}`;
  const image = earlier_image === revision.image ? `(${shortId(revision)})` : `→ ${revision.image}`;
  const parts = [
    earlier_image && `image ${earlier_image} ${image}`,
    list("variable", variables),
    list("file", files),
    list("setting", settings),
  ];
  return [...parts, omitted && `${omitted} more`].filter(Boolean).join("; ");
}
