// The picture "The peers": all on one circle, with none in the middle.

const isGone = (member) => isMissing(member) && member.link === "none";
const isLagging = (member) => member.slow || member.left_out || member.awaited;

/** What a peer does, in a few words; empty if there is nothing to say. */
function peerState(status, member) {
  if (member.note) return member.note;
  if (isGone(member)) return member.since === null ? "no link" : memberState(status, member);
  const lag = member.slow ? "slow" : member.left_out && "left out of the sums";
  return [member.leads && "leads", member.awaited && "awaited", lag, memberCarrier(member)].filter(Boolean).join(", ");
}

function drawPeers(status, canvas) {
  const { width, height, centre, polar } = canvas;
  const { members, peers } = status;
  const few = members.length <= MOST_NAMED;
  const named = members.filter((member) => few || member.own || peerState(status, member)).slice(0, MOST_NAMED);
  const longest = Math.max(100, ...named.map((member) => textWidth(shortName(memberName(member)))));
  const outer = width < NARROW ? width * 0.27 : clamp(width / 2 - longest, 120, height / 2 - 56);
  const r = clamp((2 * outer) / members.length, 1.5, 11);
  const turn = (member) => members.indexOf(member) / members.length;
  const places = new Map(members.map((member) => [member.seat, { ...polar(turn(member), outer), r }]));
  const alive = members.filter((member) => !isGone(member)).map((member) => places.get(member.seat));
  const links = few && alive.flatMap((from, n) => alive.slice(n + 1).map((to) => line("grid", from, to)));
  const mark = (member) => {
    const at = places.get(member.seat);
    if (isGone(member)) return cross(at, Math.min(r, 7));
    return circle(`peer${member.leads ? ".leader" : ""}${isLagging(member) ? ".lagging" : ""}`, at, r);
  };
  return {
    places,
    shapes: [
      circle("ring", centre, outer), el("g", {}, links), circle("hub", centre, Math.min(46, outer / 2)),
      el("g", {}, members.map(mark)),
      label("middle count small", { x: centre.x, y: centre.y + 4 }, grouped(peers.alive)),
      label("middle", { x: centre.x, y: centre.y + 21 }, `of ${grouped(members.length)} alive`),
      starLabels(status, canvas, named, (member) => polar(turn(member), outer + r + 9)),
    ],
    note: "Every peer links to every other. The filled one leads for now.",
  };
}
