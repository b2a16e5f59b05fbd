// Reads events of one member at a time, joins the history that they bring, and shows it. Texts and elements that stay the
// same are left alone, so that people can select and use them.

/** Seconds that the charts can show. They use the shortest span that holds all that is known. */
const SPANS = [120, 240, 600];
/** Milliseconds without an event, or without a leader, after which the page continues with another member. */
const SILENCE_MAX = 4000;
/** Milliseconds for which the leader's last contact with a member counts as present. */
const CONTACT_MAX = 1500;
/** Milliseconds for which a write waits for a leader, by default. */
const ELECTION_MAX = 10000;
/** The longest time from an attempt to give way until the election that it explains, in milliseconds. */
const HANDOVER_MAX = 30_000;
/** Milliseconds within which all members notice the same change. */
const NOTICE_MAX = 3000;
/** The same for unhealthy groups. */
const GROUPS_NOTICE_MAX = 35000;
/** Number of entries in the list of events. */
const EVENTS_MAX = 100;
/** Number of runs that are kept. */
const RUNS_MAX = 128;
/** Seconds for which a failed request changes the headline. */
const FAILURE_SECONDS = 10;
/** Members up to which each has a lane, and the table of the nodes is open. */
const SMALL_MAX = 9;
/** Alarms that are about the cluster, or name their node. Others are about the node that raises them. */
const CLUSTER_ALARMS = ["silent_member", "no_successor", "falls_behind", "broken_link", "mixed_versions"];
/** Alarms that a planned change raises. */
const PLANNED_ALARMS = ["membership_change", "mixed_versions", "migration"];
const WORKS = "The cluster works";

/** What each process of a node has recorded. Its times count from `start`, which is on the clock of the browser. */
const runs = new Map();
/** The last report of each member, and its time. */
const seen = new Map();
/** What the charts show: one slot for each second, the newest last. */
let slots = [];
/** The list of events, the oldest first. */
let happened = [];
/** The time of the slot that the reader points at; null for the present. */
let pointed = null;
let cluster = null;
/** The name of the application, if it has given one. */
let application;
/** Whether the application has many groups. */
let isFleet = false;
/** Where this page is served. An embedded service has a path prefix. */
const home = location.origin + location.pathname.replace(/\/+$/, "");
/** An embedded page shares the storage with the pages of its application. */
const TOKEN_KEY = `quorate-token ${home}`;
/** Where members serve clients. The page reads from the first; if that fails, from the next. */
let origins = [home];
let failures = 0;
/** When the cluster lost its leader. */
let leaderless = null;
/** When the last event came. */
let heard = null;

const $ = (selector) => document.querySelector(selector);
const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en"));
const clock = (time) => new Date(time).toLocaleTimeString();
const sum = (values) => values.reduce((sum, value) => sum + value, 0);
const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// Reading

async function main() {
  followPointer();
  for (;;) {
    let problem, hasLeft;
    try {
      hasLeft = await follow(origins[0]);
    } catch (error) {
      problem = error.cause;
    }
    origins.push(origins.shift());
    if (!hasLeft) failures++;
    if (failures < origins.length) continue;
    document.body.classList.toggle("old", heard !== null);
    say("#source", heard ? `Everything below is from ${clock(heard)}. Trying again…` : "Trying again…");
    tell(problem ? "Not ready" : "No member responds", problem ?? "Check that the nodes run, and the network to them.");
    await new Promise((resume) => setTimeout(resume, 500));
  }
}

/** Shows the events of one member until it stops sending them, or has no leader while others may have one. Returns true in the second case. */
async function follow(origin) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MAX);
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(`${origin}/v1/live`, { headers, signal: silence.signal, cache: "no-store" });
  if (response.status === 401) {
    clearTimeout(timer);
    tell("Access token needed", (await response.json()).error);
    await askForToken();
    return follow(origin);
  }
  // A log-only node has no events, but names the leader.
  const leader = response.headers.get("quorate-leader");
  if (!response.ok && leader) origins = [...new Set([...origins, `${location.protocol}//${leader}`])];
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
      await reader.cancel();
      return true;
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
      sessionStorage.setItem(TOKEN_KEY, token);
      form.reset();
      form.hidden = true;
      resume();
    };
  });
}

