// Groups the services, URLs, backups and jobs by their projects.

import { byOrder, count, sortKey } from "./format.js";
import { path } from "./routes.js";

/** @import { Details } from "./messages.d.ts" */
/** @import { Backups, Item, Job, Level, Service, Status, Url } from "./model.js" */
/** @typedef {Item & { services: Service[], urls: Url[], backups: Backups[], jobs: Job[] }} Project */

/** @type {Level[]} */
const WORST_FIRST = ["failure", "warning", "unknown", "pending", "ok", "off"];

/** @type {(a: Item, b: Item) => number} */
export const worstFirst = (a, b) => WORST_FIRST.indexOf(a.status.level) - WORST_FIRST.indexOf(b.status.level);

/** @type {(service: string) => string} */
const projectOf = (service) => service.slice(0, Math.max(0, service.indexOf("/")));

/**
 * @param {Details} details
 * @param {Service[]} services
 * @param {Url[]} urls
 * @param {Backups[]} backups
 * @param {Job[]} jobs
 * @returns {Project[]}
 */
export function buildProjects({ problems }, services, urls, backups, jobs) {
  const members = services.filter((service) => service.application?.project && !service.isBuiltIn);
  const serious = problems.filter((problem) => problem.level !== "note");
  const problemsOf = Map.groupBy(serious, (problem) => problem.projects[0]);
  const urlsOf = Map.groupBy(urls, (url) => projectOf(url.service));
  const backupsOf = Map.groupBy(backups, (service) => projectOf(service.name));
  const jobsOf = Map.groupBy(jobs, (job) => projectOf(job.service));
  const projects = [...Map.groupBy(members, (service) => projectOf(service.name))].map(([name, own]) => ({
    name,
    href: path("projects", name),
    order: sortKey(name),
    status: statusOfProject(problemsOf.get(name) ?? [], own),
    services: own,
    urls: urlsOf.get(name) ?? [],
    backups: backupsOf.get(name) ?? [],
    jobs: jobsOf.get(name) ?? [],
  }));
  return projects.sort(byOrder);
}

/**
 * @param {Details["problems"]} problems The worst one is first.
 * @param {Service[]} services
 * @returns {Status}
 */
function statusOfProject(problems, services) {
  if (problems.length === 0) return services.toSorted(worstFirst)[0].status;
  return { level: problems[0].level === "failure" ? "failure" : "warning", label: count(problems.length, "problem") };
}
