// The picture "The run so far": the metric above, who took part below, on one axis of rounds.

const ROW_HEIGHT = 13;
const MOST_ABSENT = 8;
const ROW_FONT = "650 11.5px";

const hasEnded = (status) => ["finished", "stopped"].includes(status.state);
const roundWord = (status) => status.group?.unit ?? "round";
const roundsMissed = (member) => sum(member.missed.map(([first, last]) => last - first + 1));

function historyFigure(whole, width) {
  const [status, chooser] = withChosenCurve(whole);
  const members = followedMembers(status);
  const many = members.length > MOST_NAMED;
  const rows = many ? absentRows(members) : members;
  const room = ROW_HEIGHT * (many ? MOST_ABSENT + 1 : rows.length); // fixed, so that nothing jumps
  const longest = Math.max(0, ...members.slice(-50).map((each) => textWidth(shortName(memberName(each)), ROW_FONT)));
  const bottom = width < NARROW ? 180 : clamp(380 - room, 190, 290);
  const ticks = status.isPooled ? tickWidth(axis(status.curve.map((point) => point.value), bottom, 14, 32)) : 0;
  const left = clamp(Math.max(longest + 10, ticks), 56, width / 4);
  const rounds = Math.max(status.rounds ?? (hasEnded(status) ? 1 : roundStep(status.round + 10)), status.round, 1);
  const right = width - (hasEnded(status) && width > 600 ? 130 : 4);
  const plot = { width, left, right, bottom, rounds, x: linear(0.5, rounds + 0.5, left, right) };
  const curve = status.curve.filter((point) => point.value !== null);
  const name = status.curve_title || capitalised(status.metric);
  const [last, empty] = [curve.at(-1), status.curve_note || "No value is known"];
  const axisY = bottom + 32 + (many ? ROW_HEIGHT * Math.max(1, rows.length) : room);
  return figure({
    id: "history", width, height: bottom + room + 42,
    title: [hasEnded(whole) ? "The whole run" : "The run so far", chooser],
    note: historyNote(status, name, members, curve),
    summary: last ? `${name}: ${metricValue(last.value)} after ${roundWord(status)} ${last.round}.` : empty,
    shapes: [
      metricCurve(status, curve, plot),
      !last && label("middle halo", { x: width / 2 + 20, y: bottom / 2 + 10 }, empty),
      rows.map((member, n) => memberRow(status, member, plot, bottom + 22 + n * ROW_HEIGHT)),
      many && !rows.length && label("", { x: left, y: bottom + 25 }, "Nobody has missed a round."),
      roundAxis(plot, axisY, roundWord(status)),
    ],
    stops: roundStops(status, members, curve, plot),
    tables: [
      [["round", status.metric], curve.map((point) => [point.round, pointText(point)]).reverse()],
      [["node", "took part in rounds", "missed rounds"],
        rows.map((member) => [memberName(member), roundRanges(member.took_part), roundRanges(member.missed)])],
    ],
  });
}

/** The members whose part in the rounds this node can see. */
function followedMembers(status) {
  if (status.peers || status.group) return status.members;
  if (status.view === "client") return status.members.filter((member) => member.own);
  const known = (member) => member.took_part.length || member.missed.length;
  const present = status.members.filter((member) => known(member) || (member.distance === 1 && !hasEnded(status)));
  if (!status.turnover) return present;
  const former = status.turnover.former.filter(known).map((member) => ({ ...member, former: true }));
  const since = (member) => member.took_part[0]?.[0] ?? status.round + 1;
  return [...(present.length + former.length > MOST_NAMED ? [] : former), ...present].sort((a, b) => since(a) - since(b));
}

/** The members that are missing or missed rounds, worst first. The last row stands for more of them. */
function absentRows(members) {
  const absent = members.filter((member) => isMissing(member) || member.missed.length);
  absent.sort((a, b) => isMissing(b) - isMissing(a) || roundsMissed(b) - roundsMissed(a));
  const unnamed = absent.splice(MOST_ABSENT);
  const rest = unnamed.some(isMissing) ? unnamed.filter(isMissing) : unnamed; // an orange row counts only the missing
  if (!rest.length) return absent;
  const missed = [];
  for (const [first, last] of rest.flatMap((member) => member.missed).sort((a, b) => a[0] - b[0])) {
    if (missed.length && first <= missed.at(-1)[1] + 1) missed.at(-1)[1] = Math.max(last, missed.at(-1)[1]);
    else missed.push([first, last]);
  }
  const state = rest.some(isMissing) ? "missing" : "unknown";
  return [...absent, { name: `${grouped(rest.length)} more`, state, took_part: [], missed }];
}

function historyNote(status, name, members, curve) {
  const spread = curve.some((point) => point.low !== null) && !name.includes("tenth");
  const ofView = { client: "when it took part", gossip: "which neighbours took part" }[status.view];
  const who = status.isPooled ? "who was counted" : (!status.peers && ofView) || "who took part";
  return [
    name,
    spread && "from the worst to the best served tenth",
    members.length > 0 && `and ${members.length > MOST_NAMED ? "who has missed rounds" : who}`,
  ].filter(Boolean).join(", ");
}

function pointText({ value, low, high }) {
  const spread = low !== null && high !== null ? ` (tenths: ${metricValue(low)} to ${metricValue(high)})` : "";
  return metricValue(value) + spread;
}