// Understanding

function show({ members, nodes: reports, quorum = { rule: "majority", attributes: {} }, history, groups, problems }, origin) {
  const at = (heard = Date.now());
  const nodes = reports.map((report) => report.status);
  const newest = nodes.reduce((newest, node) => (node.term > newest.term ? node : newest));
  const leader = nodes.find((node) => node.role === "leader" && node.term === newest.term)?.id ?? null;
  const known = members.members.map((member) => {
    const node = nodes.find((node) => node.id === member.id);
    const [attributes, resources] = [quorum.attributes[member.id], history?.resources[member.id]];
    return { ...member, node, role: roleOf(member, node), attributes, resources, program: quorum.programs?.[member.id] };
  });
  // Another cluster may have the same addresses and ids.
  if (cluster !== null && newest.cluster_id !== cluster) [runs, seen].forEach((map) => map.clear());
  cluster = newest.cluster_id;
  isFleet = Boolean(groups);
  application = known.find(({ program }) => program?.name)?.program.name;
  for (const run of history?.runs ?? []) remember(run, at - history.now_ms + run.start_ms);
  for (const report of reports) seen.set(report.status.id, { at, ...report });
  forget(at);
  slots = timeline(at, nodes, known);
  happened = story();
  const led = slots.findLast((slot) => slot.hasLeader) ?? slots.find((slot) => slot.isKnown);
  leaderless = leader === null ? Math.min(leaderless ?? at, led?.at ?? at) : null;

  const addresses = known.map((member) => member.member.client_addr).filter((address) => address !== "");
  const others = addresses.map((address) => `${location.protocol}//${address}`);
  origins = [...new Set([origin, ...others, home])];
  failures = 0;

  draw({ at, leader, term: newest.term, quorum, groups, problems }, known, nodes, members.joint, origin);
}

/** Adds a piece of a run. */
function remember({ node, incarnation, samples, events }, start) {
  const key = `${node} ${incarnation}`;
  const run = runs.get(key) ?? { node, incarnation, start, samples: new Map(), events: new Map() };
  runs.set(key, run);
  // Each event is delayed a little differently, which should not move the charts.
  if (Math.abs(start - run.start) > NOTICE_MAX) run.start = start;
  for (const sample of samples) {
    if (sample.until_ms > (run.samples.get(sample.from_ms)?.until_ms ?? 0)) run.samples.set(sample.from_ms, sample);
  }
  for (const event of events) run.events.set(event.number, event);
  run.end = Math.max(run.end ?? 0, samples.at(-1)?.until_ms ?? 0, events.at(-1)?.at_ms ?? 0);
}

function forget(at) {
  for (const { start, samples, events } of runs.values()) {
    for (const [key, sample] of samples) if (at - start - sample.until_ms > (SPANS.at(-1) + 5) * 1000) samples.delete(key);
    const newest = Math.max(...events.keys());
    for (const key of events.keys()) if (key <= newest - EVENTS_MAX) events.delete(key);
  }
  const byEnd = [...runs].sort(([, one], [, other]) => one.start + one.end - other.start - other.end);
  for (const [key] of byEnd.slice(0, -RUNS_MAX)) runs.delete(key);
}

