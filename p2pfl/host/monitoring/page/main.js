// Follows the node, and shows the view that the address asks for: #now, #runs, or #run=NAME&run=OTHER.

const LOST_AFTER_MS = 6000; // the node sends its status each second
const RECONNECT_AFTER_MS = 20000; // a connection over a cut cable never reports an error
const REREAD_AFTER_MS = 2000; // a node saves its status at this pace

const page = document.getElementById("page");
const live = { status: null, lost: false, offered: true, source: null, heardAt: 0, dialledAt: 0, news: "" };
let stored = {}; // the `answer` about stored runs, or an `error`
let offersRuns = false; // the node of a group has no stored runs, but `p2pfl view` of its folder has
let headline = { key: "", height: 0 };

const chosenRuns = () => new URLSearchParams(location.hash.slice(1)).getAll("run");
const runParameters = (names) => names.map((name) => ["run", name]);
const showsRuns = () => location.hash.startsWith("#run") || !live.offered;
const plainSentence = ({ sentence }) => sentence.map((phrase) => phrase.text).join("");

/** Routes are below the path of the page, which a proxy may have changed. */
function routeUrl(route, parameters = []) {
  const url = new URL(location.href);
  const token = url.searchParams.get("token");
  url.pathname = `${url.pathname.replace(/\/$/, "")}/${route}`;
  url.search = new URLSearchParams(token ? [...parameters, ["token", token]] : parameters);
  return url;
}

async function getJson(route, parameters) {
  const response = await fetch(routeUrl(route, parameters)).catch(() => null);
  if (!response) throw new Error("This node does not answer. If it has ended, p2pfl view shows its runs.");
  if (!response.ok) throw new Error((await response.text()).slice(0, 300) || `The answer is ${response.status}.`);
  return response.json();
}

function connect() {
  live.source?.close();
  live.dialledAt = performance.now();
  live.source = new EventSource(routeUrl("events"));
  live.source.onmessage = (event) => {
    Object.assign(live, { status: JSON.parse(event.data), lost: false, heardAt: performance.now() });
    showNews();
  };
  live.source.onerror = async () => {
    live.source.close(); // `watchNode` tries again
    const answer = live.status ? null : await fetch(routeUrl("events"), { method: "HEAD" }).catch(() => null);
    if (![403, 404].includes(answer?.status)) return;
    live.offered = false; // `p2pfl view` has stored runs only; another user gets the reason in their place
    if (stored.answer) render();
    else navigate();
  };
}

function watchNode() {
  if (!live.offered) return;
  const now = performance.now();
  const stuck = now - Math.max(live.heardAt, live.dialledAt) > RECONNECT_AFTER_MS;
  if (stuck || live.source.readyState === EventSource.CLOSED) connect();
  if (!live.lost && now - live.heardAt > LOST_AFTER_MS && !(live.status && hasEnded(live.status))) {
    live.lost = true;
    showNews();
  }
}

/** Screen readers hear the sentence when the state or the missing nodes change, not in each round. */
function showNews() {
  if (showsRuns()) return;
  render();
  const { state, members = [], coordinator } = live.status ?? {};
  const missing = [...members, coordinator].filter((member) => member && isMissing(member));
  const seats = [...missing, ...members.filter((member) => member.left_out)].map((member) => member.seat);
  const news = JSON.stringify([live.lost, state, seats, live.status?.peers?.leader]);
  if (news !== live.news) speak(page.querySelector("h1").textContent);
  live.news = news;
}

async function navigate() {
  const asked = (stored = {});
  history.replaceState(chosenNumber, ""); // each view begins without a state
  Object.assign(sentList, { items: new Map(), error: "" });
  render();
  if (!showsRuns()) return;
  await readRuns(asked);
  speak(page.querySelector("h1").textContent);
}

/** Asks again while the page shows one run that has not finished, since its node may be running or come back. */
async function readRuns(asked) {
  if (asked !== stored) return; // the reader has gone to another view
  try {
    Object.assign(asked, { answer: await getJson("runs", runParameters(chosenRuns())), error: "" });
  } catch (error) {
    asked.error = error.message;
  }
  render();
  if (asked.answer?.status && asked.answer.status.state !== "finished") setTimeout(readRuns, REREAD_AFTER_MS, asked);
}

async function lookForRuns() {
  const answer = await fetch(routeUrl("runs"), { method: "HEAD" }).catch(() => null);
  offersRuns = answer?.status === 405; // a route that exists refuses this method
  render();
}

function messageView(text, detail = "") {
  return { sentence: [{ text }], detail };
}

function nowView(width) {
  const { status, lost } = live;
  const again = "The page tries again by itself.";
  if (!status) return lost ? messageView("No answer from this node.", again) : messageView("Asking this node…");
  if (!lost) return runView(status, width);
  const silence = `No answer from this node since ${clock(status, status.time)}.`;
  return { ...runView(status, width), ...messageView(silence, `What you see is from then. ${again}`), lost };
}

function runsView(width) {
  const { answer, error } = stored;
  if (error) return messageView("The runs cannot be shown", error);
  if (!answer) return messageView("Reading the runs…");
  if (answer.comparison) return comparisonView([answer.comparison, ...answer.others], width);
  return answer.status ? runView({ ...answer.status, metrics: answer.curves }, width) : listView(answer);
}

function frame({ title, about, sentence, detail, body, footnote, lost }) {
  const link = (href, text, current) => el("a", { key: href, href, "aria-current": current ? "page" : null }, text);
  const server = live.offered ? "This node" : "This host";
  return [
    el("header", {},
      el("strong", {}, title || "p2pfl"),
      el("p", {}, about),
      (offersRuns || !live.status?.group) &&
        el("nav.tabs", {}, live.offered && link("#now", "Now", !showsRuns()), link("#runs", "Runs", showsRuns()))),
    el("main", { class: lost && "lost" },
      el("div.headline", {},
        el("h1", {}, sentence.map(({ text, urgent }) => (urgent ? el("bdi.urgent", {}, text) : text))),
        el("p.detail", {}, detail)),
      body),
    el("footer", {},
      el("p", {}, footnote),
      el("p", {}, `p2pfl. ${server} serves the page itself; it loads nothing from elsewhere.`)),
  ];
}

/** A sentence that needs one line less than the last must not make the pictures jump. */
function keepHeadlineHeight(width) {
  const element = page.querySelector(".headline");
  const key = `${width} ${location.hash} ${live.status?.state} ${live.lost}`;
  element.style.minHeight = `${key === headline.key ? headline.height : 0}px`;
  headline = { key, height: element.getBoundingClientRect().height };
}

function render() {
  const width = Math.floor(page.getBoundingClientRect().width);
  const view = showsRuns() ? runsView(width) : nowView(width);
  patch(page, frame(view));
  keepHeadlineHeight(width);
  document.title = `${plainSentence(view)} · ${view.title || "p2pfl"}`;
}

addEventListener("hashchange", navigate);
addEventListener("resize", render);
setInterval(watchNode, 2000);
connect();
navigate();
lookForRuns();
