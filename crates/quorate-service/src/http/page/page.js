// Reads events of one member at a time, keeps those of the last minutes, and shows them. Texts and elements that stay the
// same are left alone, so that people can select and use them.

/** Seconds that the charts show. */
const SPAN = 120;
/** Milliseconds without an event, or without a leader, after which the page continues with another member. */
const SILENCE_MAX = 4000;
/** Milliseconds for which the leader's last contact with a member counts as present. */
const CONTACT_MAX = 1500;
/** Milliseconds for which a write waits for a leader, by default. */
const ELECTION_MAX = 10000;
/** Number of entries in the list of events. */
const EVENTS_MAX = 30;
/** Alarms about the node that raises them. Others name the node that they are about. */
const OWN_ALARMS = ["no_leader", "no_space", "disk_hangs", "repairing", "damaged_state", "snapshot_failed", "certificate", "backup"];

/** What the charts show: one entry for each event of the server, the newest last. */
const samples = [];
/** What happened while the page was open, the newest first. */
const happened = [];
/** When each member responded for the last time, and its log at that time. */
const seen = new Map();
/** Where members serve clients. The page reads from the first; if that fails, from the next. */
let origins = [location.origin];
let failures = 0;
/** When the cluster lost its leader. */
let leaderless = null;
const opened = new Date();

const $ = (selector) => document.querySelector(selector);
const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en"));
const clock = (time) => new Date(time).toLocaleTimeString();

// Reading

async function main() {
  for (;;) {
    let problem;
    try {
      await follow(origins[0]);
    } catch (error) {
      problem = error.cause;
    }
    origins.push(origins.shift());
    failures++;
    if (failures < origins.length) continue;
    const newest = samples.at(-1);
    document.body.classList.toggle("old", newest !== undefined);
    say("#source", newest ? `Everything below is from ${clock(newest.at)}. Trying again…` : "Trying again…");
    tell(problem ? "Not ready" : "No member responds", problem ?? "Check that the nodes run, and the network to them.");
    await new Promise((resume) => setTimeout(resume, 500));
  }
}

/** Shows the events of one member until it stops sending them, or has no leader while others may have one. */
async function follow(origin) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MAX);
  const token = sessionStorage.getItem("token");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(`${origin}/v1/live`, { headers, signal: silence.signal, cache: "no-store" });
  if (response.status === 401) {
    clearTimeout(timer);
    tell("Access token needed", (await response.json()).error);
    await askForToken();
    return follow(origin);
  }
  if (!response.ok) throw new Error("refused", { cause: (await response.json()).error });
  const begun = Date.now();
  let text = "";
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    clearTimeout(timer);
    timer = setTimeout(() => silence.abort(), SILENCE_MAX);
    const events = (text + value).split("\n\n");
    text = events.pop();
    for (const event of events) show(JSON.parse(event.replace(/^data: /, "")), origin);
    if (leaderless !== null && Date.now() - Math.max(begun, leaderless) > SILENCE_MAX && origins.length > 1) {
      clearTimeout(timer);
      return reader.cancel();
    }
  }
}