/** The cluster in each second, from the samples of all nodes. */
function timeline(at, nodes, known) {
  // Each node takes its samples at another moment. The last second must have them all.
  const ends = nodes.map(({ id }) => lastSample(id));
  const end = Math.floor(Math.max(at - NOTICE_MAX, Math.min(at, ...ends)) / 1000) * 1000;
  const begin = end - SPANS.at(-1) * 1000;
  const seconds = Array.from({ length: SPANS.at(-1) + 1 }, () => new Map());
  for (const { node, start, samples } of runs.values()) {
    const index = (ms) => Math.floor((start + ms - begin) / 1000);
    for (const sample of samples.values()) {
      for (const second of seconds.slice(Math.max(0, index(sample.from_ms) + 1), Math.max(0, index(sample.until_ms) + 1))) {
        second.set(node, sample);
      }
    }
  }
  const first = seconds.findIndex((second) => second.size > 0);
  const span = SPANS.find((span) => first < 0 || first >= SPANS.at(-1) - span);

  // With fifty busy nodes, computing all slots again would take half a second. So only those from the first changed one on are.
  const lanes = withLanes(known).map(({ id }) => id).join();
  const computed = new Map(slots.filter((slot) => slot.lanes === lanes).map((slot) => [slot.at, slot]));
  // The sample of an idle node is extended each second, which changes none of its earlier seconds.
  const isSame = (slot, second) => slot?.byNode.size === second.size && [...second].every(([id, { from_ms }]) => slot.byNode.get(id)?.from_ms === from_ms);
  let before;
  const slotOf = (second, index) => {
    const time = end - (span - index) * 1000;
    if (!isSame(computed.get(time), second)) computed.clear();
    return (before = computed.get(time) ?? { ...slot(time, second, known, before), lanes });
  };
  return seconds.slice(-span - 1).map(slotOf);
}

/** When the last record of a node ends; 0 if there is none. */
function lastSample(id) {
  return Math.max(0, ...[...runs.values()].filter(({ node }) => node === id).map(({ start, end }) => start + end));
}

/** One second of the cluster, from the sample of each node. */
function slot(at, byNode, known, before) {
  const samples = [...byNode.values()];
  if (samples.length === 0) return { at, writes: {}, reads: {}, roles: new Map(), byNode };
  const rate = (sample, count) => (count * 1000) / (sample.until_ms - sample.from_ms);
  const load = (kind) => {
    const buckets = {};
    for (const sample of samples) {
      for (const [bound, count] of Object.entries(sample[kind])) buckets[bound] = (buckets[bound] ?? 0) + rate(sample, count);
    }
    const all = sum(Object.values(buckets));
    return { rate: all, median: quantile(buckets, all * 0.5), most: quantile(buckets, all * 0.99) };
  };
  const leading = samples.find(({ role }) => role === "leader");
  // A follower that catches up commits more than the cluster does.
  const witnesses = leading ? [leading] : samples.filter(({ leader }) => leader !== null);
  const commits = witnesses.length === 0 ? 0 : Math.min(...witnesses.map((sample) => rate(sample, sample.commits)));
  const lags = [...Object.entries(leading?.lag ?? {}), ...samples.map(({ group_lag }) => group_lag).filter(Boolean)];
  const [slowest, lag] = lags.sort(([, one], [, other]) => other - one)[0] ?? [];
  const roleThen = (id) => {
    if (byNode.has(id)) return byNode.get(id).role;
    if (leading?.silent.includes(id)) return "silent";
    if (samples.some(({ leader }) => leader === id)) return "leader";
    if (leading?.lag[id] !== undefined) return "follower";
    // A member that has led or recorded until now is gone.
    const last = before?.roles.get(id);
    if (last === "leader" || last === "silent" || before?.byNode.has(id)) return "silent";
    // Without a leader, no other node knows about it.
    return leading ? last : undefined;
  };
  const roles = new Map(withLanes(known).map(({ id }) => [id, roleThen(id)]));
  const failed = sum(samples.map((sample) => rate(sample, sample.failures)));
  const [writes, reads, hasLeader] = [load("writes"), load("reads"), witnesses.length > 0];
  // The log of a fleet's catalog has none of the writes to its groups.
  return { at, isKnown: true, hasLeader, commits: isFleet ? writes.rate : commits, writes, reads, failed, lag, slowest, roles, byNode };
}

/** The members whose roles are drawn. The learners of a large cluster only ever follow. */
function withLanes(known) {
  return known.length <= SMALL_MAX ? known : known.filter(({ kind }) => kind === "voter");
}

