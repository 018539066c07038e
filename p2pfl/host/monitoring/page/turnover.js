// The section of an open course: who has come and gone, and how well the graph mixes.

function turnoverSection(status) {
  const { turnover, spectral_gap: gap } = status;
  if (!turnover) return null;
  const answer = (title, value, note) => el("div", {}, el("h2", {}, title), el("p.answer", {}, value), el("p.note", {}, note));
  const row = ({ time, round, kind, text }) => el("li", {},
    el("span.note", {}, clock(status, time, { seconds: true })),
    el("span.note", {}, round ? `round ${grouped(round)}` : "at the start"),
    el("bdi", { class: kind === "lost" && "urgent" }, text));
  return el("section.turnover", {},
    el("div.summary", {},
      answer(capitalised(turnover.title), grouped(turnover.present), turnover.totals),
      gap !== null && answer("Spectral gap", metricValue(gap),
        "Of what was really mixed: near 1, models agree at once; near 0, they drift apart.")),
    el("div", {},
      el("h2", {}, "Latest changes"),
      turnover.changes.length ? el("ul", {}, turnover.changes.map(row)) : el("p.note", {}, "Nobody has joined yet.")));
}
