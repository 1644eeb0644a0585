// The swarm graph: nodes, their connections and their progress.

import { count, loss, plural, shape } from "./text.js";

const HEIGHT = 330;
const MERGED_MS = 1600;
/** Merges flash only if they are at least this far apart. */
const CALM_MS = 5000;
const NAME_MAX = 22;

export class Swarm {
  constructor(section) {
    this.svg = section.querySelector("svg");
    this.title = section.querySelector("small");
    this.leftOut = section.querySelector(".left-out");
    this.note = section.querySelector(".note");
    this.drawn = "";
    this.moving = new Map();
    this.merges = null;
    this.mergedAt = -Infinity;
  }

  show(scene, colours) {
    const { dots, links } = scene;
    const up = dots.filter((dot) => dot.health === "up").length;
    this.title.textContent = `${plural(up, "node")} up, ${plural(links.length, "connection")}`;
    this.leftOut.textContent = scene.left_out ? `${count(scene.left_out)} more not shown` : "";
    this.note.hidden = dots.length < 3 || dots.filter((dot) => dot.watched).length > 1;
    const width = this.svg.clientWidth;
    const drawn = JSON.stringify([width, links, dots.map((dot) => [dot.key, dot.name, dot.health])]);
    if (drawn !== this.drawn) this.draw(dots, links, width, colours);
    this.drawn = drawn;
    if (this.merges !== null && scene.merges > this.merges) this.merged();
    this.merges = scene.merges;
    for (const dot of dots) {
      const { done, words, title } = this.moving.get(dot.key);
      title.textContent = `${dot.name}: ${dot.state}`;
      const taken = scene.steps_total ? Math.min(100, (100 * dot.step) / scene.steps_total) : 0;
      const share = scene.is_finished ? 100 : taken;
      done.setAttribute("stroke-dasharray", `${share} 100`);
      done.setAttribute("visibility", share ? "visible" : "hidden");
      const isTraining = dot.loss != null && !["idle", "finished"].includes(dot.state);
      words.textContent = dot.health === "up" && isTraining ? loss(dot.loss) : dot.state;
    }
  }

  /** Flash the connections to signal a merge. */
  merged() {
    const since = performance.now() - this.mergedAt;
    this.mergedAt = performance.now();
    if (since < CALM_MS) return;
    this.svg.classList.add("merged");
    setTimeout(() => this.svg.classList.remove("merged"), MERGED_MS);
  }

  draw(dots, links, width, colours) {
    const places = placed(dots, width);
    this.svg.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
    this.moving.clear();
    const lines = links.flatMap((link) => {
      const through = [link.a, ...(places.has(link.relay) ? [link.relay] : []), link.b];
      return through.slice(1).map((key, at) => {
        const [from, to] = [places.get(through[at]), places.get(key)];
        const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
        return shape("line", { ...ends, class: link.relay ? "relayed" : "direct" });
      });
    });
    this.svg.replaceChildren(...lines, ...dots.map((dot) => this.dot(dot, places.get(dot.key), colours)));
    for (const dot of dots) keepInside(this.moving.get(dot.key).name, places.get(dot.key).x, width);
  }

  dot(dot, { x, y, size }, colours) {
    const group = shape("g", { class: dot.health, transform: `translate(${x} ${y})` });
    group.style.color = colours.of(dot.key);
    const ring = { r: size, fill: "none", "stroke-width": size / 5, pathLength: 100 };
    const done = shape("circle", { ...ring, class: "done", transform: "rotate(-90)" });
    // Labels face outward, away from the connections.
    const labelY = y < HEIGHT / 2 - 1 ? -size - 22 : size + 16;
    const words = shape("text", { class: "quiet", y: labelY + 13, "text-anchor": "middle" });
    group.append(shape("circle", { ...ring, class: "track" }), done);
    group.append(shape("circle", { r: size * 0.62, class: "core", "stroke-width": 1.5 }));
    const name = shape("text", { y: labelY, "text-anchor": "middle" }, cut(dot.name));
    if (size > 8) group.append(name, words);
    const title = shape("title");
    group.append(title);
    this.moving.set(dot.key, { done, name, words, title });
    return group;
  }
}

/** Shift a label that is centered at `x`, so that all of it is within `width`. */
function keepInside(label, x, width) {
  const half = label.getComputedTextLength() / 2 + 2;
  label.setAttribute("x", Math.max(half, Math.min(x, width - half)) - x);
}

function cut(name) {
  const letters = [...new Intl.Segmenter().segment(name)].map(({ segment }) => segment);
  return letters.length > NAME_MAX ? `${letters.slice(0, NAME_MAX - 1).join("")}…` : name;
}

/** Lay out the dots in rings. Members are equals, so none is in the center. */
function placed(dots, width) {
  const others = dots.filter((dot) => !dot.watched).sort((a, b) => (a.key < b.key ? -1 : 1));
  const around = [...dots.filter((dot) => dot.watched), ...others];
  const rings = Math.ceil(around.length / 14);
  const size = rings > 1 ? Math.max(4, 14 - 2 * rings) : 17;
  const places = new Map();
  around.forEach((dot, at) => {
    const ring = at % rings;
    const reach = around.length === 1 ? 0 : 1 - (0.62 * ring) / rings;
    const angle = Math.PI + (2 * Math.PI * at) / around.length - (around.length > 2 ? Math.PI / 6 : 0);
    places.set(dot.key, {
      x: width / 2 + Math.cos(angle) * reach * Math.min(width / 2 - 76, 150),
      y: HEIGHT / 2 + Math.sin(angle) * reach * (HEIGHT / 2 - 52),
      size,
    });
  });
  return places;
}
