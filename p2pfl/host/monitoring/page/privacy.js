// The privacy row: what has left this machine, who can read one update, and the budget that is spent.

// The items that the reader has asked for, by their number from the oldest. The status has only the latest.
const sentList = { items: new Map(), error: "" };

function privacySection(status) {
  const { left, readers, spent, budget, sent_count } = status.privacy;
  const answer = (question, { answer, detail }, picture) =>
    el("div", {}, el("h2.note", {}, question), el("p.answer", {}, answer), picture, el("p.note", {}, detail));
  return el("section.privacy", { "aria-label": "Privacy" },
    el("div.answers", {},
      answer("Has left this host", left),
      answer("Who can read one node’s update", readers),
      answer("Privacy budget spent (epsilon)", spent, budget && budgetBar(budget))),
    sent_count > 0 && sentDetails(status));
}

/** A bar as long as the limit, with a notch after each round. The words above it say the same. */
function budgetBar({ spent, limit, earlier, round, steps }) {
  const whole = Math.max(spent, limit ?? steps.at(-1) ?? 0);
  if (!whole) return null;
  const at = (value) => `${clamp((100 * value) / whole, 0, 100)}%`;
  const bar = (kind, value) => el(`rect.${kind}`, { width: at(value), y: 2, height: 17, rx: 2 });
  const notches = [0];
  for (const step of [earlier, ...steps]) if (step < whole && step - notches.at(-1) > whole / 110) notches.push(step);
  const end = Math.max(spent, whole * (earlier ? 0.7 : 0.4)); // leaves room for the words
  return el("svg.budget", { "aria-hidden": true },
    bar("grid", whole), bar("range", steps.at(-1) ?? 0), bar("now", spent), bar("past", earlier),
    notches.slice(1).map((step) => el("line.notch", { x1: at(step), x2: at(step), y1: 2, y2: 19 })),
    earlier > 0 && label("", { x: 0, y: 34 }, "earlier runs"),
    round > 0 && label("end", { x: at(end), y: 34 }, `this run, round ${round}`));
}

/** The items that are known without a gap, newest first. */
function knownSent({ sent, sent_count }) {
  const { items } = sentList;
  if (!items.size) return sent;
  sent.forEach((item, n) => items.set(sent_count - n, item));
  const known = [];
  for (let number = sent_count; items.has(number); number -= 1) known.push(items.get(number));
  return known;
}

async function loadOlderSent({ sent_count }, known) {
  const same = (a, b) => a.time === b.time && a.what === b.what && a.round === b.round;
  try {
    const skip = Math.max(0, known.length - 1);
    const older = await getJson("sent", [["skip", skip], ...runParameters(chosenRuns())]);
    // More may have left since the last status, so the oldest known item says where the answer joins the list.
    const start = known.length ? older.findIndex((item) => same(item, known.at(-1))) + 1 : 0;
    [...known, ...older.slice(start)].forEach((item, n) => sentList.items.set(sent_count - n, item));
    sentList.error = older.length > start ? "" : "This node has not kept the older ones.";
  } catch (error) {
    sentList.error = error.message;
  }
  render();
}

/** Until a node has told its name, messages to it are recorded under the start of its id. */
function recipientsOf({ to, recipients }, { coordinator, members }) {
  const named = (name) => [coordinator, ...members].find((each) => each?.id.slice(0, 10) === name)?.name ?? name;
  const names = to.slice(0, 3).map((name) => shortName(named(name)));
  const more = recipients > names.length ? ` and ${grouped(recipients - names.length)} more` : "";
  return el("span", { title: to.join(", ") }, names.join(", ") + more);
}

function sentDetails(status) {
  const { privacy } = status;
  const known = knownSent(privacy);
  const older = privacy.sent_count - known.length;
  const columns = ["left at", "round", "what", "to", "size", ...(privacy.budget ? ["budget after it"] : [])];
  const rows = known.map((item) => [
    clock(status, item.time, { seconds: true }), item.round || "", item.what, recipientsOf(item, status),
    byteSize(item.bytes), item.epsilon?.toFixed(2) ?? "not known",
  ].slice(0, columns.length));
  const since = privacy.sent_since === null ? "" : `, back to ${clock(status, privacy.sent_since)}`;
  const onclick = () => loadOlderSent(privacy, known);
  return el("details", {},
    el("summary.note", {}, `All that was sent, one by one (${grouped(privacy.sent_count)})`),
    scrolling("What has left this host", table(columns, rows, [2, 3])),
    older > 0 && el("button.more.note", { onclick }, `${grouped(older)} more${since}`),
    el("p.note", { role: "status" }, sentList.error));
}
