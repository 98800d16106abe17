// The URLs of the views.

/**
 * @param {string[]} segments
 * @returns {string}
 */
export function path(...segments) {
  return `/${segments.map(encodeURIComponent).join("/")}`;
}

/**
 * @param {string} name Such as `shop/web`, whose slash stays in the path.
 * @returns {string}
 */
export function servicePath(name) {
  return path("services", ...name.split("/"));
}

/**
 * @param {string} name A project or a service.
 * @param {Record<string, string>} selection
 * @returns {string}
 */
export function logPath(name, selection) {
  return withQuery(path("logs", ...name.split("/")), selection);
}

/**
 * @param {string} base
 * @param {Record<string, string>} parameters Empty ones are left out.
 * @returns {string}
 */
export function withQuery(base, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return query ? `${base}?${query}` : base;
}

/**
 * @param {string} name
 * @returns {string} A parameter of the current URL, or an empty text.
 */
export function parameter(name) {
  return new URLSearchParams(location.search).get(name) ?? "";
}

/**
 * @param {Record<string, string>} changes
 * @returns {string} The current URL with other parameters.
 */
export function here(changes) {
  return withQuery(location.pathname, { ...Object.fromEntries(new URLSearchParams(location.search)), ...changes });
}

/** @returns {string[]} The decoded segments of the current path. */
export function segments() {
  const decode = (/** @type {string} */ segment) => {
    try {
      return decodeURIComponent(segment);
    } catch {
      return segment;
    }
  };
  return location.pathname.split("/").slice(1).map(decode);
}
