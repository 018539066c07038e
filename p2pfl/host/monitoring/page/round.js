// The picture "This round": each dot is an update on its way from a node to the middle.
// A drawing returns its `shapes`, a `note` that explains them, and the `places` of the members by seat.

const MOST_NAMED = 24;

const hasUpdate = (member) => ["training", "sending", "here"].includes(member.state);
const isMissing = (member) => member.state === "missing";
const covers = (ranges, round) => ranges.some(([first, last]) => first <= round && round <= last);
const leftAfterRound = (status, member) => isMissing(member) && covers(member.took_part, status.round);
const arrivedShare = ({ state, progress }) => ({ here: 1, sending: clamp(progress ?? 0, 0, 1) })[state] ?? 0;

/** The members in the order of the circle. A relayed one follows its carrier, so that its wire passes no other. */
function aroundCircle(members) {
  const place = (member) => (member.link === "relayed" ? (member.carrier_seat ?? member.seat) + 0.5 : member.seat);
  return [...members].sort((a, b) => place(a) - place(b));
}

function roundFigure(status, width) {
  const members = aroundCircle(status.members);
  const height = Math.min(width, 440);
  const centre = { x: width / 2, y: height / 2 };
  const polar = (turn, radius) => ({
    x: centre.x + radius * Math.sin(2 * Math.PI * turn),
    y: centre.y - radius * Math.cos(2 * Math.PI * turn),
  });
  const { shapes, note, places } = drawingFor(status)(status, { width, height, centre, polar });
  const total = sum(members.map((member) => member.weight ?? 0));
  const facts = (member) => memberFacts(status, member, total);
  const missingFirst = [...members].sort((a, b) => isMissing(b) - isMissing(a));
  return figure({
    id: "round", title: status.peers ? "The peers" : "This round", note, width, height, shapes,
    summary: status.round_text || "No round has begun.",
    stops: members.map((member) => ({
      key: member.seat, ...places.get(member.seat), text: () => `${memberName(member)}: ${facts(member)}`,
    })),
    tables: [[status.peers ? ["peer", "its state"] : ["node", "its update"], missingFirst.map((member) => [memberName(member), facts(member)])]],
  });
}

function drawingFor({ view, members, peers }) {
  if (peers) return drawPeers;
  if (view === "client") return drawStar;
  if (members.some((member) => member.distance > 1)) return drawTree;
  return members.length > MOST_NAMED ? drawCrowd : drawStar;
}

function memberFacts(status, member, totalWeight) {
  if (status.peers) return peerState(status, member) || "alive";
  const far = status.view === "gossip" && member.distance > 1;
  const weighed = member.weight > 0 && status.view !== "client";
  return [
    far && `${member.distance} rounds away`,
    !(far && member.state === "unknown") && memberState(status, member),
    memberCarrier(member),
    weighed && `${percent(member.weight / totalWeight)} of the weight of these nodes`,
  ].filter(Boolean).join(", ");
}

/** A function that gives the radius of a member's dot. The area is in proportion to the weight. */
function dotRadii(members, largest) {
  const heaviest = Math.max(0, ...members.map((member) => member.weight ?? 0));
  const share = ({ weight }) => (weight === null || !heaviest ? 0.8 : Math.sqrt(weight / heaviest));
  return (member) => Math.max(Math.min(3, largest), largest * share(member));
}

/** Each round has new dots, so that none ever moves backwards. */
function updateDot(status, member, { x, y }, r) {
  const style = { transform: `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px)` };
  return el("circle.dot", { key: `${status.round} ${member.seat}`, class: member.state, r, style });
}

/** The wire of a member. It is strong as far as the update has come. */
function memberWire(member, from, to) {
  if (isMissing(member)) return line("wire.broken", from, to);
  if (member.state === "unknown") return null;
  return [line("grid", from, to), line("wire", from, between(from, to, arrivedShare(member)))];
}

/** Counts the updates that are here, and before the start the nodes. */
function middleCount(status, { x, y }, room) {
  const near = status.members.filter((member) => member.distance === 1);
  const linked = near.filter((member) => member.link !== "none");
  const gone = near.filter((member) => leftAfterRound(status, member)); // they are crosses, and have no dot
  const dots = Math.max(0, status.here - gone.length);
  const [here, expected] = status.state === "starting" ? [linked.length, near.length] : [dots, status.expected];
  if (!expected) return label("middle", { x, y: y + 4 }, status.round ? "" : "no round yet");
  const verb = status.state === "starting" ? ` ${here === 1 ? "is" : "are"} here` : " came in";
  const words = room >= 60 && status.members.length <= MOST_NAMED ? verb : "";
  const small = room < 44 || expected > 999;
  return [
    label(`middle count${small ? " small" : ""}`, { x, y: y + (small ? 4 : 8) }, grouped(here)),
    label("middle", { x, y: y + (small ? 20 : 27) }, `of ${grouped(expected)}${words}`),
  ];
}

