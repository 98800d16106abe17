// The releases and the failed deploys of a project, and the revisions of a service.

import { h } from "../dom.js";
import { time } from "../format.js";
import { logPath } from "../routes.js";
import { badge, link, mono, row, table, tag } from "../widgets.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Changes, FailedDeploy, Release, ReleasedService, Revision } from "../messages.d.ts" */
/** @import { Model, Status } from "../model.js" */

/** @type {(revision: Revision) => string} */
const shortId = ({ image_id }) => image_id.replace("sha256:", "").slice(0, 12);

/** @type {(href: string) => View} */
const logLink = (href) => h("a", { class: "log-link", href }, "Log");

/** @type {(service: string, revision: Revision) => View} */
const logOfRevision = (service, { number }) => logLink(logPath(service, { revision: String(number) }));

/** @type {(address: string, model: Model) => Child} */
const nodeLink = (address, { nodeAt }) => {
  const node = nodeAt.get(address);
  return node ? link(node) : address;
};

/**
 * @param {{ name: string, change: string }} service
 * @param {string} image
 * @param {string} changes
 * @param {Model} model
 * @returns {Children}
 */
function describeService({ name, change }, image, changes, model) {
  const service = model.services.find((item) => item.name === name);
  const text = change === "added" ? `added with image ${image}` : (change === "changed" && changes) || change;
  return [service ? link(service) : name, `: ${text}`];
}

/**
 * @param {Release[]} releases
 * @param {Model} model
 * @returns {View}
 */
export function releaseTable(releases, model) {
  const describe = (/** @type {ReleasedService} */ service) => {
    const { name, change, revision } = service;
    const text = describeService(service, revision.image, describeRevision(revision), model);
    return change !== "unchanged" && h("p", { key: name }, text, change !== "removed" && [" ", logOfRevision(name, revision)]);
  };
  return versionTable(["Release", "Name", "Changes"], releases, model, (release) => [release.name, release.services.map(describe)]);
}

/**
 * @param {Release[]} releases
 * @param {Model} model
 * @returns {Child}
 */
export function failureTable(releases, model) {
  /** @type {Status} */
  const status = { level: "failure", label: "failed" };
  const failures = releases.flatMap((release) => (release.failed_deploys ?? []).map((failure) => ({ ...failure, status })));
  const ends = [...releases.map((release) => release.deployed_at), ...failures.map((failure) => failure.failed_at + 1)];
  /** @type {(failure: FailedDeploy) => [string, ...Children]} */
  const toRow = ({ failed_at, node, cause, services }) => {
    // A deploy can fail before it has a container. The start of its period then keeps the log of an earlier one away.
    const since = Math.max(0, ...ends.filter((end) => end <= failed_at));
    const selection = { failed: "true", since: String(since), until: String(failed_at + 1) };
    const changes = services.map((service) => {
      const text = describeService(service, service.image, describeChanges(service.image, "", service.changes), model);
      return h("p", { key: service.name }, text, service.change !== "removed" && [" ", logLink(logPath(service.name, selection))]);
    });
    return [`${failed_at} ${node}`, time(1000 * failed_at), badge(status), nodeLink(node, model), changes, cause];
  };
  return failures.length > 0 && table(["Time", "State", "From node", "Changes", "Cause"], failures, toRow);
}

/**
 * @param {string} service
 * @param {Revision[]} history
 * @param {Model} model
 * @returns {View}
 */
export function revisionTable(service, history, model) {
  const columns = ["Revision", "Image", "Image id", "Changes"];
  return versionTable(columns, history, model, (revision) => [
    revision.image,
    mono(shortId(revision)),
    [describeRevision(revision), " ", logOfRevision(service, revision)],
  ]);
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
  const items = versions.map((version, index) => ({ version, next: versions[index - 1], status }));
  return table([noun, "Deployed", "From node", ...columns], items, ({ version, next }) => {
    const { number, rollback_to, deployed_at } = version;
    /** @type {Children} */
    const marks = [
      !next && status.label,
      rollback_to ? `rollback to ${rollback_to}` : "is_rollback" in version && "rollback",
      "has_failed" in version && "deploy failed",
      next && ("rollback_to" in next || "is_rollback" in next) && "rejected",
    ];
    return [
      String(number),
      row([number, marks.map(tag)]),
      time(1000 * deployed_at),
      nodeLink(version.node, model),
      ...furtherCells(version),
    ];
  });
}

/** @type {(revision: Revision) => string} */
const describeRevision = (revision) => describeChanges(revision.image, shortId(revision), revision.changes);

/**
 * @param {string} image
 * @param {string} imageId Empty if it is unknown.
 * @param {Changes} [changes]
 * @returns {string}
 */
function describeChanges(image, imageId, changes) {
  const { earlier_image, variables, files, settings, omitted } = changes ?? {};
  /** @type {(noun: string, names?: string[]) => string | undefined} */
  const list = (noun, names) => names && `${noun}${names.length > 1 ? "s" : ""} ${names.join(", ")}`;
  const later = earlier_image === image ? `(${imageId || "new content"})` : `→ ${image}`;
  const parts = [
    earlier_image && `image ${earlier_image} ${later}`,
    list("variable", variables),
    list("file", files),
    list("setting", settings),
  ];
  return [...parts, omitted && `${omitted} more`].filter(Boolean).join("; ");
}