/** The latency in milliseconds that this number of requests did not exceed. */
function quantile(buckets, rank) {
  // Object.entries returns numeric keys in ascending order.
  for (const [bound, count] of Object.entries(buckets)) {
    // Empty buckets are missing, so the lower bound is not known. It is about 70 % of the upper one.
    if (count > 0 && count >= rank) return (bound * (0.7 + (0.3 * rank) / count)) / 1000;
    rank -= count;
  }
}

/** The events of all nodes as one list, the oldest first. What several nodes have noticed is listed once. */
function story() {
  const events = [...runs.values()].flatMap((run) =>
    [...run.events.values()].map((event) => ({ ...event, run, at: run.start + event.at_ms })),
  );
  const rows = [];
  const [kinds, silent, raised] = [new Map(), new Set(), new Map()];
  const what = isFleet ? " the catalog" : "";
  // An attempt to give way may have failed long before the leader was lost.
  const why = (former, { at, term }) => {
    const isReason = (it) => it.event === "gave_way" && it.run.node === former.member && it.term === former.term && at - it.at < HANDOVER_MAX;
    const reason = events.findLast(isReason)?.reason;
    if (reason) return `which gave way: ${reason}`;
    const isTransfer = events.some((it) => it.is_transfer && it.term === term);
    return isTransfer ? "by a transfer" : "with which the voters had lost contact";
  };
  let led;
  for (const event of events.sort((one, other) => one.at - other.at)) {
    const { at, run, member, term, kind, text } = event;
    const add = (type, text, detail) => rows.push({ key: `${run.node} ${run.incarnation} ${event.number}`, at, type, text, detail });
    const alarm = `${run.node} ${run.incarnation} ${text}`;
    switch (event.event) {
      case "started":
        silent.delete(run.node);
        add("member", `Node ${run.node} was ${run.incarnation > 1 ? "restarted" : "started"}`);
        break;
      case "elected":
        if (led && (term - led.term || member - led.member) <= 0) break;
        if (!led) add("leader", `Node ${member} leads${what}`, `term ${term}`);
        else if (member === led.member) add("election", `Node ${member} leads${what} again`, `term ${term}`);
        else add("election", `Node ${member} took${what} over from node ${led.member}, ${why(led, event)}`, `term ${term}`);
        led = event;
        break;
      case "added":
      case "became":
        if (event.event === "added" ? kinds.has(member) : [kind, null].includes(kinds.get(member))) break;
        kinds.set(member, kind);
        add("member", `Node ${member} ${event.event === "added" ? "was added as" : "became"} a ${kind}`);
        break;
      case "removed":
        if (kinds.get(member) !== null) add("member", `Node ${member} was removed`);
        kinds.set(member, null);
        silent.delete(member);
        break;
      case "silent":
        // A new leader notices again what the last one knew.
        if (!(silent.has(member) && at - led?.at < ELECTION_MAX)) add("silent", `Node ${member} stopped responding`);
        silent.add(member);
        break;
      case "responds":
        if (silent.delete(member)) add("member", `Node ${member} responds again`);
        break;
      case "gave_groups_away":
        add("member", `Node ${run.node} tried to give way in ${counted(event.count, "group")}: ${event.reason}`);
        break;
      case "took_groups_over":
        add("member", `Node ${run.node} was elected in ${counted(event.count, "group")} without a leader`);
        break;
      case "moved":
        add("member", `${counted(event.moves, "move")} of replicas or leaders ended`);
        break;
      case "raised": {
        // The event of the silent member is the cause. Each other node would repeat it for its groups.
        if (event.alarm === "ill_groups" && silent.size > 0) break;
        // Each node names another group, and checks them at its own pace.
        const isAboutGroups = event.alarm === "ill_groups" && text.endsWith("with their causes");
        const [said, within] = isAboutGroups ? ["groups are unhealthy", GROUPS_NOTICE_MAX] : [text, NOTICE_MAX];
        const isShared = (row) => row.alarm?.text === said && at - row.at < within && !row.alarm.ids.includes(run.node);
        // Each node lacks a leader for a moment after its start.
        const isPlanned = PLANNED_ALARMS.includes(event.alarm) || (event.alarm === "no_leader" && event.at_ms < ELECTION_MAX);
        if (!rows.some(isShared)) add(isPlanned ? "member" : "alarm");
        const row = rows.find(isShared) ?? rows.at(-1);
        row.alarm = { kind: event.alarm, text: said, ids: [...(row.alarm?.ids ?? []), run.node].sort((one, other) => one - other) };
        row.text = alarmText(row.alarm);
        raised.set(alarm, row);
        break;
      }
      case "ended":
        if (raised.has(alarm)) raised.get(alarm).detail = `ended after ${age(at - raised.get(alarm).at)}`;
    }
  }
  return rows.slice(-EVENTS_MAX);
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
  say("#source", `${application ? `${application} · ` : ""}Live from ${new URL(origin).host}`);
  const noCluster = `Bootstrap one with the command init, or let node ${nodes[0].id} join one with the command join.`;
  const [headline, summary] = known.length === 0 ? ["No cluster yet", noCluster] : overallVerdict(sample, known, isJoint);
  tell(headline, summary);
  say("#advice", advice(headline, known, sample.problems));
  // A screen reader reads the list again when it changes.
  keep($("#alarms"), sample.problems, ({ text }) => text, () => copy("#problem"), drawProblem);
  keep($("#members"), withLanes(known), ({ id }) => id, () => copy("#member"), drawMember);
  drawCharts();
  keep($("#nodes tbody"), known, ({ id }) => id, () => copy("#node"), drawNode);
  keep($("#events ol"), [...happened].reverse(), ({ key }) => key, () => copy("#event"), drawEvent);
  say("#nodes-heading", known.length <= SMALL_MAX ? "Nodes" : `All ${known.length} nodes`);
  if ($("#nodes tbody").dataset.isSmall !== String(known.length <= SMALL_MAX)) $("#nodes details").open = known.length <= SMALL_MAX;
  $("#nodes tbody").dataset.isSmall = known.length <= SMALL_MAX;
  drawFleet(sample.groups, known);
}

