// The part of the page for an application with many groups. It is served in one script with `page.js`, and uses its helpers.

/** Nodes up to which each bar has its number. */
const LABELLED_MAX = 8;
/** Nodes that are named below the bars, besides those with a fault. */
const TICKS_MAX = 10;
/** Entries in the lists of the largest and the busiest groups. */
const GREATEST_MAX = 5;

/** Replaces the verdict about the catalog, which only lists the groups. Without its quorum, they still accept writes. */
function fleetVerdict([catalog, catalogSummary], groups, problems) {
  const nodes = Object.values(groups.nodes);
  const data = nodes.length > 0 ? ` Their copies hold ${size(sum(nodes.map((node) => node.data_bytes)))}.` : "";
  const summary = `${counted(groups.groups, "group")} on ${counted(nodes.length, "responding node")}.${data}`;
  // An election or a move makes a group unhealthy for a moment. The members tell when it is a fault.
  const hasFault = problems.some(({ is_fault }) => is_fault);
  if (hasFault && groups.without_quorum > 0) {
    return [groups.without_quorum < groups.groups ? "Some groups have no quorum" : "Writes fail", summary];
  }
  if (groups.full?.without_quorum > 0) {
    return [groups.full.without_quorum < groups.groups ? "Some groups refuse writes" : "Writes fail", summary];
  }
  if (catalog !== WORKS) return ["The catalog is not available", `${summary} No group can be created or moved. ${catalogSummary.split(". ")[0]}.`];
  if (hasFault && groups.under_replicated + (groups.full?.under_replicated ?? 0) > 0) return ["Some groups lack a copy", summary];
  if (hasFault && groups.ill.length > 0) return ["Some groups are unhealthy", summary];
  return [WORKS, summary];
}

function counted(count, noun) {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

function drawFleet(groups, known) {
  $("#groups").hidden = !groups || known.length === 0;
  if (!groups) return;
  drawSpread(groups, known);
  drawMoves(groups);
  drawGreatest("#largest", groups, "largest", "bytes", size);
  drawGreatest("#busiest", groups, "busiest", "writes_per_minute", (rate) => (rate < 600 ? `${number(rate)} writes/min` : `${number(rate / 60)} writes/s`));

  keep($("#groups tbody"), Object.entries(groups.nodes), ([id]) => id, () => copy("#replicas"), (row, [id, node]) => {
    say(row.querySelector("b"), `Node ${id}`);
    const counts = [node.replicas, node.leading, node.without_leader, node.moving, node.ill_count];
    drawCells(row, [...counts.map(number), size(node.data_bytes), size(node.log_bytes)], "#groups");
  });
}

/** Three rows with one bar for each node. */
function drawSpread(groups, known) {
  const nodes = known.map(({ id, role }) => {
    const status = groups.nodes[id];
    const isAbsent = role === "silent" || groups.absent?.nodes.includes(id);
    return { id, status, fault: status?.is_full ? "full" : isAbsent ? "absent" : "" };
  });
  $("#spread").classList.toggle("dense", nodes.length > LABELLED_MAX);
  const rows = [
    { name: "Replicas", field: "replicas", format: number },
    { name: "Leaders", field: "leading", format: number },
    { name: "Data", field: "data_bytes", format: size },
  ];
  keep($("#bars"), rows, ({ name }) => name, () => copy("#measure"), (row, measure) => drawBars(row, measure, nodes));

  const step = Math.ceil(nodes.length / TICKS_MAX);
  const isNamed = (index) => {
    const isBesideFault = nodes.slice(Math.max(0, index - (step >> 1)), index + (step >> 1) + 1).some(({ fault }) => fault);
    return nodes[index].fault ? step === 1 || !nodes[index - 1]?.fault : index % step === 0 && !isBesideFault;
  };
  const ticks = nodes.map((node, index) => ({ ...node, isNamed: isNamed(index) }));
  keep($("#ticks ol"), ticks, ({ id }) => id, () => document.createElement("li"), (tick, { id, fault, isNamed }) => {
    tick.className = fault;
    say(tick, isNamed ? String(id) : "");
  });
}

function drawBars(row, { name, field, format }, nodes) {
  const values = nodes.map(({ status }) => status?.[field]).filter((value) => value != null);
  const [least, most] = [Math.min(...values), Math.max(...values)];
  const range = format(least) === format(most) ? format(most) : `${format(least)} to ${format(most)}`;
  say(row.querySelector("h3"), name);
  say(row.querySelector("b"), values.length > 0 ? format(sum(values)) : "–");
  say(row.querySelector(".detail"), values.length > 0 ? `${range} per node` : "");
  keep(row.querySelector("ol"), nodes, ({ id }) => id, () => copy("#bar"), (bar, { id, status, fault }) => {
    const value = status?.[field];
    bar.className = fault === "full" && field !== "data_bytes" ? "" : fault;
    bar.title = `Node ${id}: ${fault === "absent" ? "does not respond" : format(value)}`;
    bar.style.setProperty("--part", most > 0 ? (value ?? 0) / most : 0);
    say(bar.querySelector("span"), fault === "absent" ? "✕" : format(value));
  });
}

function drawMoves({ moving = 0, moves = [] }) {
  const nodes = (ids) => `node${ids.length > 1 ? "s" : ""} ${ids.join(", ")}`;
  const describe = ({ from, to, preferred }) => {
    if (from.length > 0 && to.length > 0) return `${nodes(from)} → ${to.join(", ")}`;
    if (from.length + to.length > 0) return to.length > 0 ? `adds ${nodes(to)}` : `leaves ${nodes(from)}`;
    return preferred === null ? "changes its roles" : `leader → node ${preferred}`;
  };
  say("#moves h3", moving > 0 ? `Moves: ${number(moving)}` : "Moves");
  drawList("#moves", moves.slice(0, GREATEST_MAX).map((move) => ({ id: move.id, value: describe(move) })));
}

/** Each node names the greatest among the groups that it leads. During a transfer, two nodes may name the same group. */
function drawGreatest(list, groups, name, field, format) {
  const byId = new Map(Object.values(groups.nodes).flatMap((node) => node[name] ?? []).map((group) => [group.id, group[field]]));
  const greatest = [...byId].sort(([, one], [, other]) => other - one).slice(0, GREATEST_MAX);
  drawList(list, greatest.map(([id, value]) => ({ id, value: format(value) })));
}

function drawList(list, entries) {
  keep($(`${list} ol`), entries, ({ id }) => id, () => copy("#entry"), (row, { id, value }) => {
    say(row.querySelector("p"), `Group ${id}`);
    say(row.querySelector("span"), value);
  });
}

