// "This round" for nodes that do not fit on one circle: a crowd of clients, or the tree of gossip and hierarchies.

const MOST_LINKED = 100;
const WIDEST_FAN = 0.3; // of a turn; the wires of a wider branch would cross the middle
const GOLDEN_TURN = (3 - Math.sqrt(5)) / 2; // spreads any range of seats evenly around the circle
const arrivals = { round: null, order: new Map() }; // a dot keeps its place in the middle during a round

function arrivalOrder({ round, members }) {
  const here = new Set(members.filter((member) => member.state === "here").map((member) => member.seat));
  const { order } = arrivals;
  if (arrivals.round !== round || [...order.keys()].some((seat) => !here.has(seat))) order.clear();
  arrivals.round = round;
  for (const seat of here) if (!order.has(seat)) order.set(seat, order.size);
  return order;
}

/** A function that moves a direction to the next of `count` even ones that is free, as long as there is one. */
function freeTurns(count) {
  const taken = new Set();
  return (turn) => {
    let slot = Math.round(turn * count) % count;
    while (taken.size < count && taken.has(slot)) slot = (slot + 1) % count;
    taken.add(slot);
    return slot / count;
  };
}

/** Updates that are here fill rows around the middle. The others wait outside, and crosses are outermost. */
function drawCrowd(status, { height, centre, polar }) {
  const { members } = status;
  const [inner, filled, outer, rim] = [0.15, 0.33, 0.45, 0.485].map((share) => share * height);
  const pitch = Math.min(height / 26, Math.sqrt((Math.PI * (filled ** 2 - inner ** 2)) / members.length));
  const slots = [];
  for (let radius = inner; slots.length < members.length; radius += pitch) {
    const count = Math.floor((2 * Math.PI * radius) / pitch);
    slots.push(...sequence(0, count - 1).map((n) => polar(n / count, radius)));
  }
  const order = arrivalOrder(status);
  const band = (0.8 * members.length * pitch ** 2) / (2 * Math.PI * outer);
  const onRim = freeTurns(Math.floor((2 * Math.PI * rim) / 15));
  const waiting = linear(0, members.length, outer - band, outer);
  const places = new Map();
  const marks = members.map((member, n) => {
    const turn = band < pitch / 2 ? n / members.length : n * GOLDEN_TURN;
    const home = isMissing(member) ? polar(onRim(turn), rim) : polar(turn, waiting(n));
    const at = slots[order.get(member.seat)] ?? between(home, polar(turn, filled + pitch), arrivedShare(member));
    places.set(member.seat, { ...at, r: pitch / 2 });
    if (isMissing(member)) return cross(at, 4);
    if (!hasUpdate(member)) return circle("node.quiet", at, pitch * 0.2);
    return updateDot(status, member, at, pitch * (member.state === "here" ? 0.37 : 0.28));
  });
  return {
    places,
    shapes: [el("g.crowd", {}, marks), middleCount(status, centre, inner - pitch)],
    note: "A dot is an update: in the middle it is here, outside it is being made.",
  };
}

/** The direction of each member by seat, as a share of a turn. Each branch gets room by its number of leaves. */
function treeTurns(members, gap) {
  const branches = new Map(members.map((member) => [member.seat, { member, children: [] }]));
  const root = { children: [] };
  for (const branch of branches.values()) {
    const parent = branches.get(branch.member.parent);
    (parent && parent.member.distance < branch.member.distance ? parent : root).children.push(branch);
  }
  const measure = (branch) => (branch.leaves = sum(branch.children.map(measure)) || 1);
  const fairShare = measure(root) / root.children.length;
  for (const branch of root.children) branch.leaves += fairShare / 2; // a neighbour without followers needs room too
  const turns = new Map();
  const divide = ({ children }, start, room) => {
    const unit = room / sum(children.map((child) => child.leaves));
    for (const child of children) {
      const [turn, fan] = [start + (unit * child.leaves) / 2, Math.min(unit * child.leaves, WIDEST_FAN)];
      turns.set(child.member.seat, turn);
      divide(child, turn - fan / 2, fan);
      start += unit * child.leaves;
    }
  };
  divide(root, gap / 2, 1 - gap);
  return turns;
}

/** One circle for each step away from the middle. An update stops at the next node on its way. */
function drawTree(status, { width, height, centre, polar }) {
  const { members } = status;
  const gossip = status.view === "gossip";
  const [named, linked] = [members.length <= MOST_NAMED, members.length <= MOST_LINKED];
  const depth = Math.max(...members.map((member) => member.distance));
  const [inner, outer] = [height * 0.135, height / 2 - (named ? 26 : 6)];
  const ring = linear(1, depth, inner + (outer - inner) / Math.min(depth, 3.6), outer);
  const turns = treeTurns(members, gossip ? 0.06 : 0);
  const near = members.filter((member) => member.distance <= 1);
  const radius = dotRadii(near, clamp((2 * inner) / near.length, 2, height / 35));
  const size = linked ? clamp((ring(2) - ring(1)) / 2.5, 1.5, 4) : 2;
  const [wires, nodes, dots, names, places] = [[], [], [], [], new Map()];
  for (const member of members) {
    const [turn, far] = [turns.get(member.seat), member.distance > 1];
    const home = polar(turn, ring(Math.max(1, member.distance)));
    let end = far ? home : polar(turn, inner);
    if (!far) wires.push(memberWire(member, home, end));
    else if (turns.has(member.parent)) {
      const [via, bend] = [turns.get(member.parent), ring(member.distance - 0.5)];
      const parent = polar(via, ring(member.distance - 1));
      const way = gossip ? `C${xy(polar(turn, bend))} ${xy(polar(via, bend))} ` : "L";
      if (linked) wires.push(el("path.wire.far", { d: `M${xy(home)}${way}${xy(parent)}` }));
      end = between(home, parent, 0.72);
    }
    nodes.push(isMissing(member) ? cross(home, far ? 4 : 6) : circle("node", home, far ? size : size + 1));
    const r = far ? size * 1.5 : radius(member);
    const moving = hasUpdate(member) && !(far && gossip);
    if (moving) dots.push(updateDot(status, member, between(home, end, arrivedShare(member)), r));
    if (isMissing(member) ? named || !far : named && width >= NARROW && (!far || depth <= 3)) {
      const at = { x: home.x, y: home.y + (home.y > centre.y + 1 ? r + 14 : -r - 5) };
      names.push(nameLabel(`middle halo ${isMissing(member) ? "urgent" : far ? "" : "name"}`, at, member.name, 84));
    }
    places.set(member.seat, { ...home, r });
  }
  const rings = sequence(1, depth, Math.ceil(depth / 6)).map((n) => [
    circle("ring", centre, ring(n)),
    gossip && label("middle small halo", polar(0, ring(n) - 4), n === 1 ? "1 round" : n),
  ]);
  return {
    places,
    shapes: [circle("ring", centre, inner), rings, el("g", { class: !linked && "crowd" }, wires, nodes),
      el("g", {}, dots), middleCount(status, centre, inner - 12), names],
    note: gossip
      ? "Neighbours send their models. Each circle is one round further away."
      : "A dot is an update. Clients send theirs to an edge server, which sends one for all.",
  };
}
