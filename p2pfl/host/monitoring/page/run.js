// The view of one run, live or stored. A view has the parts that `frame` in main.js arranges.

let copied = null; // the command that was just chosen, and what became of it

function runView(status, width) {
  const [left, right] = columnWidths(width, 500 / 1120);
  const time = status.latest_time === null ? "" : `${clock(status, status.latest_time, { seconds: true })}\u2002 `;
  return {
    title: status.run || status.name,
    about: status.about,
    sentence: status.sentence,
    detail: status.detail,
    footnote: time + status.latest,
    body: [
      commandButton(status.command, "The others join with: "),
      status.troubles.length > 0 && el("ul.troubles", { "aria-label": "What to do" }, status.troubles.map(troubleRow)),
      !status.group && verdictSection(status.verdict),
      status.result ? resultSections(status.result) : el("div.pictures", {},
        hasEnded(status) ? historyFigure(status, width) : [roundFigure(status, left), historyFigure(status, right)]),
      status.group && simulationSection({ title: "Summary", lines: status.verdict }),
      turnoverSection(status),
      privacySection(status),
    ],
  };
}

function resultSections({ legend, notes, tables, figures }) {
  const drawn = (each) => (each.tag ? el(each.tag, each.attributes, each.children.map(drawn)) : each);
  const said = [...notes, legend].filter(Boolean).map((note) => el("li", {}, note));
  return [
    said.length > 0 && el("section.verdict", {}, el("h2", {}, "Notes"), el("ul", {}, said)),
    figures.map(drawn),
    tables.map(({ title, columns, rows }) =>
      el("section.statistics", { key: title }, el("h2", {}, title), scrolling(title, table(columns, rows)))),
  ];
}

function verdictSection(lines = [], title = "Verdict") {
  const row = (text) => el("li", { class: text.startsWith("WARNING: ") && "urgent" }, text);
  return lines.length > 0 && el("section.verdict", {}, el("h2", {}, title), el("ul", {}, lines.map(row)));
}

/** The summary of a simulated script, as the terminal has it. */
function simulationSection({ title, lines }) {
  const row = (text) => el("li", { class: text.startsWith(" ") && "row" }, text);
  return lines.length > 0 && el("section.verdict.rehearsal", {}, el("h2", {}, title), el("ul", {}, lines.map(row)));
}

function troubleRow({ key, kind, title, note, meaning, advice, command }) {
  const triangle = el("path.sign.urgent", { d: "M9 2 17 16H1ZM9 7v4m0 2.5v.1", "stroke-width": 1.7 });
  const sign = { missing: cross({ x: 9, y: 9 }, 5), warning: triangle }[kind];
  return el("li", { key, class: kind },
    el("svg", { width: 18, height: 18, "aria-hidden": true }, sign),
    el("div", {}, el("strong", {}, title), el("p.note", {}, note)),
    el("p.meaning", {}, meaning),
    el("div", {}, advice, commandButton(command)));
}

function commandButton(command, lead = "") {
  const onclick = (event) => copyCommand(command, event.currentTarget);
  return command && el("p.command", {}, lead,
    el("button", { title: "Copy this command", onclick }, el("code", {}, command)),
    el("span.note", { role: "status" }, copied?.command === command && copied.result));
}

async function copyCommand(command, button) {
  try {
    await navigator.clipboard.writeText(command);
    copied = { command, result: "copied" };
  } catch { // a page from another machine has that clipboard only with HTTPS
    getSelection().selectAllChildren(button);
    copied = { command, result: document.execCommand("copy") ? "copied" : "selected" };
  }
  render();
  setTimeout(() => {
    copied = null;
    render();
  }, 3000);
}
