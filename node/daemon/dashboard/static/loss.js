// The loss charts: each member's training loss, and the held-out loss of the merged model. Both are by step.

import { evenMarks, marks, path, stepMarks } from "./chart.js";
import { count, element, loss, plural, shape } from "./text.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [58, 12, 12, 38];
const LEGEND_ENTRIES_MAX = 16;
/** The arrow keys move the cursor across a chart in this many presses. */
const KEY_STOPS = 40;
/** A curve gets a dot for each point if its points are on average this many pixels apart. */
const POINT_PIXELS_MIN = 12;

/**
 * Axes, curves and a cursor. A subclass sets `curves` (each with `step`, `loss` and `colour`), `unit` and `last`
 * (the highest step), and implements `marks()` and `describe(step)`.
 */
class LossChart {
  constructor(section) {
    this.section = section;
    this.svg = section.querySelector("svg");
    this.title = section.querySelector("small");
    this.legend = section.querySelector(".legend");
    this.curves = [];
    this.changes = [];
    this.pointer = null;
    this.svg.tabIndex = 0;
    this.legend.id = `${section.id}-legend`;
    this.svg.setAttribute("aria-describedby", this.legend.id);
    for (const name of ["pointerdown", "pointermove"]) this.svg.addEventListener(name, (event) => this.point(event.offsetX));
    // A finger leaves as soon as it has tapped.
    this.svg.addEventListener("pointerleave", (event) => event.pointerType === "touch" || this.point(null));
    this.svg.addEventListener("blur", () => this.point(null));
    this.svg.addEventListener("keydown", (event) => this.move({ ArrowLeft: -1, ArrowRight: 1 }[event.key]));
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  /** Move the cursor to `x` and show its values in the legend, or the latest values if `x` is null. */
  point(x) {
    this.pointer = x;
    if (!this.curves.length) return;
    const step = x === null ? null : this.stepAt(x);
    const place = step === null ? -1 : this.x(step);
    this.cursor.setAttribute("x1", place);
    this.cursor.setAttribute("x2", place);
    this.describe(step);
  }

  move(direction) {
    if (!(direction && this.curves.length)) return;
    const step = this.pointer === null ? this.last : this.stepAt(this.pointer);
    this.point(this.x(step + direction * Math.ceil(this.last / KEY_STOPS)));
  }

  draw() {
    if (!this.curves.length || this.section.hidden) {
      this.title.textContent = this.unit === "step" ? "no data yet: report it with swarm.log(loss=...)" : "no data yet";
      this.svg.replaceChildren();
      this.legend.replaceChildren();
      return;
    }
    this.scale();
    this.cursor = this.verticalLine(-1, "cursor");
    const curves = this.curves.map((curve) => this.curve(curve));
    this.svg.replaceChildren(...this.axes(), ...this.changeMarks(), ...this.marks(), ...curves, this.cursor);
    this.point(this.pointer);
  }

  curve({ step, loss: values, colour, dashed, dotted }) {
    const [x, y] = [(at) => this.x(step[at]), (at) => this.y(values[at])];
    const group = shape("g");
    group.style.color = colour;
    group.append(shape("path", { d: path(step.length, x, y), class: dashed ? "curve alone" : "curve" }));
    if (step.length === 1 || (dotted && step.length * POINT_PIXELS_MIN < this.width)) {
      group.append(...step.map((_, at) => shape("circle", { cx: x(at), cy: y(at), r: 2.5, class: "point" })));
    }
    return group;
  }

  /** Compute the scales. The loss axis is logarithmic, because losses fall fast at first, unless one is negative. */
  scale() {
    const [width, height] = [this.svg.clientWidth, this.svg.clientHeight];
    const losses = this.curves.flatMap((curve) => [Math.min(...curve.loss), Math.max(...curve.loss)]);
    const [least, most] = [Math.min(...losses), Math.max(...losses)];
    const linear = least < 0;
    const margin = 0.03 * (most - least || -least);
    const low = linear ? least - margin : 0.97 * least || 1e-4;
    const high = linear ? most + margin : Math.max(1.03 * most, 1.05 * low);
    const scaled = linear ? (value) => value : (value) => Math.log(Math.max(value, low));
    const [wide, tall] = [width - LEFT - RIGHT, height - TOP - BOTTOM];
    Object.assign(this, { width, floor: height - BOTTOM, low, high, linear });
    this.x = (step) => LEFT + (step / this.last) * wide;
    this.y = (value) => TOP + ((scaled(high) - scaled(value)) / (scaled(high) - scaled(low))) * tall;
    this.stepAt = (x) => Math.round(Math.min(1, Math.max(0, (x - LEFT) / wide)) * this.last);
  }

  axes() {
    const label = (text, attributes) => shape("text", { class: "quiet", "text-anchor": "middle", ...attributes }, text);
    const title = `${this.unit === "step" ? "loss" : `loss per ${this.unit}`}${this.linear ? "" : " (log scale)"}`;
    const losses = (this.linear ? evenMarks : marks)(this.low, this.high, Math.max(2, this.floor / 40)).flatMap((value) => [
      shape("line", { x1: LEFT, x2: this.width - RIGHT, y1: this.y(value), y2: this.y(value), class: "grid" }),
      label(tickText(Number(value.toPrecision(4))), { x: LEFT - 8, y: this.y(value) + 4, "text-anchor": "end" }),
    ]);
    const steps = stepMarks(this.last, this.width / 80).flatMap((step) => {
      const x = this.x(step);
      return [
        shape("line", { x1: x, x2: x, y1: this.floor, y2: this.floor + 4, class: "grid" }),
        label(count(step), { x, y: this.floor + 17, "text-anchor": x > this.width - 24 ? "end" : "middle" }),
      ];
    });
    return [
      ...losses,
      ...steps,
      shape("line", { x1: LEFT, x2: this.width - RIGHT, y1: this.floor, y2: this.floor, class: "grid" }),
      label("step", { x: this.x(this.last / 2), y: this.floor + 33 }),
      label(title, { transform: `translate(10 ${this.floor / 2}) rotate(-90)` }),
    ];
  }

  changeMarks() {
    return this.changes.map((step) => {
      const line = this.verticalLine(this.x(step), "change");
      line.append(shape("title", {}, "change of plan"));
      return line;
    });
  }

  verticalLine(x, name) {
    return shape("line", { x1: x, x2: x, y1: TOP, y2: this.floor, class: name });
  }
}

export class TrainingLoss extends LossChart {
  points = new Map();
  mergeSteps = [];

