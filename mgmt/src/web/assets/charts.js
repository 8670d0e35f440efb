
// Charts: time axes in the browser's time zone, and a read-out for pointer, touch and keyboard.
{
  const DAY_MS = 86400000;
  // How near the pointer must be to a sample or an event, in pixels.
  const REACH = 8;
  const MAX_EVENT_LINES = 4;
  const clock = new Intl.DateTimeFormat(undefined, { hour: "numeric", minute: "2-digit" });
  const day = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });
  const moment = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

  // The read-out's chart and time. Kept outside the document, because live updates replace the charts.
  let shown = null;

  const plots = () => [...document.querySelectorAll(".plot")];

  function timelineOf(plot) {
    const data = plot.closest(".charts").dataset;
    const [from, until, step, span] = [data.from, data.until, data.step, data.span].map(Number);
    const share = (at) => Math.min(Math.max((at - from) / (until - from), 0), 1);
    const [points, events] = [plot.dataset.points, data.events].map((text) => JSON.parse(text));
    const stops = [...new Set([...points, ...events].map(([at]) => at))].sort((a, b) => a - b);
    return { from, until, step, span, share, points, events, stops, reach: REACH * (until - from) / plot.clientWidth };
  }

  function svgElement(tag, attributes, text = "") {
    const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.textContent = text;
    return element;
  }

  const rule = (x, more) => svgElement("line", { x1: x, x2: x, y1: 0, y2: "100%", ...more });

  // Moves the ticks to round local times, and makes the plot a slider over its samples and events.
  function prepare(plot) {
    const { from, until, step, share, stops } = timelineOf(plot);
    const offset = (at) => new Date(at).getTimezoneOffset() * 60000;
    const ticks = [];
    for (let local = Math.ceil((from - offset(from)) / step) * step; local + offset(until) < until; local += step) {
      const at = local + offset(local + offset(local));
      const x = `${share(at) * 100}%`;
      const label = (local % DAY_MS === 0 ? day : clock).format(at);
      ticks.push(rule(x), svgElement("text", { x, y: "100%", dy: "1.4em" }, label));
    }
    plot.querySelector(".times").replaceChildren(...ticks);
    const last = Math.max(stops.length - 1, 0);
    const summary = plot.querySelector("svg").getAttribute("aria-label");
    plot.setAttribute("role", "slider");
    for (const [name, value] of Object.entries({ min: 0, max: last, now: last, text: summary })) {
      plot.setAttribute(`aria-value${name}`, value);
    }
  }

  const nearest = (times, at) => times.reduce((a, b) => (Math.abs(b - at) < Math.abs(a - at) ? b : a), Infinity);

  // Returns the read-out's lines as [text, class].
  function describe(plot, { span, points, events, reach }, at) {
    const lines = [[moment.format(at), ""]];
    const point = points.findLast(([start]) => start <= at && at < start + span);
    plot.closest(".chart").querySelectorAll(".key > span").forEach((name, index) => {
      if (point) lines.push([`${name.textContent} ${point[index + 1]}`, `line-${index}`]);
    });
    if (!point) lines.push(["no data", "hint"]);
    const distance = ([when]) => Math.abs(when - at);
    const near = events.filter((event) => distance(event) <= reach).sort((a, b) => distance(a) - distance(b));
    for (const [, text] of near.slice(0, MAX_EVENT_LINES).sort(([a], [b]) => a - b)) lines.push([`▼ ${text}`, ""]);
    if (near.length > MAX_EVENT_LINES) lines.push([`and ${near.length - MAX_EVENT_LINES} more`, "hint"]);
    return lines;
  }

  function draw() {
    document.querySelectorAll(".plot .readout, .plot .cursor").forEach((old) => old.remove());
    const plot = shown && plots()[shown.index];
    if (!plot) return;
    const timeline = timelineOf(plot);
    const share = timeline.share(shown.at);
    for (const each of plots()) each.querySelector("svg").append(rule(`${share * 100}%`, { class: "cursor" }));
    const lines = describe(plot, timeline, shown.at);
    const element = (className, textContent = "") =>
      Object.assign(document.createElement("div"), { className, textContent });
    const readout = plot.appendChild(element("readout"));
    readout.append(...lines.map(([text, className]) => element(className, text)));
    // The read-out is beside the cursor, on the side with more space, and may cover the value axis.
    const [x, width] = [share * plot.clientWidth, readout.offsetWidth];
    const left = share > 0.5 ? x - width - REACH : x + REACH;
    readout.style.left = `${Math.max(Math.min(left, plot.clientWidth - width), -60)}px`;
    plot.setAttribute("aria-valuenow", Math.max(timeline.stops.indexOf(nearest(timeline.stops, shown.at)), 0));
    plot.setAttribute("aria-valuetext", lines.map(([text]) => text).join(", "));
  }

  function show(plot, at, byKeyboard = false) {
    if (!plot && !shown) return;
    shown = plot ? { index: plots().indexOf(plot), at, byKeyboard } : null;
    draw();
  }

  function followPointer(event) {
    const plot = event.target.closest?.(".plot");
    if (!plot) return event.type === "pointerdown" || !shown?.byKeyboard ? show(null) : undefined;
    const { from, until, span, stops, reach } = timelineOf(plot);
    const box = plot.getBoundingClientRect();
    const at = from + (event.clientX - box.left) / box.width * (until - from);
    const stop = nearest(stops, at);
    show(plot, Math.abs(stop - at) <= Math.max(reach, span) ? stop : at);
  }

  document.addEventListener("pointermove", followPointer);
  document.addEventListener("pointerdown", followPointer);

  document.addEventListener("keydown", (event) => {
    if (event.key === "Escape") return show(null);
    const plot = event.target.closest?.(".plot");
    if (!plot || event.altKey || event.ctrlKey || event.metaKey) return;
    const { stops } = timelineOf(plot);
    const now = shown ? stops.indexOf(nearest(stops, shown.at)) : stops.length;
    const moves = {
      ArrowLeft: -1, ArrowDown: -1, PageDown: -10, Home: -Infinity,
      ArrowRight: 1, ArrowUp: 1, PageUp: 10, End: Infinity,
    };
    if (!(event.key in moves) || stops.length === 0) return;
    event.preventDefault();
    show(plot, stops[Math.min(Math.max(now + moves[event.key], 0), stops.length - 1)], true);
  });

  // Only the Tab key opens the read-out, not the focus that a live update restores.
  document.addEventListener("keyup", (event) => {
    if (event.key !== "Tab") return;
    const plot = event.target.closest?.(".plot");
    show(plot, plot && (timelineOf(plot).stops.at(-1) ?? timelineOf(plot).until), true);
  });

  function prepareNewCharts() {
    const fresh = plots().filter((plot) => plot.getAttribute("role") !== "slider");
    if (fresh.length === 0) return;
    fresh.forEach(prepare);
    document.querySelector(".chart-foot .utc")?.remove();
    draw();
  }

  prepareNewCharts();
  new MutationObserver(prepareNewCharts).observe(document.body, { childList: true, subtree: true });
}
