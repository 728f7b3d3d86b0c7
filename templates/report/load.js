{
  // The chart of database load; history/load_page.py supplies its data. Times are seconds since the epoch.
  // Statements and names come from users: add them only as text nodes.
  const WAIT_TYPES = ["CPU", "IO", "Lock", "LWLock", "IPC", "Client", "Other"];
  const MARKS = {
    primary: { symbol: "▼", label: "failover or switchover" },
    backup: { symbol: "●", label: "backup" },
    change: { symbol: "◆", label: "applied change" },
  };
  const PLOT = { left: 36, top: 30, bottom: 208, height: 240 };
  const DAY = 86400;
  const TICK_STEPS = [120, 300, 600, 1200, 1800, 3600, 7200, 10800, 21600, 43200, DAY, 2 * DAY, 5 * DAY, 10 * DAY];
  const TICK_WIDTH = 64;
  const MAX_ROWS = 8;

  const part = (name) => document.getElementById(`load-${name}`);
  const data = JSON.parse(part("data").textContent);
  const chart = part("chart");

  // --- State. The address holds it, so that it survives a reload. `from` and `to` are times within bars ---

  const saved = new URLSearchParams(location.hash.slice(1));
  const state = {
    range: saved.get("range") ?? "1h",
    node: data.nodes.find((node) => node === saved.get("node")) ?? null,
    from: Number(saved.get("from")) || null,
    to: Number(saved.get("to")) || null,
  };
  const NO_SELECTION = { from: null, to: null };

  const saveState = () => {
    const parameters = new URLSearchParams(Object.entries(state).filter(([, value]) => value !== null));
    const focus = { id: document.activeElement.id, visible: document.activeElement.matches(":focus-visible") };
    history.replaceState(focus, "", `#${parameters}`);
  };
  const currentWindow = () => data.windows.find((each) => each.name === state.range) ?? data.windows[0];
  const barAt = (time) => {
    const { start, end, step } = currentWindow();
    const barStart = Math.min(Math.max(time - time % step, start), end - step);
    return { start: barStart, end: barStart + step };
  };
  const selection = () => {
    if (!state.from || !state.to) return null;
    const last = Math.max(state.from, state.to);
    if (last < currentWindow().start) return null;
    return { start: barAt(Math.min(state.from, state.to)).start, end: barAt(last).end };
  };

  // --- Sums ---

  class Totals extends Map {
    add(key, amount) { this.set(key, (this.get(key) ?? 0) + amount); }
    sum() { return [...this.values()].reduce((sum, amount) => sum + amount, 0); }
    largest() { return [...this].sort((a, b) => b[1] - a[1]).slice(0, MAX_ROWS); }
  }
  const overlap = (a, b) => Math.min(a.end, b.end) - Math.max(a.start, b.start);
  const waitType = (event) => WAIT_TYPES.find((type) => type === event.split(":")[0]) ?? "Other";
  const eventsIn = (range) => data.events.filter((event) => event.start < range.end && event.end >= range.start);

  // A period that is longer than a bar is spread evenly over its bars
  const periodsIn = (range) => currentWindow().periods
    .filter((period) => overlap(period, range) > 0 && (!state.node || period.node === state.node))
    .map((period) => ({ ...period, weight: overlap(period, range) / (period.end - period.start) }));

  const loadIn = (range) => {
    const recorded = new Totals();
    const byType = new Totals();
    for (const period of periodsIn(range)) {
      recorded.add(period.node, period.weight * period.recorded);
      for (const [type, seconds] of Object.entries(period.seconds)) byType.add(waitType(type), period.weight * seconds);
    }
    // Not each node's own average: after a failover, their sum would count the same clients twice
    const duration = Math.max(0, ...recorded.values());
    const missing = (state.node ? [state.node] : data.nodes).filter((node) => !recorded.has(node));
    return { ...range, byType, duration, missing, sessions: duration && byType.sum() / duration };
  };

  const allBars = () => {
    const { start, end, step } = currentWindow();
    return Array.from({ length: (end - start) / step }, (_, index) => loadIn(barAt(start + index * step)));
  };
  const peakOf = (bars) => bars.reduce((peak, bar) => (bar.sessions > peak.sessions ? bar : peak));

  const breakdownOf = (range) => {
    const sums = { statements: new Totals(), events: new Totals(), blockers: new Totals(), eventsByStatement: {} };
    for (const { waits, blockers, weight } of periodsIn(range)) {
      for (const [statement, event, seconds] of waits) {
        sums.statements.add(statement, weight * seconds);
        sums.events.add(event, weight * seconds);
        sums.eventsByStatement[statement] ??= new Totals();
        sums.eventsByStatement[statement].add(event, weight * seconds);
      }
      for (const [blocker, seconds] of blockers) sums.blockers.add(blocker, weight * seconds);
    }
    return sums;
  };

  // --- Text and elements ---

  const iso = (time) => new Date(1000 * time).toISOString();
  const date = (time) => new Date(1000 * time).toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
  const clock = (time) => iso(time).slice(11, 16);
  const percent = (share) => (share < 0.01 ? "<1%" : `${Math.round(100 * share)}%`);
  const formatSeconds = (seconds) => {
    if (seconds < 120) return `${Math.ceil(seconds)} s`;
    return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
  };
  const formatRange = ({ start, end }) => {
    const endDate = date(start) === date(end) ? "" : `${date(end)}, `;
    return `${date(start)}, ${clock(start)} to ${endDate}${clock(end)} UTC`;
  };
  const describeLoad = (load) => {
    if (!load.duration) return "no data was recorded";
    const missing = load.missing.length ? `; no data for ${load.missing.join(", ")}` : "";
    return `${load.sessions.toFixed(2)} active sessions on average${missing}`;
  };

  const elementsOf = (namespace) => (tag, attributes, ...children) => {
    const element = document.createElementNS(namespace, tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  };
  const html = elementsOf(document.body.namespaceURI);
  const svg = elementsOf(chart.namespaceURI);

  // --- Chart ---

  let plotWidth = 0;
  const xOf = (time) => {
    const { start, end } = currentWindow();
    return PLOT.left + plotWidth * Math.min(Math.max((time - start) / (end - start), 0), 1);
  };
  const barUnder = (pointer) => {
    const { start, end } = currentWindow();
    const share = (pointer.clientX - chart.getBoundingClientRect().left - PLOT.left) / plotWidth;
    return barAt(Math.floor(start + share * (end - start)));
  };
  const column = ({ start, end }) => ({ x: xOf(start), width: xOf(end) - xOf(start), y: PLOT.top, height: PLOT.bottom - PLOT.top });

  // At least one session, so that an idle cluster does not look busy
  const scaleFor = (peak) => {
    const highest = Math.max(peak, 1);
    const magnitude = 10 ** Math.floor(Math.log10(highest / 5));
    const step = [1, 2, 5, 10].map((factor) => factor * magnitude).find((each) => 5 * each >= highest);
    const steps = Math.ceil(highest / step);
    return { step, steps, pixelsPerSession: (PLOT.bottom - PLOT.top) / (step * steps) };
  };

  const drawAxes = (scale) => {
    const { start, end } = currentWindow();
    for (let index = 0; index <= scale.steps; index++) {
      const sessions = Number((index * scale.step).toFixed(1));
      const y = PLOT.bottom - sessions * scale.pixelsPerSession;
      chart.append(svg("line", { class: "gridline", x1: xOf(start), x2: xOf(end), y1: y, y2: y }));
      chart.append(svg("text", { x: PLOT.left - 7, y: y + 4, "text-anchor": "end" }, sessions));
    }
    const step = TICK_STEPS.find((each) => plotWidth * each / (end - start) >= TICK_WIDTH) ?? TICK_STEPS.at(-1);
    for (let time = Math.ceil(start / step) * step; xOf(time) < xOf(end) - TICK_WIDTH / 3; time += step) {
      const label = time % DAY ? clock(time) : date(time);
      chart.append(svg("text", { x: xOf(time), y: PLOT.bottom + 24, "text-anchor": "middle" }, label));
    }
  };

  const drawBar = (bar, scale, selected) => {
    const box = column(bar);
    if (bar.missing.length) {
      // If other nodes have data, the gap is a strip below the axis
      const extent = bar.duration ? { y: PLOT.bottom + 2, height: 7 } : {};
      chart.append(svg("rect", { ...box, ...extent, class: "gap", fill: "url(#load-hatch)" }));
    }
    const margin = box.width > 4 ? 0.5 : 0;
    const stack = svg("g", { class: selected && overlap(bar, selected) <= 0 ? "dimmed" : "", "shape-rendering": "crispEdges" });
    let y = PLOT.bottom;
    for (const type of WAIT_TYPES.filter((each) => bar.byType.has(each))) {
      const height = scale.pixelsPerSession * bar.byType.get(type) / bar.duration;
      y -= height;
      stack.append(svg("rect", { x: box.x + margin, width: box.width - 2 * margin, y, height, fill: `var(--${type})` }));
    }
    chart.append(stack);
  };

  const drawEvent = (event) => {
    const x = xOf(event.start);
    // Backups are frequent and take time, so they have a row of their own, and their line shows the duration
    const isBackup = event.kind === "backup";
    const path = isBackup ? `M${x},21 H${xOf(event.end)}` : `M${x},15 V${PLOT.bottom}`;
    chart.append(svg("path", { class: "eventline", d: path }));
    const title = svg("title", {}, `${clock(event.start)} ${event.text}`);
    chart.append(svg("text", { class: "mark", x, y: isBackup ? 25 : 12, "text-anchor": "middle" }, MARKS[event.kind].symbol, title));
  };

  const drawLegend = (bars, events) => {
    const key = (swatch, label) => html("span", {}, html("i", swatch), label);
    const legend = part("legend");
    legend.replaceChildren();
    for (const type of WAIT_TYPES) {
      if (bars.some((bar) => bar.byType.has(type))) legend.append(key({ class: "swatch", style: `background: var(--${type})` }, type));
    }
    if (bars.some((bar) => bar.missing.length)) legend.append(key({ class: "swatch gap" }, "no data (below the axis: for some nodes)"));
    for (const [kind, { symbol, label }] of Object.entries(MARKS)) {
      if (events.some((event) => event.kind === kind)) legend.append(html("span", {}, `${symbol} ${label}`));
    }
  };

  const drawChart = () => {
    const width = chart.getBoundingClientRect().width;
    plotWidth = Math.max(width - PLOT.left - 6, 1);
    const bars = allBars();
    const events = eventsIn(currentWindow());
    const scale = scaleFor(peakOf(bars).sessions);
    const selected = selection();
    const pattern = { id: "load-hatch", width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" };
    chart.setAttribute("viewBox", `0 0 ${width} ${PLOT.height}`);
    chart.replaceChildren(svg("pattern", pattern, svg("path", { class: "hatch", d: "M3,0 V6" })));
    if (selected) chart.append(svg("rect", { ...column(selected), class: "selected" }));
    drawAxes(scale);
    for (const bar of bars) drawBar(bar, scale, selected);
    events.forEach(drawEvent);
    drawLegend(bars, events);
  };

  // --- What happened in the selected range ---

  const caption = (text) => html("p", { class: "caption" }, text);
  const row = (left, ...right) => html("li", {}, html("div", {}, left), html("div", {}, ...right));
  const list = (title, rows) => (rows.length ? html("div", {}, html("h3", {}, title), html("ul", {}, ...rows)) : "");
  const meter = (byEvent, total) => {
    const pieces = byEvent.largest().map(([event, seconds]) => (
      html("i", { title: event, style: `width: ${100 * seconds / total}%; background: var(--${waitType(event)})` })
    ));
    return html("div", {}, percent(byEvent.sum() / total), html("div", { class: "meter" }, ...pieces));
  };

  const statementRow = (statement, byEvent, total) => {
    const [[mainEvent]] = byEvent.largest();
    const details = [`mostly ${mainEvent}`, statement.origin, statement.queryid && `queryid\u00a0${statement.queryid}`];
    const text = html("code", {}, statement.text || "(no text was recorded)");
    return row(meter(byEvent, total), text, caption(details.filter(Boolean).join(" · ")));
  };

  const drawBreakdown = () => {
    const range = selection() ?? currentWindow();
    const load = loadIn(range);
    const total = load.byType.sum();
    const sums = breakdownOf(range);
    const largest = sums.statements.largest();
    const statements = largest.map(([id]) => statementRow(data.statements[id], sums.eventsByStatement[id], total));
    const rest = 1 - new Totals(largest).sum() / total;
    if (rest >= 0.01) statements.push(row(percent(rest), caption("not itemized")));
    const waits = sums.events.largest().map(([event, seconds]) => row(meter(new Totals([[event, seconds]]), total), event));
    const blockers = sums.blockers.largest().map(([id, seconds]) => {
      const { session, text } = data.blockers[id];
      const lastStatement = text ? [caption("its last statement:"), html("code", {}, text)] : [];
      return row(formatSeconds(seconds), session, ...lastStatement);
    });
    const allEvents = eventsIn(range);
    const events = allEvents.slice(-MAX_ROWS).map((event) => {
      const time = html("div", {}, iso(event.start).slice(11, 19), caption(date(event.start)));
      return row(time, `${MARKS[event.kind].symbol} ${event.text}`);
    });
    const eventsTitle = allEvents.length > MAX_ROWS ? `Cluster events (the last ${MAX_ROWS} of ${allEvents.length})` : "Cluster events";

    part("summary").replaceChildren(html("b", {}, formatRange(range)), `: ${describeLoad(load)}`);
    part("clear").hidden = !selection();
    part("breakdown").replaceChildren(
      html("div", {}, list("Statements, by share of the load", statements), list("Blockers, by the time that others waited", blockers)),
      html("div", {}, list("Wait events", waits), list(eventsTitle, events)),
    );
    const options = ["--since", iso(range.start).slice(0, 16), "--until", iso(range.end).slice(0, 16)];
    if (state.node) options.push("--host", state.node);
    part("command").textContent = [`kbpg queries waits`, ...options].join(" ");
  };

  // --- Interaction ---

  const resetCaption = () => {
    part("caption").textContent = `Average active sessions, as of ${date(data.read_at)}, ${clock(data.read_at)} UTC`;
  };
  const draw = () => {
    for (const button of part("windows").children) button.setAttribute("aria-pressed", button.value === currentWindow().name);
    for (const button of part("nodes").children) button.setAttribute("aria-pressed", button.value === (state.node ?? ""));
    resetCaption();
    drawBreakdown();
    drawChart();
  };
  const update = (changes) => {
    Object.assign(state, changes);
    draw();
    saveState();
  };
  const select = (bar, extend) => update({ from: extend && selection() ? state.from : bar.start, to: bar.start });

  const addButton = (group, value, label, changes) => {
    const button = html("button", { type: "button", id: `load-${group}-${value}`, value }, label);
    button.addEventListener("click", () => update(changes));
    part(group).append(button);
  };
  for (const { name } of data.windows) addButton("windows", name, name, { range: name, ...NO_SELECTION });
  if (data.nodes.length > 1) {
    addButton("nodes", "", "All nodes", { node: null });
    for (const node of data.nodes) addButton("nodes", node, node, { node });
  }
  part("clear").addEventListener("click", () => {
    chart.focus();
    update(NO_SELECTION);
  });

  let beforeDrag = null;
  chart.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    beforeDrag = { ...state };
    chart.focus({ preventScroll: true, focusVisible: false });
    select(barUnder(event), event.shiftKey);
  });
  chart.addEventListener("pointermove", (event) => {
    const bar = barUnder(event);
    if (beforeDrag && bar.start !== state.to) select(bar, true);
    part("caption").textContent = `${formatRange(bar)}: ${describeLoad(loadIn(bar))}`;
  });
  // The touch turned out to scroll the page
  chart.addEventListener("pointercancel", () => {
    update(beforeDrag);
    beforeDrag = null;
  });
  addEventListener("pointerup", () => { beforeDrag = null; });
  chart.addEventListener("pointerleave", resetCaption);
  chart.addEventListener("keydown", (event) => {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key === "Escape") update(NO_SELECTION);
    const { start, end, step } = currentWindow();
    const cursor = selection() ? state.to : end;
    const targets = { ArrowLeft: cursor - step, ArrowRight: cursor + step, Home: start, End: end, Enter: peakOf(allBars()).start };
    if (!(event.key in targets)) return;
    event.preventDefault();
    select(barAt(targets[event.key]), event.shiftKey);
  });

  draw();
  if (history.state?.id) {
    document.getElementById(history.state.id)?.focus({ preventScroll: true, focusVisible: history.state.visible });
  }
  addEventListener("focusin", saveState);
  addEventListener("click", saveState);
  addEventListener("resize", drawChart);
}
