// The pooled numbers of a script in the picture "The run so far", and the list from which the reader chooses one.

const MEAN = "round.average";
const LONGEST_CHOICE = 60; // characters
let chosenNumber = history.state; // the key of a choice; the browser keeps that state over a reload

const unitOf = ({ loop }) => (loop === null ? "step" : "round");
const withoutTenths = ({ points }) => points.map((point) => ({ ...point, low: null, high: null }));
const cutChoice = (name) => [...name].slice(0, LONGEST_CHOICE).join("");

/** The one of `choices` that the reader has chosen, and the list in which to do that. Each has a key and a label. */
function chosenOf(choices) {
  const chosen = choices.find(({ key }) => key === chosenNumber) ?? choices[0];
  const onchange = (event) => {
    chosenNumber = event.target.value;
    history.replaceState(chosenNumber, "");
    render();
  };
  const option = ({ key, label }) => el("option", { key, value: key, selected: key === chosen.key ? "" : null }, label);
  const list = el("select", { "aria-label": "The curve to show", onchange }, choices.map(option));
  return [chosen, choices.length > 1 && list];
}

/** The curves to choose from: {key, label, loop, curve}. Only the numbers of a script have a `loop`. */
function curveChoices({ group, pooled: loops, curve, curve_title, metrics = [] }) {
  if (metrics.length) return metrics.map((each) => ({ key: each.name, label: cutChoice(each.name), curve: each }));
  const where = ({ loop }) => (loop === null ? ", outside of rounds" : `, loop ${loop}`);
  const named = (name) => (name === MEAN ? "Members in the mean" : cutChoice(name));
  const pooled = loops.flatMap((loop, n) => loop.curves.map((each) =>
    ({ key: `${loop.loop} ${each.name}`, label: named(each.name) + (n ? where(loop) : ""), loop, curve: each })));
  const seconds = group && curve.length > 0 ? [{ key: "seconds", label: curve_title }] : [];
  return pooled[0]?.curve.name === MEAN ? [...seconds, ...pooled] : [...pooled, ...seconds];
}

/** The status with the chosen curve in place of its own, and the list to choose from. */
function withChosenCurve(status) {
  const [chosen, chooser] = chosenOf(curveChoices(status));
  if (status.metrics?.length) {
    const other = { metric: chosen.key, curve_title: chosen.label, curve: withoutTenths(chosen.curve) };
    return [chosen.key === status.metric ? status : { ...status, ...other }, chooser];
  }
  const current = status.pooled.slice(0, 1).find((loop) => unitOf(loop) === roundWord(status));
  const stateOf = (name) => status.members.find((each) => each.name === name)?.state ?? "unknown";
  const counted = current?.members.map((member) => ({ ...member, state: stateOf(member.name) }));
  if (!chosen?.loop) return [current?.loop ? { ...status, members: counted } : status, chooser];
  const { loop, curve, label: title } = chosen;
  const isCurrent = loop === current;
  return [{
    ...status,
    ...(isCurrent ? { round: Math.max(status.round, loop.last) } : { state: "finished", round: loop.last, rounds: null }),
    isPooled: true, group: { unit: unitOf(loop) }, gaps: loop.gaps, metric: title,
    curve_title: loop.models && curve.name !== MEAN ? `${title} of ${loop.models}` : title,
    curve: withoutTenths(curve),
    members: isCurrent ? counted : loop.members.map((member) => ({ ...member, state: "unknown" })),
  }, chooser];
}

/** Names the rounds of the highest and the lowest value, unless the curve begins or ends with them. */
function extremeLabels(curve, up, { x, left, right }, word) {
  const values = curve.map((point) => point.value);
  return [[Math.max(...values), -9], [Math.min(...values), 17]].map(([value, shift]) => {
    if (value === values[0] || value === values.at(-1)) return null;
    const { round } = curve[values.indexOf(value)];
    const [at, text] = [{ x: x(round), y: up.at(value) }, `${metricValue(value)} in ${word} ${grouped(round)}`];
    const half = textWidth(text, "11.5px") / 2;
    const place = { x: clamp(at.x, left + half, right - half), y: Math.max(10, at.y + shift) };
    return [circle("point.s0", at, 3), label("halo small middle extreme", place, text)];
  });
}
