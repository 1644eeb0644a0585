// The text panels: progress, the node's rows, logged values, contributions, traffic, sample output and nodes.

import { path } from "./chart.js";
import { bytes, count, duration, element, loss, shape, speed } from "./text.js";

const RATES_MAX = 300;
const COMMAND = /((?:'[^'\n]*\/gossamer'|[^\s']*gossamer) [a-z].*?)(?= {4}|; |\n|$)/;

const find = (selector) => document.querySelector(selector);

const hasQuote = (node) => node.querySelector(".quote");

/** Set the children of `parent` to `wanted`. Unchanged elements stay in place, so text selections survive. */
function update(parent, wanted) {
  wanted.forEach((made, at) => {
    const there = parent.children[at];
    if (!there) parent.append(made);
    else if (there.isEqualNode(made)) return;
    else if (made.tagName === "TR" || (made.className === there.className && hasQuote(made))) update(there, [...made.children]);
    else there.replaceWith(made);
  });
  while (parent.children.length > wanted.length) parent.lastElementChild.remove();
}

export function showHead(scene) {
  const { step, steps_total: total } = scene;
  find("#run").textContent = scene.run || "Gossamer";
  find("#phase").textContent = scene.doing ? `${scene.phase}: ${scene.doing}` : scene.phase;
  const facts = [scene.progress, scene.remaining, scene.model, scene.private && "invite only"];
  facts.push(scene.is_stored ? "the node is stopped" : `up ${duration(scene.uptime_s)}`);
  find("#facts").textContent = facts.filter(Boolean).join(" · ");
  // A run can finish before its last step.
  const done = scene.is_finished ? 1 : total ? Math.min(1, step / total) : 0;
  find("#progress").hidden = scene.unit === "step"; // A user's own loop has no known length.
  find("#progress").ariaValueNow = Math.floor(100 * done);
  find("#progress div").style.transform = `scaleX(${done})`;
  document.title = `${scene.run || "Gossamer"}: ${scene.phase}`;
}

/** Return a command in which no line break splits an option. */
function command(text) {
  const code = element("code");
  code.append(...text.split(/(?<= )(--[\w-]+)/).map((part, at) => (at % 2 ? element("span", part) : part)));
  return code;
}

const withCommands = (text) => text.split(COMMAND).map((part, at) => (at % 2 ? command(part) : part));

/** One click selects a suggested command. An unchanged text is left alone, so that it is announced only once. */
export function setWithCommands(parent, text) {
  if (parent.textContent !== text) parent.replaceChildren(...(text ? withCommands(text) : []));
}

/** Show each of the node's rows in the section for its kind, as the terminal words it. */
export function showRows({ rows, verdict, figures, export: commands }) {
  for (const section of document.querySelectorAll("[data-kind]")) {
    const items = rows.filter((row) => row.kind === section.dataset.kind).map(rowItem);
    section.hidden = !items.length;
    update(section.querySelector(".rows"), items);
  }
  find("#result").className = verdict;
  update(find("#result .figures"), figures.map(figureItem));
  find("#result .export").hidden = !(commands && verdict);
  update(find("#result .export p"), commands.split("    ").map(command));
}

function rowItem({ label, text, quote, after }) {
  const [item, value] = [element("div", "", `row-${label}`), element("dd")];
  if (quote) value.append(element("span", text), element("bdi", quote, "quote"), element("span", after));
  else value.append(...withCommands(text));
  item.append(element("dt", label), value);
  return item;
}

function figureItem({ label, before, after, verdict }) {
  const [item, values] = [element("div", "", verdict), element("dd")];
  values.append(element("span", before && `${before} → `, "before"), element("span", after, "after"));
  item.append(element("dt", label), values);
  return item;
}

export function showText(text, at_s) {
  find("#writes").hidden = !text;
  if (!text) return;
  if (find("#writes pre").textContent !== text.text) find("#writes pre").textContent = text.text;
  find("#writes small").textContent = [text.name, `${duration(at_s - text.at_s)} ago`].filter(Boolean).join(", ");
}

/** Return a cell with a member's label, whose short peer id is less prominent than its name. */
function nameCell({ key, name }) {
  const id = ` (${key.slice(-8)})`;
  const [cell, hasId] = [element("td"), name.endsWith(id)];
  cell.append(element("bdi", hasId ? name.slice(0, -id.length) : name), element("span", hasId ? id : "", "peer-id"));
  return cell;
}

export function showContributions(scene, colours) {
  const { contributors, contributors_left_out: more } = scene;
  find("#contributions").hidden = !contributors.length;
  find("#contributions small").textContent = `to ${scene.contributions_scope}`;
  find("#contributions .tokens").textContent = `${scene.unit}s trained`;
  find("#contributions .left-out").textContent = more ? `${count(more)} more not shown. ` : "";
  const rows = contributors.map((member) => {
    const [row, name, bar] = [element("tr"), nameCell(member), element("div", "", "bar")];
    bar.style.color = colours.of(member.key);
    bar.style.width = `${Math.round(100 * member.share)}%`;
    name.append(bar);
    const figures = [member.tokens === null ? "–" : count(member.tokens), count(member.merges)];
    figures.push(`${(100 * member.share).toFixed(1)}%`);
    row.append(name, ...figures.map((text) => element("td", text, "number")));
    return row;
  });
  update(find("#contributions tbody"), rows);
}