function askForToken() {
  const form = $("#token");
  const field = form.token;
  form.hidden = false;
  field.oninput = () => field.setCustomValidity("");
  return new Promise((resume) => {
    form.onsubmit = (event) => {
      event.preventDefault();
      const token = field.value.trim().replace(/^["'“„`](.*)["'”“`]$/, "$1").trim();
      // A browser cannot send other characters in a header.
      if (!/^[\x21-\x7e]+$/.test(token)) {
        field.setCustomValidity("A token has only letters, digits and hyphens. Copy it again.");
        return field.reportValidity();
      }
      sessionStorage.setItem("token", token);
      form.reset();
      form.hidden = true;
      resume();
    };
  });
}

// Understanding

function show({ members, nodes: reports, quorum = { rule: "majority", attributes: {} } }, origin) {
  const at = Date.now();
  const nodes = reports.map((report) => report.status);
  const newest = nodes.reduce((newest, node) => (node.term > newest.term ? node : newest));
  const leader = nodes.find((node) => node.role === "leader" && node.term === newest.term)?.id ?? null;
  const known = members.members.map((member) => {
    const node = nodes.find((node) => node.id === member.id);
    return { ...member, node, role: roleOf(member, node), zone: quorum.attributes[member.id]?.zone };
  });
  for (const { id, node, last_contact_ms, matched } of known) {
    if (node) seen.set(id, { at, log: node.last_log });
    else if (!seen.has(id) && last_contact_ms !== null) seen.set(id, { at: at - last_contact_ms, log: matched });
  }
  const roles = new Map(known.map((member) => [member.id, member.role]));
  const sample = { at, leader, term: newest.term, roles, reports, quorum };
  // Events can follow each other quickly, so compare with one that is about a second older.
  const earlier = samples.findLast((earlier) => at - earlier.at > 900);
  for (const kind of ["writes", "reads"]) sample[kind] = earlier ? load(kind, earlier, sample) : {};
  note(sample);
  samples.push(sample);
  while (at - samples[0].at > (SPAN + 5) * 1000) samples.shift();

  const addresses = known.map((member) => member.member.client_addr).filter((address) => address !== "");
  const others = addresses.map((address) => `${location.protocol}//${address}`);
  origins = [...new Set([origin, ...others, location.origin])];
  failures = 0;

  draw(sample, known, nodes, members.joint, origin);
}

/** Adds what has changed since the last sample to the list of events. */
function note(sample) {
  const { at, leader, term, roles } = sample;
  const add = (text, detail = "") => happened.unshift({ at, text, detail });
  const last = samples.at(-1);
  if (!last) {
    leaderless = leader === null ? at : null;
    return;
  }
  for (const [id, role] of roles) {
    const before = last.roles.get(id);
    const start = (sample) => sample.reports.find((report) => report.status.id === id)?.status.incarnation;
    const earlier = samples.findLast((earlier) => start(earlier) !== undefined);
    if (before === undefined) add(`Node ${id} is a new member`);
    else if (role === "silent" && before !== "silent") add(`Node ${id} stopped responding`);
    else if (earlier && start(sample) > start(earlier)) add(`Node ${id} was restarted`);
    else if (role !== "silent" && before === "silent") add(`Node ${id} responds again`);
  }
  for (const id of last.roles.keys()) if (!roles.has(id)) add(`Node ${id} was removed`);

  const led = samples.findLast((earlier) => earlier.leader !== null);
  sample.elected = leader !== null && led !== undefined && term > led.term;
  if (leader === null && leaderless === null) {
    leaderless = at;
    add("The cluster has no leader");
  } else if (leader !== null && leaderless !== null) {
    const outage = ((at - leaderless) / 1000).toFixed(1);
    leaderless = null;
    add(`Node ${leader} leads after ${outage} s without a leader`, `term ${term}`);
  } else if (sample.elected) {
    const text = leader === led.leader ? "leads again" : `took over from node ${led.leader}`;
    add(`Node ${leader} ${text}`, `term ${term}`);
  }
  happened.splice(EVENTS_MAX);
}

/** The rate and the latencies of one kind of requests between two events, of all nodes together. */
function load(kind, earlier, sample) {
  const buckets = {};
  for (const report of sample.reports) {
    const before = earlier.reports.find((before) => before.status.id === report.status.id);
    // A node that was restarted counts from zero.
    if (before?.status.incarnation !== report.status.incarnation) continue;
    for (const [bound, count] of Object.entries(report[kind])) {
      buckets[bound] = (buckets[bound] ?? 0) + count - (before[kind][bound] ?? 0);
    }
  }
  const count = Object.values(buckets).reduce((sum, count) => sum + count, 0);
  const rate = (count * 1000) / (sample.at - earlier.at);
  return { rate, median: quantile(buckets, count * 0.5), most: quantile(buckets, count * 0.99) };
}

/** The latency in milliseconds that this number of requests did not exceed. */
function quantile(buckets, rank) {
  let lower = 0;
  // Object.entries returns numeric keys in ascending order.
  for (const [bound, count] of Object.entries(buckets)) {
    if (count > 0 && count >= rank) return (lower + ((bound - lower) * rank) / count) / 1000;
    rank -= count;
    lower = Number(bound);
  }
}

/** The role of a member, or "silent" if neither this node nor the leader heard from it. */
function roleOf(member, node) {
  if (node) return node.role;
  const heard = member.last_contact_ms !== null && member.last_contact_ms < CONTACT_MAX;
  return heard ? (member.kind === "voter" ? "follower" : "learner") : "silent";
}

// Drawing

function draw(sample, known, nodes, isJoint, origin) {
  document.body.classList.remove("old");
  say("#source", `Live from ${new URL(origin).host}`);
  const noCluster = `Bootstrap one with quorate init, or let node ${nodes[0].id} join one with quorate join.`;
  const [headline, summary] = known.length === 0 ? ["No cluster yet", noCluster] : verdict(sample, known, isJoint);
  tell(headline, summary);
  const alarms = alarmsOf(nodes);
  say("#advice", advice(headline, known, alarms));
  // A screen reader reads the list again when it changes.
  keep($("#alarms"), alarms, (text) => text, () => document.createElement("li"), say);
  const { writes, reads } = sample;
  const figures = [
    {
      name: "Requests",
      value: number(writes.rate),
      unit: "writes/s",
      details: [`${number(reads.rate)} read requests/s`],
      lines: [(sample) => sample.writes.rate, (sample) => sample.reads.rate],
      height: (rate, highest) => rate / highest,
      scale: (highest) => [[1, number(highest)]],
    },
    {
      name: "Latency",
      value: duration(writes.median),
      unit: "median write",
      details: [
        `99 % within ${duration(writes.most)}`,
        `Reads: ${duration(reads.median)} (99 %: ${duration(reads.most)})`,
      ],
      lines: [(sample) => sample.writes.median, (sample) => sample.writes.most],
      // From 0.1 ms to 10 s. Each tenfold is a fifth of the height, so that an outage does not flatten the rest.
      height: (ms) => Math.min(1, Math.max(0, Math.log10(ms * 10) / 5)),
      scale: () => [[1, "10 s"], [0.6, "100 ms"], [0.2, "1 ms"]],
    },
  ];
  keep($("#figures"), figures, ({ name }) => name, () => copy("#figure"), drawFigure);
  keep($("#members"), known, ({ id }) => id, () => copy("#member"), drawMember);
  const none = { at: opened, text: "Nothing has happened since you opened this page.", detail: "" };
  const events = happened.length > 0 ? happened : [none];
  keep($("#events ol"), events, ({ at, text }) => `${Number(at)} ${text}`, () => copy("#event"), drawEvent);
}

/** Whether the cluster works, and what it can bear. */
function verdict({ at, leader, term, quorum }, known, isJoint) {
  const voters = known.filter((member) => member.kind === "voter");
  const live = voters.filter((member) => member.role !== "silent" && member.role !== "stopped").length;
  const needed = Math.floor(voters.length / 2) + 1;
  const count = `${live} of ${voters.length} voters respond`;
  if (leader === null) {
    const since = `There has been no leader since ${clock(leaderless)}.`;
    // Members of earlier versions do not say whether they could elect one.
    if (quorum.could_elect ?? live >= needed) {
      return [at - leaderless < ELECTION_MAX ? "Writes wait" : "Writes fail", `${since} ${count}. They can elect one.`];
    }
    if (quorum.rule !== "majority") return ["Writes fail", `${since} ${count}. They are too few for the rule ${quorum.rule}.`];
    const next = live < needed ? `and ${needed} are needed. Start ${needed - live} more to get one` : "but too few of them can vote or lead";
    return ["Writes fail", `${since} ${count}, ${next}.`];
  }
  const leads = `Node ${leader} leads in term ${term}. ${count}`;
  if (quorum.can_commit === false) return ["Writes fail", `${leads}, but too few of them can store writes.`];
  const isFull = known.some(({ id, node }) => id === leader && node?.alarms.some(({ kind }) => kind === "no_space"));
  if (isFull) return ["Writes fail", `${leads}, but disk space is short: only deletions are accepted.`];
  if (isJoint) return ["The cluster works", `${leads}. A membership change is in progress.`];
  if (voters.length === 1) return ["The cluster works", `Node ${leader} is the only voter: if it fails, writes fail.`];
  const spare = live - needed;
  // Voters that respond may still be unable to vote, for example because a disk hangs.
  const hangs = ({ node }) => node?.alarms.some(({ kind }) => kind === "disk_hangs");
  const hasUnfit = spare > 0 && (quorum.could_elect === false || voters.some(hangs));
  if (quorum.rule !== "majority" || hasUnfit) {
    const next = quorum.could_elect ? "another voter can take over" : "no other voter can take over";
    return ["The cluster works", `${leads}. If node ${leader} fails, ${next}.`];
  }
  if (spare <= 0) {
    return ["The cluster works", `${leads}: if one more fails, writes fail.`];
  }
  return ["The cluster works", `${leads}: ${spare} more may fail.`];
}

/** The heading of the alarms. An alarm follows its cause by a moment, so their absence alone does not mean that all is well. */
function advice(headline, known, alarms) {
  if (alarms.length > 0) return "What to do";
  const isWell = headline === "The cluster works" && known.every(({ role }) => role !== "silent");
  return isWell ? "No alarms: there is nothing to do." : "";
}

/** The texts of all alarms, each once. */
function alarmsOf(nodes) {
  const raised = new Map();
  for (const node of nodes) {
    for (const { kind, text } of node.alarms) {
      raised.set(text, { kind, ids: [...(raised.get(text)?.ids ?? []), node.id] });
    }
  }
  return [...raised].map(([text, { kind, ids }]) => {
    if (OWN_ALARMS.includes(kind)) return `Node${ids.length > 1 ? "s" : ""} ${ids.join(", ")}: ${text}`;
    return text[0].toUpperCase() + text.slice(1);
  });
}

function duration(ms) {
  if (ms === undefined) return "–";
  return ms < 1000 ? `${ms.toFixed(ms < 10 ? 1 : 0)} ms` : `${(ms / 1000).toFixed(1)} s`;
}

/** Draws a number with a chart of two lines: a solid one for the number, and a dashed one for its first detail. */
function drawFigure(row, { name, value, unit, details, lines, height, scale }) {
  say(row.querySelector("h2"), name);
  say(row.querySelector("b"), value);
  say(row.querySelector("small"), unit);
  row.querySelectorAll(".detail").forEach((detail, index) => say(detail, details[index] ?? ""));
  const highest = Math.max(1, ...samples.flatMap((sample) => lines.map((line) => line(sample) ?? 0)));
  const y = (part) => (38 - part * 36).toFixed(2);
  const point = (line, sample) => `${x(sample.at)} ${y(height(line(sample), highest))}`;
  const marks = scale(highest);
  const shapes = marks.map(([part]) => shape("path", "mark", { d: `M0 ${y(part)}H${SPAN}` }));
  lines.forEach((line, index) => {
    for (const run of runs(samples, (sample) => line(sample) !== undefined)) {
      const path = run.map((sample) => point(line, sample)).join("L");
      const [from, to] = [x(run[0].at), x(run.at(-1).at)];
      if (index === 0) shapes.push(shape("path", "area", { d: `M${from} 40L${path}L${to} 40Z` }));
      shapes.push(shape("path", index === 0 ? "first" : "second", { d: `M${path}` }));
    }
  });
  row.querySelector("svg").replaceChildren(...shapes, ...elections());
  keep(row.querySelector(".scale"), marks, ([part]) => part, () => document.createElement("span"), (mark, [part, text]) => {
    mark.style.top = `${(y(part) / 40) * 100}%`;
    say(mark, text);
  });
}

/** Splits a list where elements are not accepted, and leaves those out. */
function runs(list, accepts) {
  const runs = [[]];
  for (const element of list) {
    if (accepts(element)) runs.at(-1).push(element);
    else if (runs.at(-1).length > 0) runs.push([]);
  }
  return runs.filter((run) => run.length > 0);
}

function drawMember(row, member) {
  const { id, node, role, zone } = member;
  row.className = role;
  say(row.querySelector("h2"), `Node ${id}`);
  say(row.querySelector(".role"), role === "silent" ? "does not respond" : role);
  const link = row.querySelector("a");
  say(link, member.member.client_addr);
  link.href = `${location.protocol}//${member.member.client_addr}/`;
  const last = seen.get(id);
  const contact = member.last_contact_ms === null ? "–" : `${number(member.last_contact_ms)} ms`;
  const facts = node
    ? [
        ["Term", number(node.term)],
        ["Log", number(node.last_log)],
        ["Applied", number(node.applied)],
        ["Lag", number(member.lag)],
        ["Last contact", member.leader ? "–" : contact],
        ["Version", node.version || "–"],
      ]
    : [
        ["Last seen", last ? clock(last.at) : "never"],
        ["Log then", number(last?.log)],
        ["Lag", number(member.lag)],
      ];
  if (zone) facts.push(["Zone", zone]);
  keep(row.querySelector("dl"), facts, ([name]) => name, () => copy("#fact"), (pair, [name, value]) => {
    say(pair.querySelector("dt"), name);
    say(pair.querySelector("dd"), value);
  });
  row.querySelector("svg").replaceChildren(...lane(id), ...elections());
}

/** The roles of a member: a high bar while it leads, a low one while it follows, a thin line while it is silent. */
function lane(id) {
  const heights = { leader: 32, silent: 3 };
  const bars = [];
  let begin = 0;
  samples.forEach((sample, index) => {
    const role = sample.roles.get(id);
    const next = samples[index + 1];
    const isSeen = next !== undefined && next.at - sample.at < SILENCE_MAX;
    if (isSeen && next.roles.get(id) === role) return;
    // The next sample begins where this role ends, unless the page heard nothing in between.
    const [from, to] = [x(samples[begin].at), x(isSeen ? next.at : sample.at)];
    begin = index + 1;
    const height = heights[role] ?? 10;
    if (role) bars.push(shape("rect", role, { x: from, y: 20 - height / 2, width: (to - from).toFixed(2), height }));
  });
  return bars;
}

function elections() {
  return samples.filter((sample) => sample.elected).map(({ at }) => shape("path", "election", { d: `M${x(at)} 0V40` }));
}

function drawEvent(row, { at, text, detail }) {
  say(row.querySelector("time"), clock(at));
  say(row.querySelector("p"), text);
  say(row.querySelector("span"), detail);
}

/** The place of a time in a chart: one unit a second, with the present at the right. */
function x(at) {
  return Number((SPAN - (Date.now() - at) / 1000).toFixed(2));
}

function shape(name, kind, attributes) {
  const shape = document.createElementNS("http://www.w3.org/2000/svg", name);
  shape.setAttribute("class", kind);
  for (const [name, value] of Object.entries(attributes)) shape.setAttribute(name, value);
  return shape;
}

function copy(template) {
  return $(template).content.firstElementChild.cloneNode(true);
}

/** Gives a list one element for each value. The element of a value with the same key stays, and is only updated. */
function keep(list, values, keyOf, create, update) {
  const present = new Map([...list.children].map((element) => [element.dataset.key, element]));
  values.forEach((value, index) => {
    const key = String(keyOf(value));
    const element = present.get(key) ?? create();
    present.delete(key);
    element.dataset.key = key;
    update(element, value);
    if (list.children[index] !== element) list.insertBefore(element, list.children[index] ?? null);
  });
  for (const element of present.values()) element.remove();
}

function tell(headline, summary) {
  say("#headline", headline);
  say("#summary", summary);
  document.title = `${headline} · Quorate`;
}

/** Sets a text if it differs, so that a selection stays, and a screen reader reads it once. */
function say(element, text) {
  if (typeof element === "string") element = $(element);
  if (element.textContent !== text) element.textContent = text;
}

main();
