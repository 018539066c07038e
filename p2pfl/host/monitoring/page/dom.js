// Describes elements as plain objects, and changes the document to match them.
// Elements stay in place, and so do focus, selection, scroll position and open lists. A string is always a text node.

const SVG = "http://www.w3.org/2000/svg";

/** Describes an element, as in el("p.note", {title}, "text"). A `key` identifies it among its siblings. */
function el(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const { key, ...rest } = attributes;
  rest.class = [...classes, rest.class].filter(Boolean).join(" ") || null;
  return { tag, key: `${selector} ${key ?? ""}`, attributes: rest, children };
}

/** Makes the children of `parent` match descriptions. Lists may be nested; null, false and "" are left out. */
function patch(parent, children) {
  const wanted = byKey(children.flat(Infinity).filter((child) => child || child === 0));
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(node.key)) kept.set(node.key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, child] of wanted) {
    const node = kept.get(key) ?? Object.assign(createNode(parent, child), { key, applied: {} });
    if (child.tag) {
      applyAttributes(node, child.attributes);
      patch(node, child.children);
    } else if (node.data !== String(child)) node.data = child;
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Gives each description a key of its own, by numbering those that have the same. */
function byKey(children) {
  const counts = new Map();
  return new Map(children.map((child) => {
    counts.set(child.key, (counts.get(child.key) ?? 0) + 1);
    return [`${child.key} ${counts.get(child.key)}`, child];
  }));
}

function createNode(parent, { tag }) {
  return tag ? document.createElementNS(tag === "svg" ? SVG : parent.namespaceURI, tag) : document.createTextNode("");
}

function applyAttributes(node, attributes) {
  for (const name of Object.keys({ ...node.applied, ...attributes })) {
    const value = attributes[name] ?? null;
    if (value === (node.applied[name] ?? null)) continue;
    if (name.startsWith("on") || name === "checked") node[name] = value;
    else if (name === "style") Object.assign(node.style, value); // the security policy forbids the attribute
    else if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  node.applied = attributes;
}

/** A table whose first column names its rows. `words`: the columns that have text, not numbers. */
function table(columns, rows, words = []) {
  const cell = (tag, scope, content, n) => el(tag, { scope, class: words.includes(n) && "words" }, content);
  const row = (cells) => cells.map((content, n) => (n ? cell("td", null, content, n) : cell("th", "row", content, n)));
  return el("table", {},
    el("thead", {}, el("tr", {}, columns.map((title, n) => cell("th", "col", title, n)))),
    el("tbody", {}, rows.map((cells) => el("tr", {}, row(cells)))));
}

/** Lets a table scroll sideways, also by keyboard. */
function scrolling(label, content) {
  return el("div.wide", { tabindex: 0, role: "group", "aria-label": label }, content);
}

/** Tells screen readers something. */
function speak(text) {
  document.getElementById("spoken").textContent = text;
}