function middleCoordinator(status, { x, y }, room) {
  const { coordinator } = status;
  const gone = coordinator && isMissing(coordinator);
  const note = coordinator && (gone ? memberState(status, coordinator) : memberCarrier(coordinator));
  return [
    gone && cross({ x, y: y - 30 }, 6),
    nameLabel(`middle value${gone ? " urgent" : ""}`, { x, y }, coordinator?.name ?? "not known", 2 * room, "650 16px"),
    nameLabel("middle", { x, y: y + 19 }, note || "coordinator", 2 * room, "12.5px"),
  ];
}

/** Nodes on a circle, each with a wire to the middle. */
function drawStar(status, canvas) {
  const members = aroundCircle(status.members);
  const { width, height, centre, polar } = canvas;
  const client = status.view === "client";
  const named = client ? members.filter((member) => member.own) : members;
  const longest = Math.max(80, ...named.map((member) => textWidth(shortName(memberName(member)))));
  const outer = width < NARROW ? width * 0.34 : clamp(width / 2 - longest, 140, height / 2 - 44);
  const inner = Math.max(58, outer * 0.47);
  const largest = Math.min(outer / 10, (Math.PI * inner) / named.length - 0.5);
  const radius = dotRadii(named, largest);
  const shift = members.length > 12 ? 0.5 : 0; // many names need the top and the bottom for both sides
  const turns = new Map(members.map((member, n) => [member.seat, (n + shift) / members.length]));
  const carried = new Map(); // the number of relayed updates that queue on a wire
  const [wires, nodes, dots, places] = [[], [], [], new Map()];
  for (const member of members) {
    const turn = turns.get(member.seat);
    const home = polar(turn, outer);
    let at = between(home, polar(turn, client ? inner + radius(member) : inner), arrivedShare(member));
    if (member.link === "relayed" && turns.has(member.carrier_seat) && !isMissing(member)) {
      const via = turns.get(member.carrier_seat);
      carried.set(via, (carried.get(via) ?? 0) + 1);
      const end = Math.min(outer, inner + 1.8 * largest * carried.get(via));
      const d = `M${xy(home)}A${outer} ${outer} 0 0 ${Number((via - turn + 1) % 1 < 0.5)} ${xy(polar(via, outer))}`;
      wires.push(el("path.wire.relayed", { d }));
      if (arrivedShare(member)) at = between(polar(via, outer), polar(via, end), arrivedShare(member));
    } else if (!client || member.own) wires.push(memberWire(member, home, polar(turn, inner)));
    const size = member.own ? 5 : clamp((2 * outer) / members.length, 0.5, 5);
    const active = hasUpdate(member) || member.own || member.link !== "none";
    nodes.push(isMissing(member) ? cross(home, 6) : circle(active ? "node" : "node.quiet", home, size));
    if (hasUpdate(member)) dots.push(updateDot(status, member, at, radius(member)));
    places.set(member.seat, { ...home, r: hasUpdate(member) && !arrivedShare(member) ? radius(member) : 6 });
  }
  const middle = client ? middleCoordinator(status, centre, inner - 5) : middleCount(status, centre, inner - largest);
  const names = starLabels(status, canvas, named, (member) => polar(turns.get(member.seat), outer + largest + 4));
  return {
    places,
    shapes: [circle("ring", centre, outer), circle("ring", centre, inner), el("g", {}, wires, nodes), el("g", {}, dots),
      middle, names],
    note: client
      ? "This node sends its update to the server. It does not see the others' updates."
      : "A dot is an update on its way in. The larger, the more it counts.",
  };
}

/** The names around the circle. A phone has room only for those of missing and relayed nodes. */
function starLabels(status, { width, height, centre }, members, placeOf) {
  const narrow = width < NARROW;
  const unusual = (member) => isMissing(member) || member.link === "relayed"
    || (status.peers && (members.length <= 8 || member.leads || isLagging(member)));
  const labels = members.filter((member) => !narrow || unusual(member)).map((member) => {
    const { x, y } = placeOf(member);
    const side = Math.abs(x - centre.x) < 1 ? "middle" : x < centre.x ? "end" : "start";
    const busy = ["training", "sending", "missing"].includes(member.state);
    const told = narrow ? member.link === "relayed" : members.length <= 16 || unusual(member);
    const note = status.peers ? peerState(status, member)
      : told && (memberCarrier(member) || (busy && memberState(status, member)));
    const lift = note && y < centre.y ? (28 * (centre.y - y)) / height : 0; // keeps the second line off the dot
    return { member, side, note, x, y: y + 3 + (16 * (y - centre.y)) / height - lift, height: note ? 29 : 14 };
  });
  for (const side of ["start", "end"]) separate(labels.filter((each) => each.side === side), height + 14);
  return labels.map(({ member, side, note, x, y }) => {
    const room = { start: width - x, end: x, middle: 140 }[side] + (narrow ? 14 : 22); // with the page's margin
    const forms = note ? [note, note.replace(/^sending, | for/, "").replace(/^through/, "via")] : [];
    const fitting = forms.find((form) => textWidth(form, "12.5px") <= room) ?? (!narrow && forms.at(-1));
    return [
      nameLabel(`${side} ${isMissing(member) ? "urgent" : "name"}`, { x, y }, memberName(member), room),
      fitting && nameLabel(side, { x, y: y + 15 }, fitting, room, "12.5px"),
    ];
  });
}
