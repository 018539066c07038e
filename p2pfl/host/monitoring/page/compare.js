// The views under "Runs": the list of stored runs, and the comparison of several. See stored_runs.py for their data.

const MOST_CLIENT_ROWS = 16;
const UNNAMED = "_"; // the folder of a run to which a star or a ring has given no name
const ticked = new Set(); // the names of the runs to compare
let comparedBy = "round";

function runsLink(names, text) {
  return el("a", { href: `#${new URLSearchParams(runParameters(names))}`, title: names.join(", ") }, text);
}

function listView({ runs }) {
  const tick = (name) => el("input", {
    type: "checkbox", "aria-label": `Compare ${name}`, checked: ticked.has(name),
    onchange: () => {
      if (!ticked.delete(name)) ticked.add(name);
      render();
    },
  });
  if (!runs.length) return messageView("No run is stored yet", "A run appears here after its first round.");
  const rows = runs.map(({ name, algorithm, state, when, rounds, result, label }) =>
    [[tick(name), runsLink([name], label || (name === UNNAMED ? "without a name" : name))], algorithm, state, when, state && grouped(rounds), result]);
  const chosen = runs.map((run) => run.name).filter((name) => ticked.has(name));
  return {
    title: "Runs",
    sentence: [{ text: `${runs.length === 1 ? "One run is" : `${grouped(runs.length)} runs are`} listed` }],
    detail: chosen.length > 1 ? runsLink(chosen, `Compare these ${chosen.length}`) : "Open one, or tick two or more.",
    body: scrolling("Runs", table(["run", "algorithm", "state", "last round at", "rounds", "result"], rows, [1, 2, 3])),
  };
}

/** `comparisons`: the same runs by one or several metrics. */
function comparisonView(comparisons, width) {
  const choices = comparisons.map((each) => ({ ...each, key: each.metric, label: cutChoice(each.metric) }));
  const [comparison, chooser] = chosenOf(choices);
  const { title, about, sentence, detail, runs, clients, columns, notes, warnings, jobs, row_title } = comparison;
  const [left, right] = clients.length ? columnWidths(width, 630 / 1120) : [width];
  const rows = runs.map((run, n) => [
    [el("svg.key", { "aria-hidden": true }, runCurve(run, [{ x: 0, y: 6 }, { x: 30, y: 6 }])),
      run.folder ? runsLink([run.folder], run.name) : run.name],
    ...columns.map(({ cells, best }) => (best.includes(n) ? el("strong", {}, cells[n]) : cells[n])),
  ]);
  return {
    title, about, detail,
    sentence: [{ text: sentence }],
    footnote: columns.some(({ best }) => best.length) && `Bold is the ${runs.length > 2 ? "best" : "better one"}.`,
    body: [
      verdictSection(warnings.map((text) => `WARNING: ${text}`), "Before you compare"),
      el("div.pictures", {}, curvesFigure(comparison, left, chooser), clients.length > 0 && clientsFigure(comparison, right)),
      scrolling("The runs in figures", table([row_title, ...columns.map((column) => column.title)], rows)),
      notes.map(simulationSection),
      jobs.map(({ title, lines }) => verdictSection(lines, title)),
    ],
  };
}

function runCurve({ colour, dashes }, points) {
  if (points.length === 1) return circle(`point.s${colour}`, points[0], 3);
  return el("g", { "stroke-dasharray": dashes || null }, line(`curve.s${colour}`, ...points));
}

