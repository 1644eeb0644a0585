// The loss chart: one curve per monitored node, with a marker for each merge.

import { marks, path, times } from "./chart.js";
import { count, duration, element, loss, plural, shape } from "./text.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [34, 6, 12, 22];
const MERGE_PIXELS_MIN = 7;
const MERGES_MAX = 1024;

export class Loss {
  constructor(section) {
    this.svg = section.querySelector("svg");
    this.title = section.querySelector("small");
    this.legend = section.querySelector(".legend");
    this.curves = new Map();
    this.merges = [];
    this.pointer = null;
    this.svg.addEventListener("pointermove", (event) => this.point(event.offsetX));
    this.svg.addEventListener("pointerleave", () => this.point(null));
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  clear() {
    this.curves.clear();
    this.merges = [];
  }

  add(curves, merges) {
    for (const [key, points] of Object.entries(curves)) {
      const curve = this.curves.get(key) ?? { at_s: [], step: [], loss: [] };
      for (const name of Object.keys(curve)) for (const each of points[name]) curve[name].push(each);
      this.curves.set(key, curve);
    }
    this.merges.push(...merges);
    while (this.merges.length >= MERGES_MAX) this.merges = this.merges.filter((_, at) => at % 2 === 0);
  }

  show(scene, colours) {
    this.dots = scene.dots.filter((dot) => this.curves.has(dot.key));
    this.colours = colours;
    this.unit = scene.unit;
    this.total = scene.steps_total || Infinity;
    this.merged = scene.merges ? `, ${plural(scene.merges, "merge")} ◆` : "";
    this.title.textContent = "no data yet";
    this.draw();
  }

  /** Move the cursor to `x` and show its values in the legend, or the latest values if `x` is null. */
  point(x) {
    this.pointer = x;
    if (!this.dots?.length) return;
    const at_s = x === null ? null : this.time(x);
    const place = at_s === null ? -1 : this.x(at_s);
    this.cursor.setAttribute("x1", place);
    this.cursor.setAttribute("x2", place);
    this.describe(at_s);
  }

  draw() {
    if (!this.dots?.length) {
      this.svg.replaceChildren();
      this.legend.replaceChildren();
      return;
    }
    this.scale();
    const curves = this.dots.map((dot) => {
      const { at_s: when, loss: values } = this.curves.get(dot.key);
      const drawn = path(when.length, (at) => this.x(when[at]), (at) => this.y(values[at]));
      const curve = shape("path", { d: drawn, class: dot.alone ? "curve alone" : "curve" });
      curve.style.color = this.colours.of(dot.key);
      return curve;
    });
    this.cursor = this.verticalLine(-1, "cursor");
    this.svg.replaceChildren(...this.axes(), ...this.mergeMarks(), ...curves, this.cursor);
    this.point(this.pointer);
  }

  /** Compute the scales. The loss axis is logarithmic because losses fall fast at first. */
  scale() {
    const [width, height] = [this.svg.clientWidth, this.svg.clientHeight];
    let [first, last, low, high] = [Infinity, this.merges.at(-1)?.at_s ?? -Infinity, Infinity, -Infinity];
    for (const { key } of this.dots) {
      const curve = this.curves.get(key);
      first = Math.min(first, curve.at_s[0]);
      last = Math.max(last, curve.at_s.at(-1));
      for (const value of curve.loss) {
        if (value < low) low = value;
        if (value > high) high = value;
      }
    }
    [low, high] = [Math.max(low * 0.97, 1e-4), Math.max(high * 1.03, 2e-4)];
    const [span, ratio] = [Math.max(last - first, 1), Math.log(high / low)];
    const [wide, tall] = [width - LEFT - RIGHT, height - TOP - BOTTOM];
    Object.assign(this, { width, floor: height - BOTTOM, first, last, low, high });
    this.x = (at_s) => LEFT + ((at_s - first) / span) * wide;
    this.y = (value) => TOP + (Math.log(high / Math.max(value, low)) / ratio) * tall;
    this.time = (x) => Math.min(last, Math.max(first, first + ((x - LEFT) / wide) * span));
  }

  axes() {
    const lines = marks(this.low, this.high, 5).flatMap((value) => [
      shape("line", { x1: LEFT, x2: this.width - RIGHT, y1: this.y(value), y2: this.y(value), class: "grid" }),
      shape("text", { x: 0, y: this.y(value) + 4, class: "quiet" }, String(Number(value.toPrecision(3)))),
    ]);
    const names = times(0, this.last - this.first, this.width / 70).map((since) => {
      const x = this.x(this.first + since);
      const anchor = x > this.width - 30 ? "end" : since ? "middle" : "start";
      return shape("text", { x, y: this.floor + 17, class: "quiet", "text-anchor": anchor }, duration(since));
    });
    return [...lines, ...names];
  }

  /** Return a line and a marker for each merge, or only markers if lines would fill the chart. */
  mergeMarks() {
    const shown = this.merges.filter((merge) => merge.at_s >= this.first);
    const dense = shown.length * MERGE_PIXELS_MIN > this.width;
    return shown.flatMap((merge) => {
      const x = this.x(merge.at_s);
      const mark = shape("path", { d: `M${x} ${TOP - 10}l4 5l-4 5l-4-5z`, class: "merge-mark" });
      return dense ? [mark] : [this.verticalLine(x, "merge"), mark];
    });
  }

  verticalLine(x, name) {
    return shape("line", { x1: x, x2: x, y1: TOP, y2: this.floor, class: name });
  }

  /** Fill the legend with the losses at `at_s`, or the latest ones if it is null. */
  describe(at_s) {
    const entries = this.dots.map((dot) => {
      const curve = this.curves.get(dot.key);
      const entry = element("li");
      entry.style.color = this.colours.of(dot.key);
      const value = at_s === null ? dot.loss : curve.loss[nearest(curve.at_s, at_s)];
      entry.append(element("span", `${dot.name} ${loss(value)}`));
      return entry;
    });
    this.legend.replaceChildren(...entries);
    const curve = this.curves.get(this.dots[0].key);
    this.title.textContent =
      at_s === null
        ? `training loss per ${this.unit}${this.merged}`
        : `after ${duration(at_s - this.first)}, at step ${count(Math.min(this.total, curve.step[nearest(curve.at_s, at_s)]))}`;
  }
}

/** Return the index of the last item of `sorted` that is at most `value`. */
function nearest(sorted, value) {
  let [low, high] = [0, sorted.length - 1];
  while (low < high) {
    const middle = Math.ceil((low + high) / 2);
    if (sorted[middle] <= value) low = middle;
    else high = middle - 1;
  }
  return low;
}