/** The verdict, with the groups of a fleet. Even a cluster without any fault does not work for a client whose requests fail. */
function overallVerdict(sample, known, isJoint) {
  const ofMembers = verdict(sample, known, isJoint);
  const [headline, summary] = sample.groups ? fleetVerdict(ofMembers, sample.groups, sample.problems) : ofMembers;
  const failed = Math.round(sum(slots.slice(-FAILURE_SECONDS).map(({ failed }) => failed ?? 0)));
  if (failed === 0) return [headline, summary];
  return [headline === WORKS ? "Some requests fail" : headline, `${summary} ${counted(failed, "request")} failed in the last ten seconds.`];
}

/** Whether the cluster works, and what it can bear. */
function verdict({ at, leader, term, quorum }, known, isJoint) {
  const voters = known.filter((member) => member.kind === "voter");
  const live = voters.filter((member) => member.role !== "silent" && member.role !== "stopped").length;
  const needed = Math.floor(voters.length / 2) + 1;
  const count = `${live} of ${voters.length} voters respond`;
  if (leader === null) {
    const since = `There has been no leader since ${clock(leaderless)}.`;
    if (quorum.could_elect ?? live >= needed) {
      return [at - leaderless < ELECTION_MAX ? "Writes wait" : "Writes fail", `${since} ${count}. They can elect one.`];
    }
    if (quorum.rule !== "majority") return ["Writes fail", `${since} ${count}. They are too few for the rule ${quorum.rule}.`];
    const next = live < needed ? `and ${needed} are needed. Start ${needed - live} more to get one` : "but too few of them can vote or lead";
    return ["Writes fail", `${since} ${count}, ${next}.`];
  }
  const leads = `Node ${leader} leads in term ${term}. ${count}`;
  if (quorum.can_commit === false) return ["Writes fail", `${leads}, but it cannot commit.`];
  const isFull = known.some(({ id, node }) => id === leader && node?.alarms.some(({ kind }) => kind === "no_space"));
  if (isFull) return ["Writes fail", `${leads}, but disk space is short: only deletions are accepted.`];
  if (isJoint) return [WORKS, `${leads}. A membership change is in progress.`];
  if (voters.length === 1) return [WORKS, `Node ${leader} is the only voter: if it fails, writes fail.`];
  const spare = live - needed;
  // Voters that respond may still be unable to vote, for example because a disk hangs.
  const hangs = ({ node }) => node?.alarms.some(({ kind }) => kind === "disk_hangs");
  const hasUnfit = spare > 0 && (quorum.could_elect === false || voters.some(hangs));
  if (quorum.rule !== "majority" || hasUnfit) {
    const next = quorum.could_elect ? "another voter can take over" : "no other voter can take over";
    return [WORKS, `${leads}. If node ${leader} fails, ${next}.`];
  }
  if (spare <= 0) {
    return [WORKS, `${leads}: if one more fails, writes fail.`];
  }
  return [WORKS, `${leads}: ${spare} more may fail.`];
}