function curvesFigure({ metric, runs, time_unit, jobs }, width, chooser) {
  const known = (field) => runs.every((run) => run.points.every((point) => point[field] !== null));
  const tabs = Object.entries({ round: "by round", seconds: "by time", megabytes: "by traffic" });
  const by = known(comparedBy) ? comparedBy : "round";
  const unit = { round: "round", seconds: time_unit, megabytes: "MB" }[by];
  const narrow = width < NARROW;
  const labelOf = (run) => (jobs.length ? run.name : run.label); // the names of jobs say only what differs
  const widths = runs.map((run) => textWidth(labelOf(run), "650 14px"));
  const room = narrow ? 0 : Math.min(width / 3, Math.max(...widths));
  const [right, bottom] = [width - room - 12, narrow ? 220 : 350];
  const points = runs.flatMap((run) => run.points);
  const up = axis(points.flatMap((point) => point.band ?? point.value), bottom, 10, 34);
  const left = Math.max(46, tickWidth(up));
  const across = axis([0, ...points.map((point) => point[by])], left, right, 56, by === "round" ? 1 : 0);
  const place = (point) => ({ x: across.at(point[by]), y: up.at(point.value) });
  const edge = (run, side) => run.points.map((point) => place({ ...point, value: point.band[side] }));
  const outline = (run) => [...edge(run, 0), ...edge(run, 1).reverse()];
  const measured = runs.filter((run) => run.points.length);
  const ends = separate(measured.map((run) => ({ run, y: place(run.points.at(-1)).y + 4, height: 18 })), bottom + 18);
  const valueAt = (run, at) => {
    const point = run.points.findLast((each) => each[by] <= at);
    return point && at <= run.points.at(-1)[by] ? metricValue(point.value) : "no value";
  };
  const marks = [...new Set(points.map((point) => point[by]))].sort((a, b) => a - b);
  const markName = (at) => (by === "round" ? `Round ${at}` : `${grouped(Number(at.toPrecision(3)))} ${unit}`);
  const choose = (field) => () => {
    comparedBy = field;
    render();
  };
  return figure({
    id: "curves", title: [capitalised(metric), chooser], width, height: bottom + 40,
    note: el("div.tabs", {}, tabs.filter(([field]) => known(field)).map(([field, name]) =>
      el("button", { "aria-pressed": field === by, onclick: choose(field) }, name))),
    summary: `${measured.map((run) => `${run.name} ends at ${metricValue(run.points.at(-1).value)}`).join("; ")}.`,
    shapes: [
      gridRows(up, left, right),
      across.ticks.map((tick) => label("middle", { x: across.at(tick), y: bottom + 20 }, across.format(tick))),
      label("middle", { x: (left + right) / 2, y: bottom + 37 }, unit),
      measured.map((run) => run.points[0].band && line(`band.s${run.colour}`, ...outline(run))),
      measured.map((run) => runCurve(run, run.points.map(place))),
      runs.map(({ reached, colour }) => reached && [
        line(`plumb.s${colour}`, place(reached), { x: place(reached).x, y: bottom }),
        circle(`point.hollow.s${colour}`, place(reached), 4.5),
      ]),
      !narrow && ends.map(({ run, y }) =>
        nameLabel(`run-name s${run.colour}`, { x: right + 12, y }, run.name, room, "650 14px", labelOf(run))),
    ],
    stops: marks.map((at) => ({
      key: at, x: across.at(at),
      text: () => `${markName(at)}: ${runs.map((run) => `${run.name} ${valueAt(run, at)}`).join(", ")}`,
    })),
    tables: [[[unit, ...runs.map((run) => run.name)],
      marks.map((at) => [markName(at), ...runs.map((run) => valueAt(run, at))])]],
  });
}

/** One row for each client, with a mark for each run. The worst served clients come first. */
function clientsFigure({ metric, runs, clients, detail }, width) {
  const shown = clients.slice(0, MOST_CLIENT_ROWS);
  const pitch = Math.min(width < NARROW ? 30 : 42, 340 / shown.length);
  const [left, bottom] = [96, 10 + pitch * shown.length];
  const across = axis(shown.flatMap((client) => client.values), left, width - 14, 56);
  const place = (value, row) => ({ x: across.at(value), y: 10 + pitch * (row + 0.5) });
  const valuesOf = ({ values }) => values.map((value, n) => `${runs[n].name} ${metricValue(value)}`).join(", ");
  const rest = clients.length - shown.length;
  return figure({
    id: "clients", title: "How well each client is served", width, height: bottom + 40, summary: detail,
    note: [`${capitalised(metric.replace("client_", ""))} on its own examples in the end:`, runs.map((run, n) =>
      [n ? ", " : " ", el(`span.s${run.colour}`, {}, n % 2 ? "○" : "●"), `\u00a0${run.label}`])],
    shapes: [
      across.ticks.map((tick) => [
        line("grid", { x: across.at(tick), y: 10 }, { x: across.at(tick), y: bottom }),
        label("middle", { x: across.at(tick), y: bottom + 20 }, across.format(tick)),
      ]),
      shown.map(({ name, values, gains }, row) => [
        nameLabel("", { x: 0, y: place(0, row).y + 4 }, name, left - 10, "12.5px"),
        line(gains ? "gain" : "gap", place(Math.min(...values), row), place(Math.max(...values), row)),
        values.map((value, n) =>
          circle(`point.s${runs[n].colour}${n % 2 ? ".hollow" : ""}`, place(value, row), n % 2 ? 5.5 : 4.8)).reverse(),
      ]),
      rest > 0 && label("", { x: 0, y: bottom + 37 }, `${grouped(rest)} more are served at least as well`),
    ],
    stops: shown.map((client, row) => ({
      key: row, ...place(client.values[0], row), text: () => `${client.name}: ${valuesOf(client)}`,
    })),
    tables: [[["client", metric], clients.map((client) => [client.name, valuesOf(client)])]],
  });
}
