// Subscribes to the node's server-sent events and updates the panels.

import { Comparison } from "./compare.js";
import { showControls } from "./controls.js";
import {
  LoggedValues,
  showContributions,
  showHead,
  showNodes,
  showProblems,
  showResult,
  showText,
  showWaiting,
  Traffic,
  withCommands,
} from "./details.js";
import { HeldOutLoss, TrainingLoss } from "./loss.js";
import { Swarm } from "./swarm.js";

const RETRY_MS = 2000;
/** The node normally sends an event every second. */
const SILENT_MS = 30000;
const COLOURS = 8;
const GONE =
  "The node is not responding. This is its last known state. If it has stopped, see its result with: gossamer dashboard";
const REFUSED =
  "The dashboard is open in too many windows, or its URL has changed. To get the URL, run: gossamer dashboard";

/** The members' colours, in order of appearance. */
const colours = {
  known: new Map(),
  learn({ dots, contributors }) {
    // Until a monitored node first responds, its key is its name. After that it is the peer id.
    const members = [...dots.filter((dot) => !dot.watched || dot.key !== dot.name), ...contributors];
    for (const { key } of members) if (!this.known.has(key)) this.known.set(key, this.known.size);
  },
  of(key) {
    return `var(--c${(this.known.get(key) ?? 0) % COLOURS})`;
  },
};

const part = (name) => document.getElementById(name);
const [swarm, traffic] = [new Swarm(part("swarm")), new Traffic(part("traffic"))];
const [training, heldOut] = [new TrainingLoss(part("loss")), new HeldOutLoss(part("held-out"))];
const logged = new LoggedValues(part("logged"));
const comparison = new Comparison(part("compare"));

function show(message) {
  const { scene, at_s: at } = message;
  setConnected(true);
  training.add(message);
  colours.learn(scene);
  document.body.classList.toggle("finished", Boolean(scene.result));
  document.body.classList.toggle("stored", scene.is_stored);
  showHead(scene);
  showResult(scene);
  comparison.show(scene);
  showControls(scene.actions);
  showWaiting(scene.waiting);
  showProblems(scene.problems, scene.dots.filter((dot) => dot.watched).length > 1);
  swarm.show(scene, colours);
  const lastStep = Math.max(1, training.lastStep(), scene.held_out?.points.at(-1)?.step ?? 0);
  training.show(scene, colours, lastStep);
  heldOut.show(scene, lastStep);
  logged.show(scene);
  showContributions(scene, colours);
  showText(message.text, at);
  traffic.show(scene, at);
  showNodes(scene);
}

function setConnected(connected) {
  document.body.classList.toggle("stale", !connected);
  part("lost").hidden = connected;
}

function follow() {
  const events = new EventSource("events");
  let silence;
  const listen = () => {
    clearTimeout(silence);
    silence = setTimeout(lose, SILENT_MS);
  };
  const lose = () => {
    clearTimeout(silence);
    // EventSource keeps retrying if the server is unreachable, but closes if the server rejects the request.
    part("lost").replaceChildren(...withCommands(events.readyState === EventSource.CLOSED ? REFUSED : GONE));
    setConnected(false);
    events.close();
    document.title = "Gossamer: not responding";
    setTimeout(follow, RETRY_MS);
  };
  events.onmessage = (event) => {
    listen();
    show(JSON.parse(event.data));
  };
  events.onerror = lose;
  listen();
}

follow();
