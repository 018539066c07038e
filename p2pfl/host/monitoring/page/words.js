// Formats numbers, times and names. Whole sentences about a run come from its node.

const LONGEST_NAME = 24;
const ruler = document.createElement("canvas").getContext("2d");
const { fontFamily } = getComputedStyle(document.body);
const grouped = new Intl.NumberFormat("en").format;

function capitalised(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Rounds as `number` in words.py does, so that close values differ at any size. */
function metricValue(value) {
  const size = Math.abs(value);
  if (size >= 1e12 || (value && size < 0.001)) return value.toExponential(2);
  return value && size < 0.01 ? value.toPrecision(2) : value.toFixed(size < 1e6 ? 3 : 1);
}

function percent(share) {
  return `${share > 0 && share < 0.01 ? (100 * share).toPrecision(1) : Math.round(100 * share)} %`;
}

function byteSize(bytes) {
  const power = clamp(Math.floor(Math.log10(bytes) / 3), 0, 4);
  const value = bytes / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** Rounds as `span` in words.py does, because both appear on the page. */
function duration(seconds) {
  const [size, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [];
  return size ? `${Math.floor(seconds / size)} ${unit}` : `${Math.round(Math.max(0, seconds))} s`;
}

/** A time in the zone of the node, as in its sentences. It has a date if it is not of the day of the status. */
function clock(status, time, { seconds = false } = {}) {
  const parts = (moment) => new Date((moment + status.utc_offset_seconds) * 1000).toISOString().split("T");
  const [day, hour] = parts(time);
  return (day === parts(status.time)[0] ? "" : `${day} `) + hour.slice(0, seconds ? 8 : 5);
}

function textWidth(text, font = "650 12.5px") {
  ruler.font = `${font} ${fontFamily}`;
  return ruler.measureText(text).width;
}

/** Cuts a name to 24 characters, and to `room` pixels. The end stays, because host names often differ only there. */
function shortName(name, room = Infinity, font = undefined, most = LONGEST_NAME) {
  const letters = [...name];
  const cut = (n) => (n < letters.length ? [...letters.slice(0, n - 4), "…", ...letters.slice(-3)].join("") : name);
  let length = Math.min(letters.length, most);
  while (length > 6 && room < Infinity && textWidth(cut(length), font) > room) length -= 1;
  return cut(length);
}

function memberName(member) {
  return member.own ? "this node" : member.name;
}

/** Where a member's update is, in a few words. */
function memberState(status, { state, progress, link, since, slow }) {
  if (state === "missing" && link === "none" && since !== null) return `gone for ${duration(status.time - since)}`;
  if (state === "sending" && progress !== null) return `sending, ${percent(progress)}`;
  if (slow && state !== "here") return "late";
  if (state === "idle") return status.state === "starting" ? "ready" : "not in this round";
  return state === "unknown" ? "not known" : state;
}

function memberCarrier({ link, carrier }) {
  if (link !== "relayed") return "";
  return carrier ? `through ${carrier}` : "relayed";
}

function roundRanges(ranges) {
  return ranges.map(([first, last]) => (first === last ? first : `${first} to ${last}`)).join(", ") || "none";
}
