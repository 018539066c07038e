// The parts that all pictures share: shapes, axes, and a cursor that follows the pointer or the arrow keys.

const COLUMN_GAP = 48;
const NARROW = 440; // a picture below this width is drawn for a phone
const MOST_TABLE_ROWS = 200; // for screen readers; the arrow keys reach the rest
const cursors = new Map(); // the key of the chosen stop, by picture

const clamp = (value, least, most) => Math.max(least, Math.min(most, value));
const sum = (values) => values.reduce((total, value) => total + value, 0);
const sequence = (first, last, step = 1) =>
  Array.from({ length: Math.floor((last - first) / step + 1e-6) + 1 }, (_, n) => first + n * step);
const linear = (from, to, start, end) => (value) => start + ((value - from) / (to - from || 1)) * (end - start);
const between = (a, b, share) => ({ x: a.x + (b.x - a.x) * share, y: a.y + (b.y - a.y) * share });
const xy = ({ x, y }) => `${x.toFixed(1)} ${y.toFixed(1)}`;

const line = (kind, ...points) => points.length > 1 && el(`path.${kind}`, { d: `M${points.map(xy).join("L")}` });
const circle = (kind, { x, y }, r) => el(`circle.${kind}`, { cx: x, cy: y, r });
const label = (kind, { x, y }, ...text) => el("text", { class: kind, x, y }, text);

/** A name that is cut to fit, and whole when pointed at. `given`: a short form to show in its place. */
function nameLabel(kind, at, name, room, font, given = "") {
  const short = given ? shortName(given, room, font, Infinity) : shortName(name, room, font);
  return label(kind, at, short, short !== name && el("title", {}, name));
}

function cross({ x, y }, r, urgent = true) {
  const d = `M${xy({ x: x - r, y: y - r })}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`;
  return el("path.sign.cross", { d, class: urgent && "urgent", "stroke-width": Math.max(1.4, r / 2) });
}

/** The widths of two pictures side by side, of which the first has about `share`. A narrow page stacks them. */
function columnWidths(width, share) {
  const first = Math.max(NARROW, Math.round(width * share));
  return width < 860 ? [width, width] : [first, width - first - COLUMN_GAP];
}

/** The smallest of 1, 2 or 5 times a power of ten that is at least `rough`. */
function roundStep(rough) {
  const power = 10 ** Math.floor(Math.log10(rough));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999);
}

/** An axis from pixel `start` to `end` that covers `values`, with ticks at least `apart` pixels from each other. */
function axis(values, start, end, apart, leastStep = 0) {
  let [least, most] = values.length ? [Math.min(...values), Math.max(...values)] : [0, 1];
  if (most - least <= 1e-9 * Math.abs(most)) [least, most] = most ? [most - Math.abs(most) / 5, most] : [0, 1];
  const step = Math.max(leastStep, roundStep((most - least) / Math.max(2, Math.abs(end - start) / apart)));
  const ticks = sequence(Math.floor(least / step + 1e-9), Math.ceil(most / step - 1e-9)).map((n) => n * step);
  const digits = Math.max(0, -Math.floor(Math.log10(step) + 1e-9));
  const largest = Math.max(...ticks.map(Math.abs));
  const places = clamp(Math.floor(Math.log10(largest)) - Math.floor(Math.log10(step)), 1, 10); // so that ticks differ
  const isShort = digits > 4 || step >= 1e5;
  const format = (tick) => (tick && isShort ? tick.toExponential(places) : tick.toFixed(digits));
  return { ticks, format, at: linear(ticks[0], ticks.at(-1), start, end) };
}

/** The room that the labels of a vertical axis need. */
function tickWidth({ ticks, format }) {
  return Math.max(...ticks.map((tick) => textWidth(format(tick), "12.5px"))) + 10;
}

function gridRows({ ticks, format, at }, left, right) {
  return ticks.map((tick) => [
    line("grid", { x: left, y: at(tick) }, { x: right, y: at(tick) }),
    label("end", { x: left - 8, y: at(tick) + 4 }, format(tick)),
  ]);
}

/** Moves labels, each with `y` and `height`, so that they do not overlap and end above `bottom`. */
function separate(labels, bottom) {
  const sorted = [...labels].sort((a, b) => a.y - b.y);
  let edge = -Infinity;
  for (const each of sorted) edge = (each.y = Math.max(each.y, edge)) + each.height;
  edge = bottom;
  for (const each of sorted.reverse()) edge = each.y = Math.min(each.y, edge - each.height);
  return labels;
}

/**
 * A picture with its title and caption, and with `summary` and `tables` for screen readers.
 * `stops` are the places that the cursor visits: {key, x, y, text()}. One without `y` is a whole column.
 */
function figure({ id, title, note, width, height, shapes, stops, summary, tables }) {
  const chosen = stops.find((stop) => stop.key === cursors.get(id));
  const attributes = { width, height, tabindex: 0, role: "img", "aria-label": summary, ...cursorHandlers(id, stops) };
  return el("figure", { id, key: id, style: { width: `${width}px` } },
    el("figcaption", {},
      el("h2", {}, title),
      el("div.caption.note", {}, note, chosen && el("p.values", {}, chosen.text()))),
    el("svg.picture", { ...attributes, viewBox: `0 0 ${width} ${height}` }, shapes, chosen && cursorMark(chosen, height)),
    el("div.unseen", {}, tables.map(([columns, rows]) => rows.length > 0 && [
      table(columns, rows.slice(0, MOST_TABLE_ROWS)),
      rows.length > MOST_TABLE_ROWS && el("p", {}, `${grouped(rows.length - MOST_TABLE_ROWS)} more`),
    ])));
}

function cursorMark({ x, y, r = 6 }, height) {
  return y === undefined ? line("cursor", { x, y: 8 }, { x, y: height - 28 }) : circle("cursor", { x, y }, r + 4);
}

function cursorHandlers(id, stops) {
  const choose = (stop) => {
    if (stop?.key === cursors.get(id)) return;
    cursors.set(id, stop?.key);
    render();
  };
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const [x, y] = [event.clientX - box.left, event.clientY - box.top];
    const distance = (stop) => Math.hypot(stop.x - x, (stop.y ?? y) - y);
    choose(stops.reduce((best, stop) => (distance(stop) < distance(best) ? stop : best), stops[0]));
  };
  const press = (event) => {
    if (event.key === "Escape") choose(undefined);
    const now = stops.findIndex((stop) => stop.key === cursors.get(id));
    const [next, last] = [(now + 1) % stops.length, Math.max(now, 0) - 1];
    const to = { ArrowRight: next, ArrowDown: next, ArrowLeft: last, ArrowUp: last, Home: 0, End: -1 }[event.key];
    if (to === undefined || !stops.length || event.altKey || event.metaKey) return;
    event.preventDefault();
    choose(stops.at(to));
    speak(stops.at(to).text());
  };
  return {
    onkeydown: press,
    onpointerdown: point,
    onpointermove: point,
    onpointerleave: (event) => event.pointerType !== "touch" && choose(undefined),
    onblur: () => queueMicrotask(() => choose(undefined)), // also fires while `patch` removes the picture
  };
}
