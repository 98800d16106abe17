// The first screen: whether everything is well, what is wrong, the projects and the map.

import { h } from "../dom.js";
import { count, integer } from "../format.js";
import { worstFirst } from "../projects.js";
import { here, parameter } from "../routes.js";
import { icon, problemList, section } from "../widgets.js";
import { projectTable } from "./lists.js";
import { mapSection } from "./map.js";

/** @import { Child, Children, View } from "../dom.js" */
/** @import { Model, Status } from "../model.js" */
/** @import { Problem } from "../problems.js" */

const FIRST_PROBLEMS = 5;
const MAX_PROBLEMS = 500;
const FIRST_PROJECTS = 8;

/**
 * @param {Model} model
 * @param {Problem[]} all
 * @param {boolean} isLive
 * @returns {Children}
 */
export function overview(model, all, isLive) {
  const problems = all.filter((it) => it.level !== "note");
  const notes = all.filter((it) => it.level === "note");
  const { level, label } = verdict(model, problems, isLive);
  return [
    h("div", { key: "verdict", class: "verdict" }, icon(level), h("div", {}, h("h1", { "aria-live": "polite" }, label), totals(model))),
    shortened("problems", problems),
    model.projects.length > 0 && projectSection(model),
    mapSection(model),
    notes.length > 0 && section("Notes", shortened("notes", notes)),
  ];
}

/**
 * @param {Model} model
 * @param {Problem[]} problems
 * @param {boolean} isLive
 * @returns {Status}
 */
function verdict(model, problems, isLive) {
  if (!isLive) return { level: "unknown", label: "The state is unknown" };
  if (problems.length > 0)
    return { level: problems[0].level === "failure" ? "failure" : "warning", label: count(problems.length, "problem") };
  // A deploy is no problem, but its result is still open.
  const [worst] = model.services.filter((service) => !service.isBuiltIn).sort(worstFirst);
  if (worst && !["ok", "off"].includes(worst.status.level))
    return { level: worst.status.level, label: `${worst.name}: ${worst.status.label}` };
  return model.hasLinks ? { level: "ok", label: "Everything is well" } : { level: "pending", label: "Checking the links…" };
}

/**
 * @param {Model} model
 * @returns {View}
 */
function totals({ nodes, containers, services }) {
  /** @type {<T>(items: T[], noun: string, adjective: string, isGood: (item: T) => boolean) => Child} */
  const total = (items, noun, adjective, isGood) => {
    const good = items.filter(isGood).length;
    const text = `${good < items.length ? `${integer(good)} of ` : ""}${count(items.length, noun)} ${adjective}`;
    return items.length > 0 && h("a", { href: `/${noun}s` }, text);
  };
  return h(
    "p",
    { class: "totals" },
    total(nodes, "node", "up", (it) => it.isUp),
    total(containers, "container", "running", (it) => it.node.isCurrent && it.shown.state === "running"),
    total(
      services.filter((it) => !it.isBuiltIn && it.status.level !== "off"),
      "service",
      "available",
      (it) => it.isAvailable,
    ),
  );
}

/**
 * @param {Model} model
 * @returns {View}
 */
function projectSection({ projects }) {
  if (projects.length <= FIRST_PROJECTS) return section("Projects", projectTable(projects));
  const all = h("p", { class: "more" }, h("a", { href: "/projects" }, `Show all ${integer(projects.length)} projects`));
  return section("Projects", projectTable(projects.toSorted(worstFirst).slice(0, FIRST_PROJECTS)), all);
}

/**
 * @param {string} name The parameter that shows all entries.
 * @param {Problem[]} entries
 * @returns {Child}
 */
function shortened(name, entries) {
  const showsAll = parameter(name) === "all";
  const extent = entries.length > MAX_PROBLEMS ? `${MAX_PROBLEMS} of` : "all";
  const text = showsAll ? `Show fewer ${name}` : `Show ${extent} ${integer(entries.length)} ${name}`;
  const toggle = h("p", { class: "more" }, h("a", { href: here({ [name]: showsAll ? "" : "all" }) }, text));
  const list = problemList(entries.slice(0, showsAll ? MAX_PROBLEMS : FIRST_PROBLEMS));
  return list && h("div", { key: name }, list, entries.length > FIRST_PROBLEMS && toggle);
}