/** The heading of the alarms. An alarm follows its cause by a moment, so their absence alone does not mean that all is well. */
function advice(headline, known, problems) {
  if (problems.length > 0) return problems.some(({ is_fault }) => is_fault) ? "What to do" : "What is happening";
  const isHealthy = headline === WORKS && known.every(({ role }) => role !== "silent");
  return isHealthy ? "No alarms: there is nothing to do." : "";
}

function alarmText({ kind, text, ids }) {
  return CLUSTER_ALARMS.includes(kind) ? sentence(text) : `Node${ids.length > 1 ? "s" : ""} ${ids.join(", ")}: ${text}`;
}

/** Stresses the cause, which is the first of several sentences. */
function drawProblem(row, { is_fault, text }) {
  const end = text.endsWith(".") ? text.indexOf(". ") + 1 : 0;
  row.className = is_fault ? "fault" : "";
  say(row.querySelector("b"), text.slice(0, end));
  say(row.querySelector("span"), text.slice(end));
}

function duration(ms) {
  if (ms === undefined) return "–";
  return ms < 1000 ? `${ms.toFixed(ms < 10 ? 1 : 0)} ms` : `${(ms / 1000).toFixed(1)} s`;
}

function age(ms) {
  const units = [[86400, "days"], [3600, "h"], [60, "min"]];
  const [seconds, unit] = units.find(([seconds]) => ms >= seconds * 2000) ?? [1, "s"];
  return `${Math.round(ms / 1000 / seconds)} ${unit}`;
}