function roundStops(status, members, curve, plot) {
  const points = new Map(curve.map((point) => [point.round, point]));
  const rounds = status.round > 1000 ? [...points.keys()] : sequence(1, status.round);
  const text = (round) => {
    const present = members.filter((member) => covers(member.took_part, round)).length;
    const absent = members.filter((member) => covers(member.missed, round)).map(memberName);
    const facts = [
      points.has(round) && `${status.metric} ${pointText(points.get(round))}`,
      present > 0 && (status.view === "client" && !status.peers && !status.isPooled ? "this node took part" : `${grouped(present)} took part`),
      absent.length > 0 && `without ${absent.length > 3 ? `${grouped(absent.length)} nodes` : absent.join(", ")}`,
      points.get(round)?.without && `this number lacks ${points.get(round).without}`,
    ].filter(Boolean).join(", ");
    return `${capitalised(roundWord(status))} ${round}: ${facts || (round === status.round && !hasEnded(status) ? "going on" : "not known")}`;
  };
  return rounds.map((round) => ({ key: round, x: plot.x(round), text: () => text(round) }));
}

/** The curve, in the range between the tenths. Early values of the worst tenth may lie outside of the axis. */
function metricCurve(status, curve, plot) {
  const shown = status.group && !status.isPooled ? [0] : []; // the axis of seconds begins at 0
  const { width, left, right, bottom, x } = plot;
  const spread = curve.filter((point) => point.low !== null && point.high !== null);
  const values = [...shown, ...curve.map((point) => point.value), ...spread.map((point) => point.high)];
  const up = axis([...values, ...spread.slice(-3).map((point) => point.low)], bottom, 14, 32);
  const along = (points, field) => points.map((point) => ({ x: x(point.round), y: up.at(point[field]) }));
  return [
    gridRows(up, left, right),
    el("svg", { y: 14, width, height: bottom - 13, viewBox: `0 14 ${width} ${bottom - 13}` }, // clips its content
      line("range", ...along(spread, "high"), ...along(spread, "low").reverse()),
      line("lowest", ...along(spread, "low"))),
    curvePieces(curve, status.gaps ?? []).map((piece) => along(piece, "value"))
      .map((piece) => line("curve.s0", ...piece) || (curve.length > 1 && circle("point.s0", piece[0], 2))),
    status.isPooled && extremeLabels(curve, up, plot, roundWord(status)),
    curve.length > 0 && latestValues(curve.at(-1), up, plot),
  ];
}

/** Cuts a curve where it would cross a round within one of these ranges. */
function curvePieces(curve, gaps) {
  const crosses = (from, to) => gaps.some(([first, last]) => Math.max(first, from + 1) <= Math.min(last, to - 1));
  const pieces = [];
  curve.forEach((point, n) => {
    if (!n || crosses(curve[n - 1].round, point.round)) pieces.push([]);
    pieces.at(-1).push(point);
  });
  return pieces;
}

/** The latest values stand beside the end of the curve, or above and below it where there is no room. */
function latestValues({ round, value, low, high }, up, { width, bottom, x }) {
  const end = { x: x(round), y: up.at(value) };
  const placed = (kind, text, font, y, evade) => (end.x + 10 + textWidth(text, font) <= width
    ? { kind, text, x: end.x + 10, y, height: 16 }
    : { kind: `${kind} end`, text, x: width - 4, y: Math.max(10, y + evade), height: 16 });
  const labels = [placed("value", metricValue(value), "650 16px", end.y + 2, -12)];
  if (low !== null) {
    const text = `${metricValue(low)} ${low > high ? "highest" : "lowest"} tenth`;
    labels.push(placed("small", text, "11.5px", up.at(low) + 4, 14));
  }
  const texts = separate(labels, bottom + 14).map((each) => label(`halo ${each.kind}`, each, each.text));
  return [circle("now", end, 4), texts];
}

/** One mark for each round of a member. Rounds that are too close to tell apart melt into bars. */
function memberRow(status, member, { left, rounds, x }, y) {
  const pitch = x(2) - x(1);
  const half = clamp(pitch * 0.37, 0.75, 12);
  const bar = (kind, first, last = first) =>
    el(`rect.${kind}`, { x: x(first) - half, y: y - 3.5, width: x(last) - x(first) + 2 * half, height: 7, rx: 2 });
  const bars = ([first, last]) =>
    (pitch < 4 ? bar("past", first, last) : sequence(first, last).map((round) => bar("past", round)));
  const every = Math.ceil(6 / pitch);
  const open = !hasEnded(status) && !member.former;
  const current = open && status.round > 0;
  const ahead = open ? sequence(status.round + 1, rounds, every) : [];
  const awaited = status.round + Number(leftAfterRound(status, member));
  const kind = `end small${open && isMissing(member) ? " urgent" : ""}`;
  return el("g.row", {},
    nameLabel(kind, { x: left - 8, y: y + 4 }, memberName(member), left - 8, ROW_FONT),
    member.took_part.map(bars),
    member.missed.map((range) => sequence(...range, every).map((round) => cross({ x: x(round), y }, 2.8, false))),
    el("path.future", { d: ahead.map((round) => `M${xy({ x: x(round), y })}h0`).join("") }),
    current && isMissing(member) && awaited <= rounds && cross({ x: x(awaited), y }, 3),
    current && hasUpdate(member) && bar(member.state === "here" ? "now" : "awaited", status.round));
}

function roundAxis({ left, right, rounds, x }, y, word) {
  const step = Math.max(1, roundStep((rounds * 64) / (right - left)));
  const ticks = [...new Set([1, ...sequence(step, rounds, step)])];
  const kind = (round) => (round >= 1000 && x(round) > right - 16 ? "end" : "middle");
  return [
    label("end", { x: left - 10, y }, word),
    ticks.map((round) => label(kind(round), { x: x(round), y }, grouped(round))),
  ];
}