export function showNodes({ dots, links, unit }) {
  find("#nodes .speed").textContent = `${unit}s/s`;
  const rows = dots.map((dot) => {
    const row = element("tr");
    const name = nameCell(dot);
    if (dot.problem) name.append(element("small", dot.problem));
    row.append(name, element("td", dot.state, dot.health), element("td", connections(dot, links), "wide"));
    const machine = [dot.device, dot.version && `v${dot.version}`].filter(Boolean);
    row.append(element("td", machine.join(" · "), "wide"));
    if (dot.speed) machine.push(`${speed(dot.speed)} ${unit}s/s`);
    name.append(element("small", machine.join(" · "), "narrow"));
    const moved = dot.watched ? [bytes(dot.sent ?? 0), bytes(dot.received ?? 0)] : ["", ""];
    moved.unshift(dot.watched || dot.speed ? speed(dot.speed ?? 0) : "");
    row.append(element("td", count(dot.step ?? 0), "number"), element("td", loss(dot.loss), "number"));
    row.append(...moved.map((text) => element("td", text, "number wide")));
    return row;
  });
  update(find("#nodes tbody"), rows);
}

function connections(dot, links) {
  const own = links.filter((link) => link.a === dot.key || link.b === dot.key);
  const relayed = own.filter((link) => link.relay).length;
  if (dot.watched) return `${own.length - relayed} direct${relayed ? `, ${relayed} relayed` : ""}`;
  return own.length ? (relayed ? "relayed" : "direct") : "–";
}

/** The values that the user's program logs, each with its curve since the page was opened. */
export class LoggedValues {
  constructor(section) {
    this.section = section;
    this.histories = new Map();
  }

  show({ logged, phase }) {
    const entries = Object.entries(logged);
    this.section.hidden = !entries.length;
    const rows = entries.map(([name, value]) => {
      const history = this.histories.get(name) ?? [];
      if (value !== null && phase === "training") history.push(value);
      this.histories.set(name, history.slice(-RATES_MAX));
      const [row, curve] = [element("tr"), element("td", "", "trend")];
      curve.append(sparkline(history));
      row.append(element("td", name), curve, element("td", value === null ? "nan" : loss(value), "number"));
      return row;
    });
    update(this.section.querySelector("tbody"), rows);
  }
}

function sparkline(values) {
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const x = (at) => (RATES_MAX * at) / Math.max(1, values.length - 1);
  const y = (at) => (high > low ? 19 - (18 * (values[at] - low)) / (high - low) : 10);
  const svg = shape("svg", { viewBox: `0 0 ${RATES_MAX} 20`, preserveAspectRatio: "none", "aria-hidden": true });
  svg.append(shape("path", { d: path(values.length, x, y) }));
  return svg;
}

/** Total traffic, and transfer rates since the page was opened. */
export class Traffic {
  constructor(section) {
    this.svg = section.querySelector("svg");
    this.today = section.querySelector("small");
    this.figures = [...section.querySelectorAll("dd")];
    this.rates = [];
    this.last = null;
  }

  show(scene, at_s) {
    const now = { at_s, sent: scene.sent, received: scene.received };
    if (this.last && at_s > this.last.at_s) {
      const rate = (name) => Math.max(0, now[name] - this.last[name]) / (at_s - this.last.at_s);
      this.rates.push([rate("sent"), rate("received")]);
      if (this.rates.length > RATES_MAX) this.rates.shift();
    }
    this.last = now;
    const [sent, received] = this.rates.at(-1) ?? [0, 0];
    const texts = [bytes(scene.sent), `${bytes(sent)}/s`, bytes(scene.received), `${bytes(received)}/s`];
    this.figures.forEach((figure, at) => (figure.textContent = texts[at]));
    this.today.textContent = `today: ${bytes(scene.sent_today)} sent, ${bytes(scene.received_today)} received`;
    this.draw();
  }

  draw() {
    const [width, height] = [this.svg.clientWidth, this.svg.clientHeight];
    const most = Math.max(1, ...this.rates.flat());
    const curves = ["sent", "received"].map((name, which) => {
      const x = (at) => width - ((this.rates.length - 1 - at) / Math.max(this.rates.length - 1, 59)) * width;
      const y = (at) => height - 2 - (this.rates[at][which] / most) * (height - 4);
      return shape("path", { class: name, d: path(this.rates.length, x, y) });
    });
    this.svg.replaceChildren(...curves);
  }
}