function size(bytes) {
  if (bytes == null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Lets a pointer over the charts, or the slider below them, choose the second whose numbers are shown. */
function followPointer() {
  const point = (index) => {
    pointed = index < slots.length - 1 ? (slots[index]?.at ?? null) : null;
    drawCharts();
  };
  const slider = $("#axis input");
  slider.oninput = () => point(slider.valueAsNumber);
  slider.onblur = () => point(-1);
  for (const charts of [$("#figures"), $("#members")]) {
    charts.onpointerleave = () => point(-1);
    charts.onpointermove = ({ clientX }) => {
      const { left, width } = $("#figures svg").getBoundingClientRect();
      point(Math.round(((clientX - left) / width) * (slots.length - 1)));
    };
  }
}

function drawCharts() {
  if (pointed < slots[0].at) pointed = null;
  const index = pointed === null ? slots.length - 1 : Math.min(x(pointed), slots.length - 1);
  const { at, commits, writes, reads, failed, lag, slowest, roles } = slots[index];
  const linear = {
    height: (value, highest) => value / highest,
    scale: (highest) => [[1, number(highest)], [0, "0"]],
  };
  const figures = [
    {
      name: "Load",
      value: number(commits),
      unit: "writes/s",
      details: [`${number(reads.rate)} read requests/s`, failed > 0 ? `${number(failed)} requests/s failed` : ""],
      lines: [(slot) => slot.commits, (slot) => slot.reads.rate],
      ...linear,
    },
    {
      name: "Latency",
      value: duration(writes.median),
      unit: "median write",
      details: [
        writes.most ? `99 % within ${duration(writes.most)}` : "",
        reads.most ? `Reads: ${duration(reads.median)} (99 %: ${duration(reads.most)})` : "",
      ],
      lines: [(slot) => slot.writes.median, (slot) => slot.writes.most],
      // From 0.1 ms to 10 s. Each tenfold is a fifth of the height, so that an outage does not flatten the rest.
      height: (ms) => Math.min(1, Math.max(0, Math.log10(ms * 10) / 5)),
      scale: () => [[1, "10 s"], [0.6, "100 ms"], [0.2, "1 ms"]],
    },
    {
      name: "Lag",
      value: number(lag),
      unit: lag === 1 ? "entry" : "entries",
      details: ["", lag > 0 ? `Node ${slowest} is furthest behind` : "Of the members that respond"],
      lines: [(slot) => slot.lag],
      ...linear,
    },
  ];
  keep($("#figures"), figures, ({ name }) => name, () => copy("#figure"), drawFigure);
  for (const row of $("#members").children) drawShapes(row, lane(Number(row.dataset.key)));

  const span = slots.length - 1;
  const [begin, middle, end] = document.querySelectorAll("#axis span");
  say(begin, `${span / 60} minutes ago`);
  say(middle, `${span / 120} min`);
  say(end, "now");
  say("#axis b", pointed === null ? "" : clock(at));
  const slider = Object.assign($("#axis input"), { max: span, value: index });
  const leader = [...roles].find(([, role]) => role === "leader")?.[0];
  const values = figures.map(({ name, value, unit }) => `${name} ${value} ${unit}`);
  const spoken = [clock(at), ...values, leader ? `node ${leader} leads` : "no leader"].join(", ");
  // A screen reader would repeat a text that changes each second.
  if (slider.dataset.at !== String(pointed)) slider.setAttribute("aria-valuetext", pointed === null ? "now" : spoken);
  slider.dataset.at = pointed;
}

/** Draws a number with its chart: a filled line for the number, and a thin one for its first detail. */
function drawFigure(row, { name, value, unit, details, lines, height, scale }) {
  say(row.querySelector("h2"), name);
  say(row.querySelector("b"), value);
  say(row.querySelector("small"), unit);
  row.querySelectorAll(".detail").forEach((detail, index) => say(detail, details[index]));
  const highest = roundUp(Math.max(10, ...slots.flatMap((slot) => lines.map((line) => line(slot) ?? 0))));
  const y = (part) => (38 - part * 36).toFixed(2);
  const marks = scale(highest);
  const shapes = marks.map(([part]) => shape("path", "mark", { d: `M0 ${y(part)}H${slots.length}` }));
  lines.forEach((line, index) => {
    let [stroke, area] = ["", ""];
    for (const part of parts((slot) => line(slot) !== undefined).filter(({ key }) => key)) {
      const points = part.slots.map((slot) => `${x(slot.at)} ${y(height(line(slot), highest))}`).join("L");
      stroke += `M${points}h0`;
      area += `M${x(part.slots[0].at)} ${y(0)}L${points}V${y(0)}Z`;
    }
    if (index === 0) shapes.push(shape("path", "area", { d: area }), shape("path", "first", { d: stroke }));
    else shapes.splice(-1, 0, shape("path", "second", { d: stroke }));
  });
  drawShapes(row, shapes);
  keep(row.querySelector(".scale"), marks, ([part]) => part, () => document.createElement("span"), (mark, [part, text]) => {
    mark.style.top = `${(y(part) / 40) * 100}%`;
    say(mark, text);
  });
}

/** The next round number, so that a scale changes seldom. */
function roundUp(value) {
  const step = 10 ** Math.floor(Math.log10(value)) / 2;
  return Math.ceil(value / step) * step;
}

/** Splits the slots where their key changes. */
function parts(keyOf) {
  const parts = [];
  for (const slot of slots) {
    const key = keyOf(slot);
    if (parts.length === 0 || parts.at(-1).key !== key) parts.push({ key, slots: [] });
    parts.at(-1).slots.push(slot);
  }
  return parts;
}

/** Fills the chart of a row, and marks elections and the second that the reader points at. */
function drawShapes(row, shapes) {
  const elections = happened.filter(({ type }) => type === "election").map(({ at }) => `M${x(at)} 0V40`);
  const marks = [shape("path", "election", { d: elections.join("") })];
  if (pointed !== null) marks.push(shape("path", "pointed", { d: `M${x(pointed)} 0V40` }));
  row.querySelector("svg").setAttribute("viewBox", `0 0 ${slots.length - 1} 40`);
  row.querySelector("svg").replaceChildren(...shapes, ...marks);
}

function drawMember(row, { id, role }) {
  row.className = role;
  say(row.querySelector("h2"), `Node ${id}`);
  say(row.querySelector(".role"), role === "silent" ? "does not respond" : isFleet && role === "leader" ? "catalog leader" : role);
}

/** The roles of a member: a high bar while it leads, a low one while it follows, a thin line while it is silent. */
function lane(id) {
  const heights = { leader: 32, silent: 4 };
  return parts((slot) => slot.roles.get(id))
    .filter(({ key }) => key && key !== "uninitialized")
    .map(({ key, slots }) => {
      const height = heights[key] ?? 12;
      return shape("rect", key, { x: x(slots[0].at) - 1, y: 20 - height / 2, width: slots.length, height });
    });
}

function drawNode(row, { id, node, role, kind, attributes, resources, program, member, matched, lag, last_contact_ms }) {
  row.className = role;
  say(row.querySelector("b"), `Node ${id}`);
  const link = row.querySelector("a");
  say(link, member.client_addr);
  link.href = `${location.protocol}//${member.client_addr}/`;
  const last = Math.max(seen.get(id)?.at ?? 0, lastSample(id), last_contact_ms === null ? 0 : heard - last_contact_ms);
  const contact = last > 0 ? `${age(Math.max(0, heard - last))} ago` : "unknown";
  const backup = resources?.backup_age_ms == null ? "none" : `${age(resources.backup_age_ms)} ago`;
  const cells = [
    [attributes?.log_only ? `log-only ${kind}` : kind, attributes?.zone].filter(Boolean).join(", zone "),
    role === "silent" ? contact : "now",
    number((node ?? seen.get(id)?.status)?.last_log ?? matched),
    number(node?.applied),
    number(lag),
    size(resources?.data_bytes),
    size(resources?.free_bytes),
    size(resources?.memory_bytes),
    resources && !attributes?.log_only ? backup : "–",
    [program?.name, program?.version || program?.build.slice(0, 8)].filter(Boolean).join(" ") || "–",
    node?.version || "–",
  ];
  drawCells(row, cells, "#nodes");
}

/** Fills the cells after the heading of a row. */
function drawCells(row, cells, table) {
  const headings = document.querySelectorAll(`${table} thead th`);
  cells.forEach((text, index) => {
    const cell = row.cells[index + 1] ?? row.insertCell();
    cell.dataset.label = headings[index + 1].textContent;
    say(cell, text);
  });
}

function drawEvent(row, { at, type, text, detail = "" }) {
  const date = new Date(at);
  const day = date.toLocaleDateString(undefined, { month: "short", day: "numeric" });
  row.className = type;
  say(row.querySelector("time"), date.toDateString() === new Date().toDateString() ? clock(at) : `${day}, ${clock(at)}`);
  say(row.querySelector("p"), text);
  say(row.querySelector("span"), detail);
}

/** The place of a time in a chart: one unit a second. */
function x(at) {
  return (at - slots[0].at) / 1000;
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
  document.title = `${headline} · ${application ?? "Quorate"}`;
}

/** Sets a text if it differs, so that a selection stays, and a screen reader reads it once. */
function say(element, text) {
  if (typeof element === "string") element = $(element);
  if (element.textContent !== text) element.textContent = text;
}

main();