  add({ curves, merge_steps: mergeSteps }) {
    this.points = new Map(Object.entries(curves));
    this.mergeSteps = mergeSteps;
  }

  lastStep() {
    return Math.max(0, ...this.mergeSteps, ...[...this.points.values()].map((curve) => curve.step.at(-1)));
  }

  show(scene, colours, last) {
    this.section.hidden = scene.has_privacy;
    // A member that left long ago is only among the contributors.
    const members = new Map([...scene.contributors, ...scene.dots].map((member) => [member.key, member]));
    this.curves = [...this.points].map(([key, points]) => {
      const { name = key.slice(-8), loss: latest, alone } = members.get(key) ?? {};
      return { ...points, name, latest: latest ?? points.loss.at(-1), colour: colours.of(key), dashed: alone };
    });
    this.curves.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    Object.assign(this, { unit: scene.unit, merges: scene.merges, changes: scene.change_marks, last });
    this.draw();
  }

  marks() {
    return this.mergeSteps.flatMap((step) => [
      this.verticalLine(this.x(step), "merge"),
      shape("path", { d: `M${this.x(step)} ${TOP - 10}l4 5l-4 5l-4-5z`, class: "merge-mark" }),
    ]);
  }

  describe(step) {
    const entries = this.curves.slice(0, LEGEND_ENTRIES_MAX).map((curve) => {
      const covered = step >= curve.step[0] && step <= curve.step.at(-1);
      const value = step === null ? curve.latest : covered ? curve.loss[nearest(curve.step, step)] : null;
      return legendEntry(`${curve.name} ${loss(value)}`, curve.colour);
    });
    const more = this.curves.length - entries.length;
    this.legend.replaceChildren(...entries, ...(more ? [legendEntry(`and ${more} more`, "", "plain")] : []));
    const merges = this.merges ? `, ${plural(this.merges, "merge")}${this.mergeSteps.length ? " ◆" : ""}` : "";
    this.title.textContent = step === null ? `of each member${merges}` : `at step ${count(step)}`;
  }
}

export class HeldOutLoss extends LossChart {
  show({ held_out: heldOut, unit, figures, has_privacy: hasPrivacy, next_point: nextPoint, change_marks: changes }, last) {
    const points = heldOut?.points ?? [];
    this.section.hidden = !points.length;
    const [step, values] = [points.map((point) => point.step), points.map((point) => point.loss)];
    this.curves = points.length ? [{ step, loss: values, colour: "var(--ink)", dotted: true }] : [];
    Object.assign(this, { heldOut, nextPoint, changes, unit: hasPrivacy ? "token" : unit, figures, last, best: heldOut?.best_is_clear ? heldOut.best : null });
    this.draw();
  }

  marks() {
    const { best } = this;
    return best ? [shape("circle", { cx: this.x(best.step), cy: this.y(best.loss), r: 7, class: "best" })] : [];
  }

  describe(step) {
    const { best } = this;
    const { points, rising, sample_size: size } = this.heldOut;
    // One-byte mode has no merges, and so no best one. Each plan numbers its own.
    const when = (point) => (this.heldOut.best && !this.changes.length ? `at merge ${count(point.height)}` : `at step ${count(point.step)}`);
    const text = (point) => `${loss(point.loss)} ${point.height || point.step ? when(point) : "before training"}`;
    const shown = step === null ? points.at(-1) : points[nearest(this.curves[0].step, step)];
    const entry = legendEntry(step === null ? `latest ${text(shown)}${rising ? ", rising" : ""}` : text(shown));
    const first = points.length > 1 ? [legendEntry(text(points[0]))] : [];
    // The result covers all held-out data. The ends of this curve would be a second, different pair of losses.
    const ends = !this.figures.length ? [...first, entry] : step === null ? [] : [entry];
    this.legend.replaceChildren(...ends, ...(best ? [legendEntry(`best ${text(best)}`, "", "best")] : []));
    const about = [`on a sample of ${plural(size, this.unit)}`, this.nextPoint].filter(Boolean).join("; ");
    this.title.textContent = step === null ? about : `at step ${count(shown.step)}`;
  }
}

const tickText = (value) => (value && Math.abs(value) < 1e-3 ? value.toExponential() : String(value));

function legendEntry(text, colour = "", className = "") {
  const entry = element("li", "", className);
  entry.style.color = colour;
  entry.append(element("span", text));
  return entry;
}

/** Return the index of the last item of `sorted` that is at most `value`, or 0 if there is none. */
const nearest = (sorted, value) => Math.max(0, sorted.findLastIndex((each) => each <= value));
